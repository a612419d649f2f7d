import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import org.tikv.common.TiConfiguration.ApiVersion;

/**
 * Runs TiKV's Java client against a fresh cluster, and compares every result with a model.
 *
 * <p>Four clients share the cluster: raw and transactional, each with API v1 and v2. They stay open
 * while regions split, leaders move and nodes are killed. The argument is {@code short} or {@code
 * full}. {@code ESKER_TEST_SEED} replays the operations of an earlier run.
 */
public final class Main {
  private interface Event {
    void happen() throws Exception;
  }

  private final Cluster cluster = new Cluster();
  private final List<Workload> workloads = new ArrayList<>();
  private final int steps;

  private Main(int steps) {
    this.steps = steps;
  }

  public static void main(String[] arguments) {
    String level = "org.slf4j.simpleLogger.defaultLogLevel";
    System.setProperty(level, System.getProperty(level, "error"));
    boolean full = List.of(arguments).contains("full");
    String given = System.getenv("ESKER_TEST_SEED");
    long seed = given == null ? new Random().nextInt(1_000_000) : Long.parseLong(given);
    System.out.println("ESKER_TEST_SEED=" + seed);
    // The client's threads would keep the process alive.
    try {
      new Main(full ? 100 : 30).run(new Random(seed), full);
      System.exit(0);
    } catch (Throwable failure) {
      failure.printStackTrace();
      System.exit(1);
    }
  }

  private void run(Random random, boolean full) throws Exception {
    if (cluster.isSecure()) {
      Rights.check(cluster);
    }
    for (ApiVersion api : ApiVersion.values()) {
      workloads.add(new RawWorkload(cluster, api, random));
      workloads.add(new TxnWorkload(cluster, api, random));
    }
    after("the start", () -> {});
    // The short form has its faults on the plain cluster only.
    int rounds = full ? 2 : cluster.isSecure() ? 0 : 1;
    for (int round = 0; round < rounds; round++) {
      after("splits", this::split);
      after("a change of placement's leader", () -> cluster.control("transfer-placement"));
      after("a change of all regions' leaders", this::transferLeaders);
      if (full) {
        after("placement's leader is killed", () -> cluster.control("kill-placement-leader"));
        after("its restart", () -> cluster.control("restart"));
        after("a store is killed", () -> cluster.control("kill-store"));
        after("its restart", () -> cluster.control("restart"));
      }
    }
    for (Workload workload : workloads) {
      workload.checkExpiry();
      workload.compareAll();
      System.out.println("ok: " + workload + ": expiry");
    }
  }

  private void split() throws Exception {
    for (Workload workload : workloads) {
      workload.split();
      workload.split();
    }
  }

  /** Each region's next request goes to its former leader, and then finds a lock at the new one. */
  private void transferLeaders() throws Exception {
    for (Workload workload : workloads) {
      workload.leaveLocks();
    }
    cluster.control("transfer-leaders");
  }

  private void after(String name, Event event) throws Exception {
    event.happen();
    for (Workload workload : workloads) {
      long began = System.currentTimeMillis();
      try {
        for (int step = 0; step < steps; step++) {
          workload.step();
        }
        workload.compareAll();
      } catch (Exception | AssertionError failure) {
        throw new AssertionError(workload + ", after " + name, failure);
      }
      long took = System.currentTimeMillis() - began;
      System.out.printf("ok: %s: %d steps after %s (%d ms)%n", workload, steps, name, took);
    }
  }
}
