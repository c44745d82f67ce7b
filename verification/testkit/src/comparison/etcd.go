// A candidate of Go's concurrency.Election on etcd.
//
//	etcd SERVERS PATH ID SESSION_MS
//
// It follows the library's documentation: session.Done ends the leadership or the campaign, and so does Observe when it
// shows another leader.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sys/unix"
)

func main() {
	servers, path, id := strings.Split(os.Args[1], ","), os.Args[2], os.Args[3]
	session, err := strconv.Atoi(os.Args[4])
	if err != nil {
		log.Fatal(err)
	}
	stop, _ := signal.NotifyContext(context.Background(), os.Interrupt)
	// The same timeouts as etcdctl.
	client, err := clientv3.New(clientv3.Config{
		Endpoints: servers, DialTimeout: 2 * time.Second,
		DialKeepAliveTime: 2 * time.Second, DialKeepAliveTimeout: 6 * time.Second,
	})
	if err != nil {
		log.Fatal(err)
	}
	for stop.Err() == nil {
		if err := lead(stop, client, path, id, session/1000); err != nil {
			log.Print(err)
			time.Sleep(100 * time.Millisecond)
		}
	}
}

// lead campaigns and acts until the leadership ends, or the process is to stop.
func lead(stop context.Context, client *clientv3.Client, path, id string, ttl int) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	if err != nil {
		return err
	}
	defer session.Close()
	// A watch without WithRequireLeader stays open on a server that is cut off from the others.
	ctx, lost := context.WithCancel(clientv3.WithRequireLeader(stop))
	defer lost()
	go func() {
		select {
		case <-session.Done():
			lost()
		case <-ctx.Done():
		}
	}()
	election := concurrency.NewElection(session, path)
	if err := election.Campaign(ctx, id); err != nil {
		return err
	}
	key := election.Key()
	go func() {
		for ctx.Err() == nil {
			for leader := range election.Observe(ctx) {
				if string(leader.Kvs[0].Key) != key {
					lost()
				}
			}
			time.Sleep(10 * time.Millisecond)
		}
	}()
	fmt.Println("leads")
	for at := now(); ctx.Err() == nil; at = now() {
		fmt.Println(at)
		time.Sleep(5 * time.Millisecond)
	}
	return election.Resign(client.Ctx())
}

func now() int64 {
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &now); err != nil {
		log.Fatal(err)
	}
	return now.Nano()
}
