// A member of a github.com/hashicorp/raft cluster with BoltDB, for comparison with this library. It does the same work
// with a minimal state machine: a map from election name to holder.
//
//	hashicorp MODE ID FOLDER ADDRESS...     ID counts from 0
//
// In the MODE "rounds", member 0 leads, and prints {"ev":"ready"} when it can take work. On the input line `rounds C N`, C
// goroutines each acquire and release their own election N times; it then prints {"ev":"result","elapsed_ns":NS}.
//
// In the MODE "failover", all members have the default timeouts, and print {"ev":"leader"} and {"ev":"lost"}.
package main

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb"
)

// Holders is the state machine. An entry is 'a' or 'r' (acquire, release), the holder in 8 bytes, and the election.
type Holders struct {
	mutex sync.Mutex
	held  map[string]string
}

// Apply returns the log index as the token, or 0 if another holder has the election.
func (h *Holders) Apply(entry *raft.Log) interface{} {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	act, holder, election := entry.Data[0], string(entry.Data[1:9]), string(entry.Data[9:])
	now, taken := h.held[election]
	switch {
	case act == 'a' && !taken:
		h.held[election] = holder
		return entry.Index
	case act == 'r' && now == holder:
		delete(h.held, election)
		return entry.Index
	}
	return uint64(0)
}

// Snapshot is never called during a bench.
func (h *Holders) Snapshot() (raft.FSMSnapshot, error) { return nil, fmt.Errorf("no snapshots") }

// Restore is never called during a bench.
func (h *Holders) Restore(io.ReadCloser) error { return fmt.Errorf("no snapshots") }

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Printf("{\"ev\":\"error\",\"err\":%q}\n", err.Error())
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) < 4 {
		return fmt.Errorf("usage: hashicorp MODE ID FOLDER ADDRESS...")
	}
	failover := args[0] == "failover"
	args = args[1:]
	id, err := strconv.Atoi(args[0])
	if err != nil || id < 0 || id >= len(args)-2 {
		return fmt.Errorf("the id is %q: give a number below %d", args[0], len(args)-2)
	}
	folder, addresses := args[1], args[2:]
	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(strconv.Itoa(id))
	config.LogLevel = "ERROR"
	config.SnapshotInterval, config.SnapshotThreshold = time.Hour, 1<<62
	if id > 0 && !failover {
		// Long timeouts ensure that member 0 is elected.
		config.HeartbeatTimeout, config.ElectionTimeout = 20*time.Second, 20*time.Second
	}
	store, err := open(folder)
	if err != nil {
		return err
	}
	transport, err := raft.NewTCPTransport(addresses[id], nil, 3, 10*time.Second, os.Stderr)
	if err != nil {
		return err
	}
	var servers []raft.Server
	for i, address := range addresses {
		servers = append(servers, raft.Server{ID: raft.ServerID(strconv.Itoa(i)), Address: raft.ServerAddress(address)})
	}
	snapshots := raft.NewInmemSnapshotStore()
	if err := raft.BootstrapCluster(config, store, store, snapshots, transport, raft.Configuration{Servers: servers}); err != nil {
		return err
	}
	// The usual setup. Without the cache, the leader reads every entry back from disk for every follower.
	logs, err := raft.NewLogCache(512, store)
	if err != nil {
		return err
	}
	node, err := raft.NewRaft(config, &Holders{held: map[string]string{}}, logs, store, snapshots, transport)
	if err != nil {
		return err
	}
	if failover {
		go func() {
			for leads := range node.LeaderCh() {
				if leads {
					fmt.Println(`{"ev":"leader"}`)
				} else {
					fmt.Println(`{"ev":"lost"}`)
				}
			}
		}()
	} else if id == 0 {
		if !<-node.LeaderCh() {
			return fmt.Errorf("the first member does not lead")
		}
		fmt.Println(`{"ev":"ready"}`)
	}
	// The member exits at the end of its input.
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		words := strings.Fields(lines.Text())
		if len(words) != 3 || words[0] != "rounds" {
			return fmt.Errorf("%q is not a command: expected rounds C N", lines.Text())
		}
		candidates, err := strconv.Atoi(words[1])
		if err != nil {
			return err
		}
		times, err := strconv.Atoi(words[2])
		if err != nil {
			return err
		}
		elapsed, err := rounds(node, candidates, times)
		if err != nil {
			return err
		}
		fmt.Printf("{\"ev\":\"result\",\"elapsed_ns\":%d}\n", elapsed.Nanoseconds())
	}
	return lines.Err()
}

func open(folder string) (*raftboltdb.BoltStore, error) {
	if err := os.MkdirAll(folder, 0o700); err != nil {
		return nil, err
	}
	return raftboltdb.NewBoltStore(filepath.Join(folder, "raft.db"))
}

// rounds times the candidates as they concurrently acquire and release their elections.
func rounds(node *raft.Raft, candidates, times int) (time.Duration, error) {
	// On a busy machine this node may have lost its leadership. The others' long timeouts let it win again.
	for node.State() != raft.Leader {
		time.Sleep(10 * time.Millisecond)
	}
	begun, failed := time.Now(), make(chan error, candidates)
	var all sync.WaitGroup
	for i := 0; i < candidates; i++ {
		all.Add(1)
		go func(i int) {
			defer all.Done()
			rest := fmt.Sprintf("%08dcycle-%d", i, i)
			for n := 0; n < times; n++ {
				for _, act := range []string{"a", "r"} {
					future := node.Apply([]byte(act+rest), 10*time.Second)
					if err := future.Error(); err != nil {
						failed <- err
						return
					}
					if future.Response().(uint64) == 0 {
						failed <- fmt.Errorf("%s of election %d was refused", act, i)
						return
					}
				}
			}
		}(i)
	}
	all.Wait()
	elapsed := time.Since(begun)
	select {
	case err := <-failed:
		return 0, err
	default:
		return elapsed, nil
	}
}
