// Runs the election recipe of etcd's Go client, for comparison with this library.
//
//	etcd MODE SERVERS ELECTION TTL_MS
//
// In the MODE "candidate", the program prints `waits` once it has connected, and the CLOCK_MONOTONIC time in
// nanoseconds once it leads.
//
// In the MODE "rounds", it prints {"ev":"ready"}, and answers each of these input lines with
// {"ev":"result","elapsed_ns":NS}:
//
//	rounds C N        C goroutines on one session each win and resign their own election N times
//	handovers N MS    two sessions hand one leadership over N times, after the next leader has waited for MS milliseconds
//
// The program exits at the end of its input.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sys/unix"
)

var ctx = context.Background()

func main() {
	if len(os.Args) != 5 {
		log.Fatal("usage: etcd MODE SERVERS ELECTION TTL_MS")
	}
	name := os.Args[3]
	session := connect()
	leader := concurrency.NewElection(session, name)
	if os.Args[1] == "candidate" {
		fmt.Println("waits")
		check(leader.Campaign(ctx, "bench"))
		fmt.Println(now())
		_, err := io.Copy(io.Discard, os.Stdin)
		check(err)
		return
	}
	check(leader.Campaign(ctx, "bench"))
	next := concurrency.NewElection(connect(), name)
	fmt.Println(`{"ev":"ready"}`)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var command string
		var first, second int
		_, err := fmt.Sscan(lines.Text(), &command, &first, &second)
		check(err)
		var elapsed int64
		if command == "rounds" {
			elapsed = rounds(session, name, first, second)
		} else {
			for n := 0; n < first; n++ {
				elapsed += handOver(leader, next, time.Duration(second)*time.Millisecond)
				leader, next = next, leader
			}
		}
		fmt.Printf("{\"ev\":\"result\",\"elapsed_ns\":%d}\n", elapsed)
	}
}

func connect() *concurrency.Session {
	ttl, err := strconv.Atoi(os.Args[4])
	check(err)
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[2], ",")})
	check(err)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl/1000))
	check(err)
	return session
}

func rounds(session *concurrency.Session, name string, candidates, times int) int64 {
	begun := now()
	var all sync.WaitGroup
	for i := 0; i < candidates; i++ {
		all.Add(1)
		election := concurrency.NewElection(session, fmt.Sprintf("%s-%d", name, i))
		go func() {
			defer all.Done()
			for n := 0; n < times; n++ {
				check(election.Campaign(ctx, "bench"))
				check(election.Resign(ctx))
			}
		}()
	}
	all.Wait()
	return now() - begun
}

// handOver returns the nanoseconds from the leader's call of Resign until the next candidate's Campaign returns.
func handOver(leader, next *concurrency.Election, queuedFor time.Duration) int64 {
	led := make(chan int64, 1)
	go func() {
		check(next.Campaign(ctx, "bench"))
		led <- now()
	}()
	time.Sleep(queuedFor)
	resigned := now()
	check(leader.Resign(ctx))
	return <-led - resigned
}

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
