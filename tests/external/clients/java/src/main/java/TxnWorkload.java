import java.util.List;
import java.util.Random;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import org.tikv.common.BytePairWrapper;
import org.tikv.common.ByteWrapper;
import org.tikv.common.TiConfiguration.ApiVersion;
import org.tikv.common.exception.KeyException;
import org.tikv.common.exception.TiClientInternalException;
import org.tikv.common.util.BackOffFunction.BackOffFuncType;
import org.tikv.common.util.BackOffer;
import org.tikv.common.util.ConcreteBackOffer;
import org.tikv.kvproto.Kvrpcpb.KvPair;
import org.tikv.txn.KVClient;
import org.tikv.txn.TwoPhaseCommitter;

/** Transactions: commits in two phases, reads of snapshots, conflicts, and the resolution of locks. */
final class TxnWorkload extends Workload {
  private static final long LONG_TTL_MS = 60_000;
  private static final long SHORT_TTL_MS = 100;

  private final KVClient client;

  /** With API v2 the client would lose the scanned keys, so stores refuse its scans. */
  private final boolean canScan;

  /** A timestamp of the past, and the model as it was then. */
  private long earlier;

  private TreeMap<String, String> earlierModel = new TreeMap<>();

  TxnWorkload(Cluster cluster, ApiVersion api, Random random) {
    super(cluster, false, api, random);
    client = session.createKVClient();
    canScan = api.isV1();
    earlier = now();
  }

  private long now() {
    return session.getTimestamp().getVersion();
  }

  private static BackOffer backOffer() {
    return ConcreteBackOffer.newCustomBackOff(Cluster.OPERATION_TIMEOUT_MS);
  }

  /**
   * The key error of a request that must fail. The client retries even a conflict for as long as it
   * may, so the request gets a brief backoff, and is repeated if region errors have used that up.
   */
  private static KeyException refusal(String what, Consumer<BackOffer> request) {
    BackOffer backOffer = backOffer();
    while (true) {
      try {
        request.accept(ConcreteBackOffer.newCustomBackOff(50));
        throw new AssertionError(what + " was not refused");
      } catch (RuntimeException failure) {
        for (Throwable cause = failure; cause != null; cause = cause.getCause()) {
          if (cause instanceof KeyException refused) {
            return refused;
          }
        }
        backOffer.doBackOff(BackOffFuncType.BoRegionMiss, failure);
      }
    }
  }

  /** A transaction that writes these keys. The first is its primary. An empty value deletes. */
  private final class Transaction {
    final long start = now();
    final TreeMap<String, String> writes = new TreeMap<>();
    final byte[] primary;
    long commit;

    Transaction(List<String> keys) {
      keys.forEach(key -> writes.put(key, random.nextInt(5) == 0 ? "" : value()));
      primary = writes.firstKey().getBytes();
    }

    void prewrite(long primaryTtl, long secondaryTtl) throws Exception {
      try (TwoPhaseCommitter committer = new TwoPhaseCommitter(session, start, primaryTtl)) {
        committer.prewritePrimaryKey(backOffer(), primary, writes.firstEntry().getValue().getBytes());
      }
      try (TwoPhaseCommitter committer = new TwoPhaseCommitter(session, start, secondaryTtl)) {
        var pairs =
            writes.entrySet().stream()
                .skip(1)
                .map(pair -> new BytePairWrapper(pair.getKey().getBytes(), pair.getValue().getBytes()));
        committer.prewriteSecondaryKeys(primary, pairs.iterator(), Cluster.OPERATION_TIMEOUT_MS);
      }
    }

    void commitPrimary() throws Exception {
      commit = now();
      try (TwoPhaseCommitter committer = new TwoPhaseCommitter(session, start)) {
        committer.commitPrimaryKey(backOffer(), primary, commit);
      }
      model.putAll(writes);
      model.values().removeIf(String::isEmpty);
    }

    void commitSecondaries() throws Exception {
      try (TwoPhaseCommitter committer = new TwoPhaseCommitter(session, start)) {
        var keys = writes.keySet().stream().skip(1).map(key -> new ByteWrapper(key.getBytes()));
        committer.commitSecondaryKeys(keys.iterator(), commit, Cluster.OPERATION_TIMEOUT_MS);
      }
    }

    void run() throws Exception {
      prewrite(LONG_TTL_MS, LONG_TTL_MS);
      commitPrimary();
      commitSecondaries();
    }

    /** Its client dies after the commit of the primary. Readers and writers have to finish it. */
    void abandon() throws Exception {
      prewrite(LONG_TTL_MS, SHORT_TTL_MS);
      commitPrimary();
    }
  }

  @Override
  void leaveLocks() throws Exception {
    new Transaction(allKeys()).abandon();
  }

  @Override
  void step() throws Exception {
    switch (random.nextInt(10)) {
      case 0, 1, 2 -> new Transaction(keys()).run();
      case 3 -> new Transaction(keys()).abandon();
      case 4 -> conflict();
      case 5 -> {
        read(earlier, earlierModel);
        earlier = now();
        earlierModel = new TreeMap<>(model);
      }
      default -> read(now(), model);
    }
  }

  private void conflict() throws Exception {
    List<String> keys = keys();
    Transaction loser = new Transaction(keys);
    new Transaction(keys).run();
    try (TwoPhaseCommitter committer = new TwoPhaseCommitter(session, loser.start)) {
      Consumer<BackOffer> prewrite =
          brief -> committer.prewritePrimaryKey(brief, loser.primary, new byte[1]);
      expectCause(refusal("a conflicting write of " + keys, prewrite), "conflict");
    }
  }

  private String get(String key, long version) {
    return client.get(bytes(key), version).toStringUtf8();
  }

  /** The client does not retry a scan whose store is dead and has no successor yet. */
  private List<KvPair> scan(String from, String to, long version) {
    BackOffer backOffer = backOffer();
    while (true) {
      try {
        return client.scan(bytes(from), bytes(to), version);
      } catch (TiClientInternalException failure) {
        if (!String.valueOf(failure.getCause()).contains("failed without a cause")) {
          throw failure;
        }
        backOffer.doBackOff(BackOffFuncType.BoRegionMiss, failure);
      }
    }
  }

  private void read(long version, TreeMap<String, String> expected) {
    List<String> keys = keys();
    String from = keys.get(0);
    String to = keys.get(keys.size() - 1) + "0";
    switch (random.nextInt(canScan ? 3 : 2)) {
      case 0 -> expect("get " + from, expected.getOrDefault(from, ""), get(from, version));
      case 1 ->
          expectUnordered(
              "batch get", select(expected, keys), client.batchGet(backOffer(), bytes(keys), version));
      default ->
          expectPairs(
              "scan from " + from + " to " + to,
              expected.subMap(from, to),
              scan(from, to, version));
    }
  }

  @Override
  void compareAll() {
    expectUnordered("all keys", model, client.batchGet(backOffer(), bytes(allKeys()), now()));
    if (canScan) {
      expectPairs("scan of all keys", model, scan(first, end, now()));
      return;
    }
    try {
      scan(first, end, now());
    } catch (RuntimeException refused) {
      expectCause(refused, "API v2");
      return;
    }
    throw new AssertionError("a scan with API v2 was served");
  }

  @Override
  void checkExpiry() throws Exception {
    List<String> keys = List.of(first + "000", first + "199");
    String secondary = keys.get(1);
    String before = model.getOrDefault(secondary, "");

    // A transaction lives as long as the lock of its primary, even if a secondary's has expired. A
    // client that takes the store for TiKV 2 would roll it back here.
    Transaction alive = new Transaction(keys);
    alive.prewrite(LONG_TTL_MS, SHORT_TTL_MS);
    Thread.sleep(3 * SHORT_TTL_MS);
    long version = now();
    // The reader may wait for the transaction, so it has a thread of its own, and a second to meet it.
    CompletableFuture<String> read = CompletableFuture.supplyAsync(() -> get(secondary, version));
    read.copy().completeOnTimeout("", 1, TimeUnit.SECONDS).join();
    alive.commitPrimary();
    alive.commitSecondaries();
    expect("a read beside a live transaction", before, read.join());
    compareAll();

    // One whose primary has expired is rolled back by the next reader, and cannot commit.
    Transaction dead = new Transaction(keys);
    dead.prewrite(SHORT_TTL_MS, SHORT_TTL_MS);
    Thread.sleep(3 * SHORT_TTL_MS);
    expect("a read after a dead one", model.getOrDefault(secondary, ""), get(secondary, now()));
    try (TwoPhaseCommitter committer = new TwoPhaseCommitter(session, dead.start)) {
      refusal(
          "a commit after a rollback", brief -> committer.commitPrimaryKey(brief, dead.primary, now()));
    }
    compareAll();
  }
}
