import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Random;
import java.util.Set;
import java.util.SortedMap;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.stream.IntStream;
import org.tikv.common.TiConfiguration.ApiVersion;
import org.tikv.common.TiSession;
import org.tikv.kvproto.Kvrpcpb.KvPair;
import org.tikv.shade.com.google.protobuf.ByteString;

/** One client with keys of its own, and a sorted map of what the cluster must hold under them. */
abstract class Workload {
  private static final int KEYS = 200;

  final TiSession session;
  final Random random;
  final TreeMap<String, String> model = new TreeMap<>();

  /** All keys lie between these two. */
  final String first;

  final String end;

  private final Cluster cluster;
  private final boolean raw;
  private final ApiVersion api;
  private final Set<String> splitKeys = new HashSet<>();
  private int values;

  Workload(Cluster cluster, boolean raw, ApiVersion api, Random random) {
    this.cluster = cluster;
    this.raw = raw;
    this.api = api;
    this.random = random;
    session = cluster.connect(raw, api);
    first = raw ? "java-raw/" : "java-txn/";
    end = first + "~";
  }

  /** Carries out one random operation, and compares its result with the model. */
  abstract void step() throws Exception;

  /** Compares all keys with the model. */
  abstract void compareAll() throws Exception;

  /** Checks what has a time to live: raw values, or locks. */
  abstract void checkExpiry() throws Exception;

  /** Leaves locks for the next operations to resolve, if the client has transactions. */
  void leaveLocks() throws Exception {}

  /** Splits a region among the keys, without the client's knowledge. */
  void split() throws Exception {
    String key = key();
    while (!splitKeys.add(key)) {
      key = key();
    }
    String keyspace = api.isV1() ? "" : raw ? "r\0\0\0" : "x\0\0\0";
    cluster.split(bytes(keyspace + key), !raw || api.isV2());
  }

  String key() {
    return key(random.nextInt(KEYS));
  }

  private String key(int number) {
    return String.format("%s%03d", first, number);
  }

  List<String> allKeys() {
    return IntStream.range(0, KEYS).mapToObj(this::key).toList();
  }

  /** Between one and twenty distinct keys, in order. */
  List<String> keys() {
    TreeSet<String> keys = new TreeSet<>();
    for (int left = random.nextInt(20); left >= 0; left--) {
      keys.add(key());
    }
    return new ArrayList<>(keys);
  }

  /** A value that has not been written before. Some are several kilobytes long. */
  String value() {
    return api + "-" + values++ + ".".repeat(random.nextInt(20) == 0 ? 10_000 : 0);
  }

  /** The pairs of `map` that have one of these keys. */
  static SortedMap<String, String> select(Map<String, String> map, List<String> keys) {
    TreeMap<String, String> selected = new TreeMap<>(map);
    selected.keySet().retainAll(keys);
    return selected;
  }

  static ByteString bytes(String text) {
    return ByteString.copyFromUtf8(text);
  }

  static List<ByteString> bytes(List<String> texts) {
    // The client sorts the list in place.
    return new ArrayList<>(texts.stream().map(Workload::bytes).toList());
  }

  static List<Map.Entry<String, String>> entries(List<KvPair> pairs) {
    return pairs.stream()
        .map(pair -> Map.entry(pair.getKey().toStringUtf8(), pair.getValue().toStringUtf8()))
        .toList();
  }

  /** Expects exactly these pairs, in their order. */
  static void expectPairs(String what, SortedMap<String, String> expected, List<KvPair> found) {
    expect(what, List.copyOf(expected.entrySet()), entries(found));
  }

  /** The same in any order. */
  static void expectUnordered(String what, SortedMap<String, String> expected, List<KvPair> found) {
    expect(
        what,
        List.copyOf(expected.entrySet()),
        entries(found).stream().sorted(Map.Entry.comparingByKey()).toList());
  }

  static void expect(String what, Object expected, Object found) {
    if (!Objects.equals(expected, found)) {
      String text = what + ":\nexpected " + expected + "\nfound    " + found;
      throw new AssertionError(text.replaceAll("\\.{4,}", "..."));
    }
  }

  static void expectCause(Throwable failure, String text) {
    for (Throwable cause = failure; cause != null; cause = cause.getCause()) {
      if (String.valueOf(cause.getMessage()).contains(text)) {
        return;
      }
    }
    throw new AssertionError("no cause mentions " + text, failure);
  }

  @Override
  public String toString() {
    return (raw ? "raw" : "transactions") + ", API " + api;
  }
}
