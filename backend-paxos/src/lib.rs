//! Leader election on an embedded Paxos group that needs no disk.
