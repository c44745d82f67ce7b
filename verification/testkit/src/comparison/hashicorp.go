// A member of a group of hashicorp/raft, which acts while it is the Raft leader.
//
//	hashicorp FOLDER NUMBER ADDRESS...     NUMBER is the place of its own address, from 0
//
// With the library's default settings and BoltDB. State is asked before each act.
package main

import (
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"path/filepath"
	"strconv"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb"
	"golang.org/x/sys/unix"
)

func main() {
	folder, addresses := os.Args[1], os.Args[3:]
	number, err := strconv.Atoi(os.Args[2])
	check(err)
	node, err := start(folder, number, addresses)
	check(err)
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, os.Interrupt)
	led := false
	for len(stop) == 0 {
		at := now()
		leads := node.State() == raft.Leader
		if leads && !led {
			fmt.Println("leads")
			led = true
			continue // It may not have led yet at that time.
		}
		if leads {
			fmt.Println(at)
		}
		led = leads
		time.Sleep(5 * time.Millisecond)
	}
	if led {
		check(node.LeadershipTransfer().Error())
	}
	check(node.Shutdown().Error())
}

func start(folder string, number int, addresses []string) (*raft.Raft, error) {
	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(addresses[number])
	config.LogLevel = "WARN"
	store, err := raftboltdb.NewBoltStore(filepath.Join(folder, "raft.db"))
	if err != nil {
		return nil, err
	}
	snapshots, err := raft.NewFileSnapshotStore(folder, 1, os.Stderr)
	if err != nil {
		return nil, err
	}
	transport, err := raft.NewTCPTransport(addresses[number], nil, 3, 10*time.Second, os.Stderr)
	if err != nil {
		return nil, err
	}
	restarted, err := raft.HasExistingState(store, store, snapshots)
	if err != nil {
		return nil, err
	}
	if !restarted {
		var members raft.Configuration
		for _, address := range addresses {
			members.Servers = append(members.Servers,
				raft.Server{ID: raft.ServerID(address), Address: raft.ServerAddress(address)})
		}
		if err := raft.BootstrapCluster(config, store, store, snapshots, transport, members); err != nil {
			return nil, err
		}
	}
	return raft.NewRaft(config, noState{}, store, store, snapshots, transport)
}

// noState is the state machine of a group that only elects.
type noState struct{}

func (noState) Apply(*raft.Log) interface{}          { return nil }
func (noState) Snapshot() (raft.FSMSnapshot, error)  { return noState{}, nil }
func (noState) Restore(snapshot io.ReadCloser) error { return snapshot.Close() }
func (noState) Persist(sink raft.SnapshotSink) error { return sink.Close() }
func (noState) Release()                             {}

func now() int64 {
	var now unix.Timespec
	check(unix.ClockGettime(unix.CLOCK_MONOTONIC, &now))
	return now.Nano()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
