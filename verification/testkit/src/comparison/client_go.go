// A candidate of client-go's leaderelection on a Lease.
//
//	client_go [-release] [-act] [-lease D] [-renew D] [-retry D] KUBECONFIG LEASE ID
//
// It follows the package's documentation: it works until the context of OnStartedLeading ends, asks IsLeader before each
// act, and its requests time out after half of the renew deadline. It campaigns again after a loss, until SIGINT.
//
// It prints `leads` and, on a line of its own, the CLOCK_MONOTONIC time; and `sees HOLDER` for each new holder.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"time"

	"golang.org/x/sys/unix"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
)

// The defaults are those of the Kubernetes components and of controller-runtime.
var (
	release = flag.Bool("release", false, "ReleaseOnCancel")
	acts    = flag.Bool("act", false, "print the time every 5 ms while leading")
	lease   = flag.Duration("lease", 15*time.Second, "LeaseDuration")
	renew   = flag.Duration("renew", 10*time.Second, "RenewDeadline")
	retry   = flag.Duration("retry", 2*time.Second, "RetryPeriod")
)

func main() {
	flag.Parse()
	rules := &clientcmd.ClientConfigLoadingRules{ExplicitPath: flag.Arg(0)}
	kubeconfig := clientcmd.NewNonInteractiveDeferredLoadingClientConfig(rules, nil)
	config, err := kubeconfig.ClientConfig()
	check(err)
	namespace, _, err := kubeconfig.Namespace()
	check(err)
	// As in a Pod, a restarted process has another identity.
	identity := resourcelock.ResourceLockConfig{Identity: fmt.Sprintf("%s_%d", flag.Arg(2), os.Getpid())}
	stop, _ := signal.NotifyContext(context.Background(), os.Interrupt)
	for stop.Err() == nil {
		lock, err := resourcelock.NewFromKubeconfig(
			resourcelock.LeasesResourceLock, namespace, flag.Arg(1), identity, config, *renew)
		check(err)
		var elector *leaderelection.LeaderElector
		elector, err = leaderelection.NewLeaderElector(leaderelection.LeaderElectionConfig{
			Lock: lock, LeaseDuration: *lease, RenewDeadline: *renew, RetryPeriod: *retry, ReleaseOnCancel: *release,
			Callbacks: leaderelection.LeaderCallbacks{
				OnStartedLeading: func(ctx context.Context) { lead(ctx, elector) },
				OnStoppedLeading: func() {},
				OnNewLeader:      func(holder string) { fmt.Println("sees", holder) },
			},
		})
		check(err)
		elector.Run(stop)
	}
}

func lead(ctx context.Context, elector *leaderelection.LeaderElector) {
	fmt.Printf("leads\n%d\n", now())
	for at := now(); *acts && ctx.Err() == nil; at = now() {
		// A leader that finds its Lease emptied takes it again, without another call of OnStartedLeading.
		if elector.IsLeader() {
			fmt.Println(at)
		}
		time.Sleep(5 * time.Millisecond)
	}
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
