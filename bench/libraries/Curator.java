import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.retry.ExponentialBackoffRetry;

/**
 * Runs Apache Curator's LeaderLatch, for comparison with this library.
 *
 * <p>The arguments, the input and the output are those of {@code etcd.go}. On Linux, {@code System.nanoTime} reads
 * CLOCK_MONOTONIC.
 */
public final class Curator {
    private static final ExecutorService THREADS = Executors.newCachedThreadPool();

    public static void main(String[] args) {
        try {
            run(args);
            System.exit(0);
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    private static void run(String[] args) throws Exception {
        String path = args[2];
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        CuratorFramework client = connect(args);
        LeaderLatch leader = campaign(client, path);
        if (args[0].equals("candidate")) {
            System.out.println("waits");
            leader.await();
            System.out.println(System.nanoTime());
            input.readLine();
            return;
        }
        leader.await();
        CuratorFramework[] sessions = {client, connect(args)};
        int handovers = 0;
        System.out.println("{\"ev\":\"ready\"}");
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            int first = Integer.parseInt(words[1]);
            int second = Integer.parseInt(words[2]);
            long elapsed = 0;
            if (words[0].equals("rounds")) {
                elapsed = rounds(client, path, first, second);
            } else {
                for (int n = 0; n < first; n++) {
                    handovers++;
                    LeaderLatch next = campaign(sessions[handovers % 2], path);
                    elapsed += handOver(leader, next, second);
                    leader = next;
                }
            }
            System.out.println("{\"ev\":\"result\",\"elapsed_ns\":" + elapsed + "}");
        }
    }

    private static CuratorFramework connect(String[] args) throws InterruptedException {
        int ttl = Integer.parseInt(args[3]);
        CuratorFramework client = CuratorFrameworkFactory.newClient(args[1], ttl, ttl, new ExponentialBackoffRetry(100, 3));
        client.start();
        client.blockUntilConnected();
        return client;
    }

    private static LeaderLatch campaign(CuratorFramework client, String path) throws Exception {
        LeaderLatch latch = new LeaderLatch(client, path, "bench");
        latch.start();
        return latch;
    }

    private static long rounds(CuratorFramework client, String path, int candidates, int times) throws Exception {
        List<Callable<Void>> tasks = new ArrayList<>();
        for (int i = 0; i < candidates; i++) {
            String election = path + "-" + i;
            tasks.add(() -> {
                for (int n = 0; n < times; n++) {
                    try (LeaderLatch latch = campaign(client, election)) {
                        latch.await();
                    }
                }
                return null;
            });
        }
        long begun = System.nanoTime();
        for (Future<Void> task : THREADS.invokeAll(tasks)) {
            task.get();
        }
        return System.nanoTime() - begun;
    }

    /** Returns the nanoseconds from closing the leader's latch until the next candidate leads. */
    private static long handOver(LeaderLatch leader, LeaderLatch next, int queuedForMillis) throws Exception {
        Future<Long> led = THREADS.submit(() -> {
            next.await();
            return System.nanoTime();
        });
        Thread.sleep(queuedForMillis);
        long resigned = System.nanoTime();
        leader.close();
        return led.get() - resigned;
    }
}
