import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Random;
import org.tikv.common.TiConfiguration.ApiVersion;
import org.tikv.common.exception.RawCASConflictException;
import org.tikv.raw.RawKVClient;
import org.tikv.shade.com.google.protobuf.ByteString;

/** Raw keys: single and batched reads and writes, compare-and-swap, scans, and times to live. */
final class RawWorkload extends Workload {
  private static final long LONG_TTL_SECONDS = 3_600;

  private final RawKVClient client;

  RawWorkload(Cluster cluster, ApiVersion api, Random random) {
    super(cluster, true, api, random);
    client = session.createRawClient();
    ByteString tooLong = bytes(first + "x".repeat(9_000));
    expectRefusal(() -> client.get(tooLong));
    expectRefusal(() -> client.put(tooLong, tooLong));
    expectRefusal(() -> client.putIfAbsent(tooLong, tooLong));
    expectRefusal(() -> client.batchGet(Arrays.asList(tooLong)));
  }

  /** Expects an error with the limit of a key's length, well before retries would have run out. */
  private static void expectRefusal(Runnable request) {
    long deadline = System.currentTimeMillis() + Cluster.OPERATION_TIMEOUT_MS / 2;
    try {
      request.run();
    } catch (RuntimeException refused) {
      expectCause(refused, "8192");
      expect("a refusal is final", true, System.currentTimeMillis() < deadline);
      return;
    }
    throw new AssertionError("a key that is too long was accepted");
  }

  @Override
  void step() {
    String key = key();
    switch (random.nextInt(12)) {
      case 0 -> {
        String value = value();
        client.put(bytes(key), bytes(value));
        model.put(key, value);
        expect("no TTL", Optional.of(0L), client.getKeyTTL(bytes(key)));
      }
      case 1 -> {
        String value = value();
        client.put(bytes(key), bytes(value), LONG_TTL_SECONDS);
        model.put(key, value);
        long left = client.getKeyTTL(bytes(key)).orElseThrow();
        expect("a TTL of " + left, true, left > LONG_TTL_SECONDS - 60 && left <= LONG_TTL_SECONDS);
      }
      case 2, 3 -> {
        Map<ByteString, ByteString> pairs = new HashMap<>();
        for (String each : keys()) {
          model.put(each, value());
          pairs.put(bytes(each), bytes(model.get(each)));
        }
        client.batchPut(pairs);
      }
      case 4 -> {
        client.delete(bytes(key));
        model.remove(key);
      }
      case 5 -> {
        List<String> keys = keys();
        client.batchDelete(bytes(keys));
        model.keySet().removeAll(keys);
      }
      case 6 -> {
        // The ten keys that differ from it in the last digit.
        String prefix = key.substring(0, key.length() - 1);
        try {
          client.deletePrefix(bytes(prefix));
          model.subMap(prefix, prefix + "~").clear();
        } catch (RuntimeException refused) {
          // The range reaches a boundary of a region, and all its keys stay.
          expectCause(refused, "only inside one region");
        }
      }
      case 7 -> expect("get " + key, stored(key), client.get(bytes(key)));
      case 8 -> {
        List<String> keys = keys();
        expectUnordered("batch get", select(model, keys), client.batchGet(bytes(keys)));
      }
      case 9 -> scan();
      case 10 -> {
        String value = value();
        Optional<ByteString> previous = client.putIfAbsent(bytes(key), bytes(value));
        // The client repeats a swap whose response was lost, and then finds its own value.
        previous = previous.filter(found -> !found.equals(bytes(value)));
        expect("put if absent " + key, stored(key), previous);
        model.putIfAbsent(key, value);
      }
      default -> compareAndSwap(key);
    }
  }

  private Optional<ByteString> stored(String key) {
    return Optional.ofNullable(model.get(key)).map(Workload::bytes);
  }

  private void compareAndSwap(String key) {
    boolean matches = random.nextBoolean();
    String value = value();
    boolean swapped = true;
    try {
      client.compareAndSet(
          bytes(key), matches ? stored(key) : Optional.of(bytes("other")), bytes(value));
    } catch (RawCASConflictException conflict) {
      swapped = conflict.getPrevValue().equals(Optional.of(bytes(value)));
      if (!swapped) {
        expect("the previous value of " + key, stored(key), conflict.getPrevValue());
      }
    }
    expect("swap of " + key, matches, swapped);
    if (swapped) {
      model.put(key, value);
    }
  }

  private void scan() {
    List<String> keys = keys();
    String from = keys.get(0);
    String to = keys.get(keys.size() - 1) + "0";
    int limit = 1 + random.nextInt(60);
    boolean keyOnly = random.nextBoolean();
    expect(
        "scan of " + limit + " from " + from + " to " + to,
        model.subMap(from, to).entrySet().stream()
            .limit(limit)
            .map(pair -> Map.entry(pair.getKey(), keyOnly ? "" : pair.getValue()))
            .toList(),
        entries(client.scan(bytes(from), bytes(to), limit, keyOnly)));
  }

  @Override
  void compareAll() {
    expectPairs("scan by prefix", model, client.scanPrefix(bytes(first)));
    // With API v1 the keys of API v2 follow, as they are stored.
    if (!model.isEmpty()) {
      expectPairs("scan without an end", model, client.scan(bytes(first), model.size()));
    }
  }

  @Override
  void checkExpiry() throws InterruptedException {
    ByteString put = bytes(first + "expires-put");
    ByteString batched = bytes(first + "expires-batched");
    ByteString swapped = bytes(first + "expires-swapped");
    client.put(put, put, 1);
    client.batchPut(Map.of(batched, batched), 1);
    client.compareAndSet(swapped, Optional.empty(), swapped, 1);
    long deadline = System.currentTimeMillis() + Cluster.OPERATION_TIMEOUT_MS;
    while (!client.batchGet(Arrays.asList(put, batched, swapped)).isEmpty()) {
      expect("the values expire", true, System.currentTimeMillis() < deadline);
      Thread.sleep(100);
    }
    expect("the TTL of an expired value", Optional.empty(), client.getKeyTTL(put));
  }
}
