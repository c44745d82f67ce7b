// A candidate that uses the election recipe of etcd's Go client, for comparison with this library.
//
//	peer ENDPOINTS ELECTION TTL     ENDPOINTS is comma-separated, TTL is in seconds
//
// On the input line `campaign VALUE` it connects and campaigns. When elected it prints {"ev":"leader","t":NS}, with the
// CLOCK_MONOTONIC time. On `quit` it resigns and exits.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sys/unix"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Printf("{\"ev\":\"error\",\"err\":%q}\n", err.Error())
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) != 3 {
		return fmt.Errorf("usage: peer ENDPOINTS ELECTION TTL")
	}
	ttl, err := strconv.Atoi(args[2])
	if err != nil {
		return fmt.Errorf("the TTL is %q: give whole seconds", args[2])
	}
	lines := bufio.NewScanner(os.Stdin)
	if !lines.Scan() {
		return lines.Err()
	}
	words := strings.SplitN(lines.Text(), " ", 2)
	if len(words) != 2 || words[0] != "campaign" {
		return fmt.Errorf("%q is not a command: expected campaign VALUE", lines.Text())
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(args[0], ",")})
	if err != nil {
		return err
	}
	defer client.Close()
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	if err != nil {
		return err
	}
	defer session.Close()
	election := concurrency.NewElection(session, args[1])
	if err := election.Campaign(context.Background(), words[1]); err != nil {
		return err
	}
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &now); err != nil {
		return err
	}
	fmt.Printf("{\"ev\":\"leader\",\"t\":%d}\n", now.Nano())
	// The end of the input acts like `quit`.
	lines.Scan()
	return election.Resign(context.Background())
}
