//! A node is closed unless it is opened: its ports, its files, and whom it has shut out.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use esker::{Credentials, Node, Tls};
use esker_rpc::channel::Dialer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;

use super::assert_refused;
use crate::common::certs::Certs;
use crate::common::cluster::{Cluster, Nodes, REPLICAS};
use crate::common::eventually;
use crate::common::http::fetch;
use crate::common::operator::Operator;
use crate::common::process::{ESKER, MAX_WAIT, Process, free_address, run};

/// Runs the test of this name again, in a network namespace that has only loopback. Returns whether
/// this is that second run.
async fn is_in_own_network(test: &str) -> bool {
    const INSIDE: &str = "IN_NETWORK_NAMESPACE";
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    let inside = Command::new("unshare")
        .args([
            "--net",
            "sh",
            "-c",
            "PATH=$PATH:/usr/sbin:/sbin; ip link set lo up && exec \"$@\"",
            "-",
        ])
        .arg(std::env::current_exe().expect("a test is a program"))
        .args(["--ignored", test])
        .env(INSIDE, "1")
        .output()
        .await
        .expect("`unshare` is installed");
    let output = String::from_utf8_lossy(&inside.stdout);
    assert!(inside.status.success() && output.contains(" 1 passed"), "{output}{inside:?}");
    false
}

/// The status of a plain request that names `host`.
pub(super) async fn status_under(address: &str, host: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.expect("it listens");
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("it reads");
    let mut start = [0; 12];
    stream.read_exact(&mut start).await.expect("it responds");
    String::from_utf8_lossy(&start[9..]).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces: listens beyond loopback"]
async fn beyond_loopback_a_node_needs_certificates_or_to_be_told_that_it_is_insecure() {
    let name = "beyond_loopback_a_node_needs_certificates_or_to_be_told_that_it_is_insecure";
    if !is_in_own_network(name).await {
        return;
    }
    let (certs, root) = (Certs::new().await, tempfile::tempdir().expect("a temporary directory"));
    let path = |name: &str| root.path().join(name).to_str().expect("UTF-8").to_owned();
    let (data, config, address, probe) =
        (path("data"), path("a.toml"), free_address(), free_address());
    let [listen, probe_listen] = [&address, &probe].map(|it| it.replace("127.0.0.1", "0.0.0.0"));
    let start = ["start", "--data-dir", &data, "--advertise", &address, "--join", &address];
    let open = [&start[..], &["--listen", &listen]].concat();
    for refused in [
        open.clone(),
        [&open[..], &["--set", "insecure=false"]].concat(),
        [&open[..], &["--insecure", "--certs-dir", certs.arg()]].concat(),
        [&start[..], &["--listen", &address, "--probe-listen", &probe_listen]].concat(),
        vec!["playground", "--stores", "1", "--port", "0", "--probe-listen", &probe_listen],
    ] {
        let finished = run(&refused).await;
        assert_refused(&finished, 1, "--insecure");
        assert_eq!(finished.errors.lines().count(), 1, "{finished:?}");
    }
    let embedded =
        || Node::builder().data_dir(path("embedded")).listen(&listen).advertise(&address);
    let error = embedded().start().await.err().expect("it is refused");
    assert!(error.to_string().contains("no certificates"), "{error}");
    assert_eq!(super::files(root.path()), [""; 0]);
    embedded().insecure(true).start().await.expect("it is allowed").stop().await;
    let closed = embedded().insecure(true).settings(esker::NodeSettings::default()).start().await;
    assert!(closed.is_err(), "later settings close the node again");

    fs::write(&config, "insecure = true").expect("it is writable");
    for flags in [&["--insecure"][..], &["--config", &config]] {
        let mut node =
            Process::spawn(ESKER, &[&open[..], flags, &["--probe-listen", &probe_listen]].concat());
        assert!(node.line_after("ready: node at ").await.starts_with(&address));
        // The store and the placement member are both found at the advertised address.
        let operator = Operator::connect(std::slice::from_ref(&address)).await;
        operator.store_at(&address).await;
        assert_eq!(operator.placement().leader_address(), address);
        for port in [&address, &probe] {
            assert_eq!(status_under(port, "site.example", "/metrics").await, "403");
            assert_eq!(status_under(port, "localhost", "/metrics").await, "200");
        }
        node.terminate().await;
    }
    let mut node = Process::spawn(ESKER, &[&open[..], &["--certs-dir", certs.arg()]].concat());
    node.line_after("ready: ").await;
    node.terminate().await;
}

/// A path and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.flat_map(|entry| tree(&entry.path())).chain([path.to_owned()]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_is_private_also_if_an_earlier_release_made_it() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let data = root.path().join("data");
    let is_public = |path: &PathBuf| {
        fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o077 != 0)
    };
    for _ in 0..2 {
        let (playground, placement) = Process::playground(ESKER, &data).await;
        let put = run(&["kv", "put", "a", "secret", "--placement", &placement]).await;
        assert!(put.status.success(), "{put:?}");
        playground.terminate().await;
        let paths = tree(&data);
        assert!(paths.iter().any(|path| path.extension().is_some_and(|it| it == "sst")));
        assert_eq!(
            paths.iter().filter(|it| is_public(it)).collect::<Vec<_>>(),
            [] as [&PathBuf; 0]
        );
        for path in paths {
            let mode = if path.is_dir() { 0o755 } else { 0o644 };
            fs::set_permissions(path, Permissions::from_mode(mode)).expect("it is ours");
        }
    }

    // A folder that has other uses keeps its mode.
    fs::set_permissions(root.path(), Permissions::from_mode(0o755)).expect("it is ours");
    Node::builder().data_dir(root.path()).start().await.expect("it starts").stop().await;
    assert!(is_public(&root.path().to_owned()) && !is_public(&root.path().join("store")));
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_name_shuts_out_all_its_certificates_also_after_a_restart_without_the_list() {
    let (certs, root) = (Certs::new().await, tempfile::tempdir().expect("a temporary directory"));
    // A dialer that keeps the present certificate of a name, and reads no revocation list.
    let holder = |name: &str| {
        let [ca, certificate, key] = certs.files(name).map(|it| fs::read(it).expect("it exists"));
        Dialer::with_tls(Tls::load(Credentials::pem(ca, certificate, key)).expect("they fit"))
    };
    let issue = async |name: &str| {
        certs.client(name, &["--role", "admin", "--overwrite"]).await;
        holder(name)
    };
    // As release 0.2.0 leaves them: without a record, and `bob` without any file here.
    let mut revoked = vec![issue("alice").await, issue("bob").await, issue("alice").await];
    for name in ["issued.pem", "client.bob.crt"] {
        fs::remove_file(certs.dir().join(name)).expect("it exists");
    }
    revoked.push(issue("alice").await);
    let start = || Node::builder().data_dir(root.path()).certs_dir(certs.dir()).start();
    let node = start().await.expect("it starts");
    for dialer in &revoked {
        dialer.connect(node.address()).await.expect("it is still valid");
    }

    certs.run(&["revoke", "alice"]).await;
    revoked.push(issue("alice").await);
    revoked[4].connect(node.address()).await.expect("a later certificate of the name is valid");
    assert_eq!(certs.run(&["revoke", "alice"]).await["changed"], true);
    assert_refused(&certs.try_run(&["revoke", "bob"]).await, 1, "--force");
    certs.run(&["revoke", "bob", "--force"]).await;
    let valid = [issue("alice").await, issue("bob").await];
    let verdicts = async |node: &Node| {
        for (number, dialer) in revoked.iter().enumerate() {
            match dialer.connect(node.address()).await {
                Err(error) if error.contains("is revoked") => {}
                other => return Err(format!("certificate {number}: {other:?}")),
            }
        }
        for dialer in &valid {
            dialer.connect(node.address()).await?;
        }
        Ok(())
    };
    eventually("the node has read the list", MAX_WAIT, async || verdicts(&node).await).await;
    node.stop().await;

    fs::remove_file(certs.dir().join("ca.crl")).expect("it exists");
    let node = start().await.expect("it starts");
    assert_eq!(verdicts(&node).await, Ok(()));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_is_ready_only_when_its_replicas_have_caught_up() {
    let Cluster { mut nodes, operator, .. } = Cluster::of(Nodes::new(REPLICAS, 1)).await;
    nodes[2].terminate().await;
    operator.kv().put("key", "missed").await.expect("two replicas are a majority");
    nodes[2].start();
    nodes[2].ready().await;
    let response = fetch(&nodes[2].address, "/readyz").await;
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("catching up"), "{response}");
    eventually("it is ready", MAX_WAIT, async || {
        let response = fetch(&nodes[2].address, "/readyz").await;
        if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(response) }
    })
    .await;
}
