import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.retry.ExponentialBackoffRetry;

/**
 * A candidate of Apache Curator's LeaderLatch.
 *
 * <p>Arguments: servers, path, id, session timeout in milliseconds. It says {@code joined}, {@code leads} when it begins to
 * lead, and the time of each act. {@code hasLeadership} is asked before each: the latch ends it itself when the connection
 * is suspended or lost. Input: {@code who}, answered by {@code sees ID}, and {@code resign}, answered by {@code resigned}.
 */
public final class Latch {
    public static void main(String[] args) throws Exception {
        int session = Integer.parseInt(args[3]);
        CuratorFramework client =
                CuratorFrameworkFactory.newClient(args[0], session, session, new ExponentialBackoffRetry(100, 3));
        client.start();
        client.blockUntilConnected();
        LeaderLatch latch = new LeaderLatch(client, args[1], args[2]);
        latch.start();
        System.out.println("joined");
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            try {
                resign(latch);
                client.close();
            } catch (IOException e) {
                e.printStackTrace();
            }
        }));
        Thread input = new Thread(() -> obey(latch));
        input.setDaemon(true);
        input.start();
        boolean led = false;
        while (true) {
            // CLOCK_MONOTONIC, as the other programs have it.
            long at = System.nanoTime();
            boolean leads = latch.hasLeadership();
            if (leads && !led) {
                System.out.println("leads");
                led = true;
                continue; // It may not have led yet at that time.
            }
            if (leads) {
                System.out.println(at);
            }
            led = leads;
            Thread.sleep(5);
        }
    }

    private static void obey(LeaderLatch latch) {
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        try {
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                if (line.equals("resign")) {
                    resign(latch);
                    System.out.println("resigned");
                } else {
                    // Curator's own way to see the leader; the id is the data of the first znode.
                    System.out.println("sees " + latch.getLeader().getId());
                }
            }
        } catch (Exception e) {
            e.printStackTrace();
        }
    }

    private static synchronized void resign(LeaderLatch latch) throws IOException {
        if (latch.getState() == LeaderLatch.State.STARTED) {
            latch.close();
        }
    }
}
