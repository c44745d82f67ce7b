//! Leader election on a Kubernetes Lease, with fencing tokens.
