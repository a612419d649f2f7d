import org.tikv.common.TiConfiguration.ApiVersion;
import org.tikv.raw.RawKVClient;
import org.tikv.shade.com.google.protobuf.ByteString;

/** On a cluster with TLS: a confined and a read-only client get a final refusal that names them. */
final class Rights {
  private Rights() {}

  static void check(Cluster cluster) {
    ByteString own = ByteString.copyFromUtf8("shop/a");
    ByteString other = ByteString.copyFromUtf8("bank/a");
    RawKVClient shop = cluster.connect(true, ApiVersion.V1, "shop").createRawClient();
    shop.put(own, own);
    expectDenial("shop", () -> shop.put(other, own));
    expectDenial("shop", () -> shop.get(other));
    RawKVClient reader = cluster.connect(true, ApiVersion.V1, "reader").createRawClient();
    Workload.expect("a read-only client reads", own, reader.get(own).orElseThrow());
    expectDenial("reader", () -> reader.delete(own));
    shop.delete(own);
    System.out.println("ok: roles and tenants");
  }

  private static void expectDenial(String name, Runnable request) {
    long deadline = System.currentTimeMillis() + Cluster.OPERATION_TIMEOUT_MS / 2;
    try {
      request.run();
    } catch (RuntimeException refused) {
      Workload.expectCause(refused, "permission denied: " + name + " ");
      Workload.expect("a refusal is final", true, System.currentTimeMillis() < deadline);
      return;
    }
    throw new AssertionError(name + " was not refused");
  }
}
