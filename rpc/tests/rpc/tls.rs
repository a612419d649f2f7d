//! Credentials, their reloading, and connections whose certificate stops being valid. The system
//! tests have the refusals of a handshake.

mod lasting;

use std::path::Path;
use std::time::{Duration, SystemTime};

use esker_rpc::auth::{Role, RoleTable};
use esker_rpc::channel::{Dialer, describe};
use esker_rpc::proto::kvrpcpb::RawGetRequest;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use esker_rpc::server::{ConnectionLimits, PortOptions};
use esker_rpc::tls::{Certificate, Credentials, Tls, TlsMode};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rcgen::ExtendedKeyUsagePurpose;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tonic::transport::Channel;

use crate::pki::{Ca, Issued, expired, expiring, write};
use crate::support::{Server, echo, soon};

async fn serve(tls: Tls, mode: TlsMode) -> Server {
    Server::start_with(PortOptions { tls: Some((tls, mode)), ..Default::default() }, echo()).await
}

/// A node whose files are in a folder.
async fn serve_folder(ca: &Ca, node: &Issued) -> (Server, Tls, TempDir) {
    let folder = tempfile::tempdir().expect("a temporary directory");
    write(folder.path(), "ca.crt", &ca.pem);
    node.write(folder.path(), "node");
    let tls = Tls::load(Credentials::node(folder.path())).expect("the files are valid");
    tls.check_node("127.0.0.1:1").expect("it is a node's");
    (serve(tls.clone(), TlsMode::Require).await, tls, folder)
}

async fn connect(server: &Server, tls: &Tls) -> Result<Channel, String> {
    Dialer::with_tls(tls.clone()).connect(&format!("https://{}", server.address)).await
}

async fn get(channel: &Channel) -> Result<(), String> {
    let request = RawGetRequest { key: "key".into(), ..Default::default() };
    let response = TikvClient::new(channel.clone()).raw_get(request).await;
    assert_eq!(response.map_err(|status| describe(&status))?.into_inner().value, "key");
    Ok(())
}

async fn until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !is_so().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    soon(what, polling).await;
}

/// Waits until calls on a channel that has worked fail for this cause, which a reconnect finds.
async fn fails_with(channel: &Channel, cause: &str) {
    until(cause, async || get(channel).await.is_err_and(|error| error.contains(cause))).await;
}

/// Waits until the node has tried the files as they are now, by revoking a new certificate.
async fn has_reloaded(server: &Server, folder: &Path, ca: &Ca) {
    let marker = ca.admin("marker");
    write(folder, "marker.crl", ca.revoking(&[&marker]).der());
    let tls = marker.tls(ca);
    let is_revoked = |error: String| error.contains("is revoked");
    until("a reload", async || connect(server, &tls).await.is_err_and(is_revoked)).await;
}

fn has(tls: &Tls, issued: &Issued) -> bool {
    tls.certificate().serial == format!("{:x}", issued.serial)
}

#[test]
fn credentials_that_cannot_work_are_refused_with_their_cause() {
    let (ca, other) = (Ca::new("ca"), Ca::new("other"));
    let node = ca.node();
    let cause = |credentials: Credentials| {
        let checked = Tls::load(credentials).and_then(|tls| tls.check_node("127.0.0.1:2379"));
        checked.expect_err("it cannot work").to_string()
    };
    let of = |issued: Issued| issued.credentials(&ca);
    let with_key = |key: String| of(Issued { key, ..node.clone() });
    let host = &["127.0.0.1"];
    let only_server = ca.issue("node", "node", host, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let cases = [
        (with_key(ca.node().key), "the key does not match the certificate"),
        (with_key(node.certificate.clone()), "the key has no private key"),
        (with_key(node.key.replace("PRIVATE", "ENCRYPTED PRIVATE")), "the key is encrypted"),
        (of(Issued { certificate: node.certificate[..200].into(), ..node.clone() }), "incomplete"),
        (Credentials::pem("", node.certificate.clone(), node.key.clone()), "bundle has no certif"),
        (of(node.clone()).with_revocation_list("text"), "is not a certificate revocation list"),
        (of(node.clone()).with_revocation_list(ca.revoking(&[&node]).der().to_vec()), "is revoked"),
        (of(ca.version_1("node")), "version 1"),
        (of(other.node()), "unknown CA, `CN=other`"),
        (of(ca.issue("node", "node", host, expired)), "expired at 2020-01-01"),
        (
            of(ca.issue("node", "node", &["db-1"], |_| {})),
            "127.0.0.1 (its subject alternative names: db-1)",
        ),
        (of(ca.issue("node", "admin", host, |_| {})), "its role is admin"),
        (of(ca.issue("node", "", host, |_| {})), "has no role"),
        (of(only_server), "clientAuth"),
        (Credentials::node("/no/such/folder"), "cannot read /no/such/folder/ca.crt"),
    ];
    for (credentials, expected) in cases {
        let cause = cause(credentials);
        assert!(cause.contains(expected) && !cause.contains('\n'), "{expected}: {cause}");
    }
    assert!(!format!("{:?}", of(node.clone())).contains("PRIVATE"));
}

#[test]
fn files_from_windows_and_files_with_comments_are_read() {
    let ca = Ca::new("ca");
    let node = ca.node();
    let forms: [fn(&str) -> String; 3] = [
        |pem| format!("\u{feff}{}", pem.replace('\n', "\r\n")),
        |pem| format!("Bag Attributes\n  subject=x\n\n{pem}\n# end\n"),
        |pem| pem.trim_end().to_owned(),
    ];
    let list = ca.revoking(&[]).pem().expect("it is encoded");
    for form in forms {
        let credentials = Credentials::pem(form(&ca.pem), form(&node.certificate), form(&node.key));
        let tls = Tls::load(credentials.with_revocation_list(form(&list))).expect("it is PEM");
        tls.check_node("127.0.0.1:1").expect("it is a node's");
    }
}

#[test]
fn a_corrupt_certificate_or_list_is_read_or_refused_without_a_panic() {
    let ca = Ca::new("ca");
    let node = ca.node();
    let list = ca.revoking(&[&node]).der().to_vec();
    let mut refused = 0;
    for seed in 0..2_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut corrupt = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            for _ in 0..random.random_range(1..4) {
                let at = random.random_range(0..bytes.len());
                bytes[at] = random.random();
            }
            bytes
        };
        match Certificate::parse(&corrupt(&node.der)) {
            Ok(certificate) => assert!(!certificate.subject.contains('\n'), "seed {seed}"),
            Err(_) => refused += 1,
        }
        if seed % 10 == 0 {
            drop(Tls::load(node.credentials(&ca).with_revocation_list(corrupt(&list))));
        }
    }
    assert!((1..2_000).contains(&refused), "{refused}");
}

#[tokio::test]
async fn only_the_last_mode_refuses_plain_callers_and_it_tells_them_why() {
    let ca = Ca::new("ca");
    let client = ca.admin("ops").tls(&ca);
    for mode in [TlsMode::Accept, TlsMode::Prefer, TlsMode::Require] {
        let server = serve(ca.node().tls(&ca), mode).await;
        assert_eq!(get(&connect(&server, &client).await.expect("TLS is served")).await, Ok(()));
        let plain = Dialer::default().connect(&server.url()).await.expect("the port is open");
        match get(&plain).await {
            Ok(()) => assert!(mode.allows_plain()),
            Err(error) => {
                assert!(!mode.allows_plain() && error.contains("requires TLS"), "{error}")
            }
        }
        server.stop().await;
    }
    let server = Server::start(echo()).await;
    let error = connect(&server, &client).await.expect_err("there is no fallback");
    assert!(error.contains("does not speak TLS"), "{error}");
    server.stop().await;
}

#[tokio::test]
async fn a_certificate_of_an_intermediate_ca_is_valid_with_its_chain() {
    let root = Ca::new("root");
    let ca = root.intermediate("issuing");
    let chained = |it: Issued| Issued { certificate: it.certificate.clone() + &ca.pem, ..it };
    let (server, _, _folder) = serve_folder(&root, &chained(ca.node())).await;
    let channel = connect(&server, &chained(ca.admin("ops")).tls(&root)).await;
    assert_eq!(get(&channel.expect("the chain is whole")).await, Ok(()));
    let error = connect(&server, &ca.admin("ops").tls(&root)).await.expect_err("a link is missing");
    assert!(error.contains("unknown CA"), "{error}");
    server.stop().await;
}

#[tokio::test]
async fn a_revoked_intermediate_ca_is_not_trusted_although_it_is_in_the_bundle() {
    let root = Ca::new("root");
    let upper = root.intermediate("upper");
    let ca = upper.intermediate("issuing");
    let folder = tempfile::tempdir().expect("a temporary directory");
    write(folder.path(), "ca.crt", [&root, &upper, &ca].map(|ca| ca.pem.as_str()).concat());
    root.node().write(folder.path(), "node");
    let tls = Tls::load(Credentials::node(folder.path())).expect("the files are valid");
    let server = serve(tls, TlsMode::Require).await;
    let channel = connect(&server, &ca.admin("ops").tls(&root)).await.expect("its CA is known");
    assert_eq!(get(&channel).await, Ok(()));
    write(folder.path(), "root.crl", root.revoking_ca(&upper).der());
    fails_with(&channel, "is revoked").await;
    let other = connect(&server, &root.admin("ops").tls(&root)).await.expect("the root is trusted");
    assert_eq!(get(&other).await, Ok(()));
    server.stop().await;
}

#[tokio::test]
async fn a_certificate_that_becomes_valid_is_used_although_another_file_is_faulty() {
    let ca = Ca::new("ca");
    let (server, tls, folder) = serve_folder(&ca, &ca.node()).await;
    let new = ca.issue("node", "node", &["127.0.0.1"], |params| {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
        params.not_before =
            rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now.as_secs() + 5);
    });
    write(folder.path(), "broken.crl", "text");
    new.write(folder.path(), "node");
    until("the new certificate", async || has(&tls, &new)).await;
    server.stop().await;
}

#[tokio::test]
async fn files_that_do_not_fit_together_leave_the_old_ones_in_use() {
    let ca = Ca::new("ca");
    let (old, new) = (ca.node(), ca.node());
    let (server, tls, folder) = serve_folder(&ca, &old).await;
    let folder = folder.path();
    write(folder, "node.crt", &new.certificate);
    write(folder, "ca.crt", "");
    has_reloaded(&server, folder, &ca).await;
    assert!(has(&tls, &old), "half of the pair is new");

    ca.issue("node", "node", &["db-1"], |_| {}).write(folder, "node");
    write(folder, "ca.crt", &Ca::new("other").pem);
    has_reloaded(&server, folder, &ca).await;
    assert!(has(&tls, &old), "the pair is another host's, and the bundle another cluster's");

    new.write(folder, "node");
    until("the whole pair takes effect", async || has(&tls, &new)).await;
    assert!(connect(&server, &ca.admin("ops").tls(&ca)).await.is_ok());
    server.stop().await;
}

#[tokio::test]
async fn a_connection_ends_when_its_certificate_expires_is_revoked_or_loses_its_ca_or_role() {
    // A new CA often has the name of the old one.
    let (ca, old_ca) = (Ca::new("ca"), Ca::new("ca"));
    let (server, _, folder) = serve_folder(&ca, &ca.node()).await;
    let folder = folder.path();
    write(folder, "ca.crt", ca.pem.clone() + &old_ca.pem);
    write(folder, "roles.toml", "listed = \"admin\"");
    has_reloaded(&server, folder, &ca).await;

    let brief =
        ca.issue("brief", "admin", &[], expiring(SystemTime::now() + Duration::from_secs(4)));
    let (revoked, bystander) = (ca.admin("revoked"), ca.admin("bystander"));
    let cases = [
        (brief, "expired at"),
        (revoked.clone(), "is revoked"),
        (old_ca.admin("old"), "unknown CA"),
        (ca.issue("listed", "", &[], |_| {}), "has no role"),
    ];
    let mut channels = Vec::new();
    for (issued, cause) in cases {
        let channel = connect(&server, &issued.tls(&ca)).await.expect(cause);
        assert_eq!(get(&channel).await, Ok(()), "{cause}");
        channels.push((channel, cause));
    }
    let untouched = connect(&server, &bystander.tls(&ca)).await.expect("it is valid");

    write(folder, "ca.crl", ca.revoking(&[&revoked]).pem().expect("it is encoded"));
    // The same serial, but not of this CA.
    write(folder, "old.crl", old_ca.revoking(&[&bystander]).der());
    write(folder, "ca.crt", &ca.pem);
    write(folder, "roles.toml", "");
    for (channel, cause) in &channels {
        fails_with(channel, cause).await;
    }
    write(folder, "ca.crl", "-----BEGIN X509 CRL-----\nMII");
    has_reloaded(&server, folder, &ca).await;
    assert!(connect(&server, &revoked.tls(&ca)).await.is_err(), "a broken list revokes as before");
    assert_eq!(get(&untouched).await, Ok(()));
    server.stop().await;
}

#[tokio::test]
async fn a_client_leaves_a_server_that_is_revoked_and_returns_when_it_has_a_new_certificate() {
    let ca = Ca::new("ca");
    let (node, admin) = (ca.node(), ca.admin("ops"));
    let (tls, client) = (node.tls(&ca), admin.tls(&ca));
    tls.check_node("127.0.0.1:1").expect("it is a node's");
    let server = serve(tls.clone(), TlsMode::Require).await;
    let channel = connect(&server, &client).await.expect("it is valid");
    let list = ca.revoking(&[&node]).der().to_vec();
    client.replace(admin.credentials(&ca).with_revocation_list(list)).expect("it is valid");
    fails_with(&channel, "is revoked").await;

    assert!(tls.replace(admin.credentials(&ca)).is_err() && has(&tls, &node));
    let mut roles = RoleTable::default();
    roles.insert("db", Role::Node.into());
    let renewed = ca.issue("db", "", &["127.0.0.1"], |_| {});
    tls.replace(renewed.credentials(&ca).with_role_table(roles)).expect("it is a node's");
    until("the client returns", async || get(&channel).await.is_ok()).await;
    server.stop().await;
}

#[tokio::test]
async fn a_node_whose_certificate_is_invalid_closes_the_connections_of_its_earlier_one() {
    let ca = Ca::new("ca");
    let (server, tls, folder) = serve_folder(&ca, &ca.node()).await;
    let channel = connect(&server, &ca.admin("ops").tls(&ca)).await.expect("it is valid");
    let brief = expiring(SystemTime::now() + Duration::from_secs(9));
    let brief = ca.issue("node", "node", &["127.0.0.1"], brief);
    brief.write(folder.path(), "node");
    until("a reload", async || has(&tls, &brief)).await;
    assert_eq!(get(&channel).await, Ok(()));
    fails_with(&channel, "expired at").await;
    server.stop().await;
}

#[tokio::test]
async fn connections_without_a_certificate_are_evicted_before_an_idle_one_with() {
    let ca = Ca::new("ca");
    let (node, client) = (ca.node().tls(&ca), ca.admin("ops").tls(&ca));
    let limits = ConnectionLimits { connections: 3, ..Default::default() };
    let options = PortOptions { tls: Some((node, TlsMode::Require)), limits, ..Default::default() };
    let server = Server::start_with(options, echo()).await;
    let idle = connect(&server, &client).await.expect("it is valid");
    assert_eq!(get(&idle).await, Ok(()));
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(TcpStream::connect(server.address).await.expect("the port is open"));
    }
    assert_eq!(soon("an eviction", silent[0].peek(&mut [0])).await.unwrap_or(0), 0);
    server.stop().await;
}
