import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.HexFormat;
import java.util.Objects;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiConfiguration.ApiVersion;
import org.tikv.common.TiSession;
import org.tikv.shade.com.google.protobuf.ByteString;

/** The cluster that the runner has started, and the runner's endpoint that changes it. */
final class Cluster {
  /** How long one operation may take with its retries. The default of 2 s is less than a failover. */
  static final int OPERATION_TIMEOUT_MS = 20_000;

  /** The deadline of one call. The default of 200 ms is for a machine that does nothing else. */
  private static final int CALL_TIMEOUT_MS = 2_000;

  private final String placement = variable("ESKER_PLACEMENT");
  private final String control = variable("ESKER_CONTROL");

  /** The folder of the clients' certificates; null for a plain cluster. */
  private final String certs = System.getenv("ESKER_CERTS_DIR");

  private static String variable(String name) {
    return Objects.requireNonNull(System.getenv(name), name + " is not set; use make test-clients");
  }

  boolean isSecure() {
    return certs != null;
  }

  TiSession connect(boolean raw, ApiVersion api) {
    return connect(raw, api, "app");
  }

  /** With TLS, the session presents the certificate of {@code user}. */
  TiSession connect(boolean raw, ApiVersion api, String user) {
    TiConfiguration settings =
        raw ? TiConfiguration.createRawDefault(placement) : TiConfiguration.createDefault(placement);
    settings.setApiVersion(api);
    settings.setEnableAtomicForCAS(true);
    settings.setTimeout(CALL_TIMEOUT_MS);
    settings.setRawKVReadTimeoutInMS(OPERATION_TIMEOUT_MS);
    settings.setRawKVWriteTimeoutInMS(OPERATION_TIMEOUT_MS);
    settings.setRawKVBatchReadTimeoutInMS(OPERATION_TIMEOUT_MS);
    settings.setRawKVBatchWriteTimeoutInMS(OPERATION_TIMEOUT_MS);
    if (isSecure()) {
      settings.setTlsEnable(true);
      settings.setTrustCertCollectionFile(certs + "/ca.crt");
      settings.setKeyCertChainFile(certs + "/client." + user + ".crt");
      settings.setKeyFile(certs + "/client." + user + ".key");
    }
    return TiSession.create(settings);
  }

  /** Splits at a key as it is sent to stores, or at its memcomparable form. */
  void split(ByteString key, boolean encode) throws IOException, InterruptedException {
    control("split?key=" + HexFormat.of().formatHex(key.toByteArray()) + (encode ? "&encode=1" : ""));
  }

  /** Returns when the change has happened. */
  void control(String change) throws IOException, InterruptedException {
    HttpRequest request =
        HttpRequest.newBuilder(URI.create(control + "/" + change))
            .POST(HttpRequest.BodyPublishers.noBody())
            .build();
    // A shared client would reuse connections that the runner closes.
    HttpClient http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    HttpResponse<String> response = http.send(request, HttpResponse.BodyHandlers.ofString());
    if (response.statusCode() != 200) {
      throw new IOException(change + ": " + response.body());
    }
  }
}
