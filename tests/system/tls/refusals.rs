//! Each way to fail a handshake: its cause is in the node's log and in the command's message.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use esker_rpc::channel::Dialer;
use esker_rpc::server::PREFACE_TIMEOUT;
use futures_util::future::join_all;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::pki::{Ca, Issued, expired, write};
use super::{fetch, logs, reports};
use crate::common::cluster::{Node, Nodes};
use crate::common::process::run;

/// Makes a folder with a CA and one pair, and returns its path.
fn folder(root: &Path, name: &str, ca: &Ca, stem: &str, issued: &Issued) -> String {
    let folder = root.join(name);
    std::fs::create_dir(&folder).expect("the folder is new");
    write(&folder, "ca.crt", &ca.pem);
    issued.write(&folder, stem);
    folder.to_str().expect("the path is UTF-8").to_owned()
}

async fn one_node(ca: &Ca) -> Nodes {
    let mut nodes = Nodes::new(1, 1);
    let certs = folder(nodes.root(), "node", ca, "node", &ca.node());
    nodes[0].start_with(&["--certs-dir", &certs]);
    nodes[0].ready().await;
    nodes
}

async fn request(mut socket: impl AsyncRead + AsyncWrite + Unpin) -> String {
    let request = b"GET /version HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n\r\n";
    let mut response = Vec::new();
    let _ = socket.write_all(request).await;
    let _ = socket.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

/// An HTTP/1 request by a client that presents whatever it is given. Empty if it is refused.
async fn request_as(
    node: &Node,
    ca: &Ca,
    issued: Option<&Issued>,
    version: &'static SupportedProtocolVersion,
) -> String {
    #[expect(deprecated, reason = "the provider that nodes use")]
    let (provider, mut roots) = (rustls::crypto::ring::default_provider(), RootCertStore::empty());
    let root = CertificateDer::from_pem_slice(ca.pem.as_bytes()).expect("it is PEM");
    roots.add(root).expect("it is a CA");
    let keys = provider.key_provider;
    let config = ClientConfig::builder_with_provider(Arc::new(provider));
    let config = config.with_protocol_versions(&[version]).expect("ring has the version");
    let config = config.with_root_certificates(roots);
    let config = match issued {
        Some(issued) => {
            let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).expect("it is PEM");
            let key = keys.load_private_key(key).expect("it is a key");
            let pair = CertifiedKey::new(vec![issued.der.clone().into()], key);
            config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair)))
        }
        None => config.with_no_client_auth(),
    };
    let socket = TcpStream::connect(&node.address).await.expect("the port is open");
    let name = ServerName::try_from("127.0.0.1").expect("it is an address");
    match TlsConnector::from(Arc::new(config)).connect(name, socket).await {
        Ok(stream) => request(stream).await,
        Err(_) => String::new(),
    }
}

#[tokio::test]
async fn a_command_with_a_bad_certificate_says_why_and_so_does_the_node() {
    let (ca, foreign) = (Ca::new("ours"), Ca::new("foreign"));
    let nodes = one_node(&ca).await;
    let node = &nodes[0];
    let by_name = node.address.replace("127.0.0.1", "localhost");
    let mismatched = Issued { key: ca.admin("other").key, ..ca.admin("mismatched") };
    // The client's name, its CA and pair, the address, its message, and words of the node's log.
    let cases: [(_, _, _, _, _, &[&str]); 7] = [
        (
            "stranger",
            &ca,
            foreign.admin("stranger"),
            &node.address,
            "unknown CA",
            &["CN=stranger", "unknown CA, `CN=foreign`"],
        ),
        (
            "wary",
            &foreign,
            ca.admin("wary"),
            &node.address,
            "unknown CA, `CN=ours`",
            &["client refused", "unknown CA"],
        ),
        (
            "late",
            &ca,
            ca.issue("late", "admin", &[], expired),
            &node.address,
            "expired at 2020",
            &["CN=late", "expired at 2020"],
        ),
        (
            "idle",
            &ca,
            ca.issue("idle", "", &[], |_| {}),
            &node.address,
            "has no role",
            &["idle", "has no role"],
        ),
        (
            "lost",
            &ca,
            ca.admin("lost"),
            &by_name,
            "host name localhost",
            &["client refused", "host name"],
        ),
        // These two are refused before they connect.
        ("first", &ca, ca.version_1("first"), &node.address, "version 1", &[]),
        ("mismatched", &ca, mismatched, &node.address, "does not match", &[]),
    ];
    let root = nodes.root();
    let commands = cases.iter().map(async |(name, ca, issued, address, message, logged)| {
        let certs = folder(root, name, ca, &format!("client.{name}"), issued);
        let flags = ["--placement", address.as_str(), "--certs-dir", &certs, "--user", name];
        let finished = run(&[&["kv", "get", "key"][..], &flags].concat()).await;
        assert!(!finished.status.success() && finished.errors.contains(message), "{finished:?}");
        logs(node, logged).await;
    });
    let plain = async {
        let finished = run(&["kv", "get", "key", "--placement", &node.address]).await;
        assert!(
            !finished.status.success() && finished.errors.contains("--certs-dir"),
            "{finished:?}"
        );
        logs(node, &["refused", "without TLS"]).await;
    };
    tokio::join!(join_all(commands), plain);
}

#[tokio::test]
async fn a_client_that_checks_nothing_itself_is_refused_with_the_cause_in_the_log() {
    let ca = Ca::new("ours");
    let nodes = one_node(&ca).await;
    let (node, admin) = (&nodes[0], ca.admin("ops"));
    let stolen = Issued { key: ca.admin("other").key, ..admin.clone() };
    let cases = [
        (None, "presented no certificate"),
        (Some(ca.version_1("first")), "version 1"),
        (Some(stolen), "key does not match"),
    ];
    for version in [&TLS12, &TLS13] {
        for (issued, cause) in &cases {
            assert_eq!(request_as(node, &ca, issued.as_ref(), version).await, "", "{cause}");
            logs(node, &["refused", cause]).await;
        }
        let response = request_as(node, &ca, Some(&admin), version).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    let response = request(TcpStream::connect(&node.address).await.expect("it is open")).await;
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("requires TLS"),
        "{response}"
    );
    let dialer = Dialer::with_tls(admin.tls(&ca));
    for (reason, count) in [("no_certificate", 2.0), ("certificate", 4.0), ("plain", 1.0)] {
        let series = format!("esker_tls_refusals_total{{reason=\"{reason}\"}}");
        reports(&dialer, node, &series, |value| value == count).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn handshakes_that_never_end_are_closed_and_delay_nobody() {
    let ca = Ca::new("ours");
    let nodes = one_node(&ca).await;
    let (node, began) = (&nodes[0], Instant::now());
    let mut stalled = Vec::new();
    for sent in [&[][..], &[0x16], &[0x16, 3, 1, 2, 0, 1]].into_iter().cycle().take(60) {
        let mut socket = TcpStream::connect(&node.address).await.expect("the port is open");
        socket.write_all(sent).await.expect("it is connected");
        stalled.push(socket);
    }
    let dialer = Dialer::with_tls(ca.admin("ops").tls(&ca));
    assert!(fetch(&dialer, node, "/version").await.is_ok_and(|body| body.contains("version")));
    assert!(began.elapsed() < PREFACE_TIMEOUT, "it has not waited for the others");
    logs(node, &["handshake did not end"]).await;
    for mut socket in stalled {
        assert_eq!(socket.read(&mut [0]).await.unwrap_or(0), 0);
    }
}

#[tokio::test]
async fn a_node_with_a_bad_certificate_does_not_start_and_names_the_file() {
    let ca = Ca::new("ours");
    let nodes = Nodes::new(1, 1);
    let cases = [
        (Ca::new("foreign").node(), "unknown CA"),
        (ca.issue("node", "node", &["127.0.0.1"], expired), "expired at 2020"),
        (ca.version_1("node"), "version 1"),
        (ca.issue("node", "node", &["db-1"], |_| {}), "host name 127.0.0.1"),
        (Issued { key: ca.node().key, ..ca.node() }, "does not match"),
    ];
    for (number, (issued, cause)) in cases.iter().enumerate() {
        let certs = folder(nodes.root(), &number.to_string(), &ca, "node", issued);
        let (status, log) = nodes[0].spawn(&["--certs-dir", &certs]).ended().await;
        assert!(!status.success() && log.contains(cause) && log.contains("node.crt"), "{log}");
        assert!(!nodes[0].data_dir.exists(), "{cause}");
    }
}
