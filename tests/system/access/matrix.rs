//! Every role against every gRPC method and HTTP route. The methods come from the schemas, the routes
//! from the sources, and the HTTP methods of each route from the router of a node without TLS.

use std::collections::BTreeSet;
use std::path::Path;

use axum::body::Body;
use bytes::Bytes;
use esker::Node;
use esker_rpc::auth::{Need, method_rule, route_rule};
use esker_rpc::channel::Dialer;
use esker_rpc::members::forward_http;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{Secure, http};
use crate::common::process::MAX_WAIT;
use crate::rpc_fuzz::Raw;

const CLIENTS: [(&str, &str); 7] = [
    ("client", "--role client"),
    ("collector", "--role client --safe-point"),
    ("reader", "--role read-only"),
    ("monitor", "--role monitor"),
    ("prefix", "--role client --prefix a/"),
    ("keyspace", "--role client --keyspace DEFAULT"),
    ("prefix-reader", "--role read-only --prefix a/"),
];

/// Procedures of stores that need more than their methods, because they may come in a batch, too.
const STORE_NEEDS: [(Need, &str); 3] = [
    (
        Need::Write,
        "KvPrewrite KvCommit KvBatchRollback KvPessimisticLock KVPessimisticRollback KvTxnHeartBeat
         KvCheckSecondaryLocks KvDeleteRange SplitRegion RawPut RawBatchPut RawDelete RawBatchDelete
         RawDeleteRange RawCompareAndSwap",
    ),
    (Need::ReadAll, "MvccGetByStartTs GetLockWaitInfo"),
    (Need::SafePoint, "KvGC"),
];

fn callers() -> impl Iterator<Item = &'static str> {
    ["node", "admin"].into_iter().chain(CLIENTS.map(|(name, _)| name))
}

/// Whether a caller has a right, as the manual says.
fn has(caller: &str, need: Need) -> bool {
    let holders = match need {
        Need::Any => return true,
        Need::Node => return caller == "node",
        Need::Admin => "",
        Need::Monitor => "monitor",
        Need::Metadata => "monitor client collector reader",
        Need::SafePoint => "collector",
        Need::WriteAll => "client collector",
        Need::Write => "client collector prefix keyspace",
        Need::ReadAll => "client collector reader",
        Need::Read => "client collector reader prefix keyspace prefix-reader",
        other => panic!("{other:?} is not in the matrix"),
    };
    holders.split(' ').chain(["node", "admin"]).any(|holder| holder == caller)
}

/// The texts of the files with this extension in these folders of every crate.
fn sources(folder: &str, extension: &str) -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let entries = |folder: &Path| {
        let entries = std::fs::read_dir(folder).into_iter().flatten();
        entries.map(|entry| entry.expect("it is readable").path()).collect::<Vec<_>>()
    };
    let components = entries(&root.join("components"));
    let crates = entries(root).into_iter().chain(components).chain([root.to_owned()]);
    let crates = crates.filter(|path| path.join("Cargo.toml").is_file());
    let (mut open, mut texts) =
        (crates.map(|path| path.join(folder)).collect::<Vec<_>>(), Vec::new());
    while let Some(path) = open.pop() {
        open.extend(entries(&path));
        if path.extension().is_some_and(|found| found == extension) {
            texts.push(std::fs::read_to_string(path).expect("a source is text"));
        }
    }
    texts
}

fn methods() -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for schema in sources("proto", "proto") {
        let code = schema.lines().filter_map(|line| line.split("//").next());
        let words = code.flat_map(|line| line.split([' ', ';', '(', '{']));
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        let (mut package, mut service) = ("", "");
        for pair in words.windows(2) {
            match pair[0] {
                "package" => package = pair[1],
                "service" if pair[1] != "=" => service = pair[1],
                "rpc" => _ = paths.insert(format!("/{package}.{service}/{}", pair[1])),
                _ => {}
            }
        }
    }
    assert!(paths.contains("/pdpb.PD/Tso") && paths.contains("/v3lockpb.Lock/Lock"), "{paths:?}");
    paths
}

/// Each route's HTTP method and path, with an id that nothing has for each parameter.
async fn routes() -> BTreeSet<(String, String)> {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    let mut routes = BTreeSet::new();
    for source in sources("src", "rs") {
        for call in source.split(".route(").skip(1) {
            let Some(literal) = call.trim_start().strip_prefix('"') else { continue };
            let segments = literal.split('"').next().unwrap_or_default().split('/');
            let segments = segments.map(|it| if it.starts_with('{') { "999999" } else { it });
            let path = segments.collect::<Vec<_>>().join("/");
            let request =
                axum::http::Request::options(&path).body(Body::empty()).expect("a request");
            let response =
                forward_http(&Dialer::default(), node.address(), request, MAX_WAIT).await;
            // A path that has no methods here is one of another port.
            let Some(allowed) = response.expect("a response").headers().get("allow").cloned()
            else {
                continue;
            };
            let allowed = allowed.to_str().expect("ASCII").split(',').filter(|it| *it != "HEAD");
            routes.extend(allowed.map(|method| (method.to_owned(), path.clone())));
        }
    }
    node.stop().await;
    assert!(routes.len() > 100, "{routes:?}");
    routes
}

/// The status with which a call of one message is refused at once, if it is.
async fn refusal(channel: &Channel, path: &str, message: &'static [u8]) -> Option<Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.expect("the connection lives");
    let request = tonic::Request::new(tokio_stream::iter([Bytes::from_static(message)]));
    let call = client.streaming(request, path.parse().expect("a path"), Raw);
    tokio::time::timeout(MAX_WAIT, call).await.expect(path).err()
}

#[test]
fn every_method_has_a_role() {
    let methods = methods();
    let missing: Vec<_> = methods.iter().filter(|path| method_rule(path).is_none()).collect();
    assert!(missing.is_empty(), "add these to rpc/src/auth/table.rs: {missing:?}");
    let of_nodes =
        methods.iter().filter(|path| method_rule(path).is_some_and(|it| it.need() == Need::Node));
    let of_nodes: Vec<&str> = of_nodes.filter_map(|path| path.rsplit('/').next()).collect();
    let internal = "RecordBypass Stage Raft Snapshot Batch AskBatchSplit AskSplit Bootstrap PutStore \
                    RegionHeartbeat ReportBatchSplit StoreHeartbeat GetClosedTimestamps SetOwnership \
                    SyncMember SyncStore";
    assert_eq!(of_nodes.join(" "), internal);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_role_may_call_exactly_its_methods() {
    let (secure, methods) = (Secure::start(&CLIENTS).await, methods());
    for caller in callers() {
        let channel = secure.channel(caller).await;
        for path in &methods {
            let mut need = method_rule(path).expect(path).need();
            // A malformed message has no effect. Stores decide by the message, and an empty one names no region.
            let mut message: &'static [u8] = b"\xFF";
            if let Some(name) = path.strip_prefix("/tikvpb.Tikv/").filter(|_| need == Need::Read) {
                let is_listed = |names: &str| names.split_whitespace().any(|listed| listed == name);
                need =
                    STORE_NEEDS.iter().find(|(_, names)| is_listed(names)).map_or(need, |it| it.0);
                message = b"";
            }
            let status = refusal(&channel, path, message).await;
            let is_denied = status.as_ref().is_some_and(|status| {
                status.code() == Code::PermissionDenied && status.message().contains("may not call")
            });
            assert_eq!(is_denied, !has(caller, need), "{caller} calls {path}: {status:?}");
        }
        let unknown = refusal(&channel, "/pdpb.PD/ReportBuckets", b"").await;
        assert_eq!(unknown.map(|status| status.code()), Some(Code::Unimplemented));
    }
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_has_a_role_and_serves_exactly_its_holders() {
    let (routes, secure) = (routes().await, Secure::start(&CLIENTS).await);
    for caller in callers() {
        let channel = secure.channel(caller).await;
        for (method, path) in &routes {
            let rule = route_rule(method, path);
            let need = rule
                .unwrap_or_else(|| panic!("add {method} {path} to rpc/src/auth/table.rs"))
                .need();
            assert!(method == "GET" || need == Need::Admin, "{method} {path} needs {need:?}");
            let request = axum::http::Request::builder().method(method.as_str()).uri(path);
            let request = request.body(tonic::body::Body::empty()).expect("a request");
            let mut channel = channel.clone();
            let ready =
                std::future::poll_fn(|it| tonic::codegen::Service::poll_ready(&mut channel, it));
            ready.await.expect("the connection lives");
            let response = tonic::codegen::Service::call(&mut channel, request).await.expect(path);
            assert_eq!(response.status() == 403, !has(caller, need), "{caller}: {method} {path}");
        }
    }
    let status = async |line| http(&secure.certs, "admin", secure.address(), line, "").await.0;
    assert_eq!((status("GET /nowhere").await, status("PUT /metrics").await), (404, 405));
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_monitor_runs_the_commands_that_only_look() {
    let secure = Secure::start(&[("monitor", "--role monitor")]).await;
    let run = async |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        secure.certs.command("monitor", secure.address(), &words).await
    };
    for line in [
        "store list",
        "region list",
        "placement members",
        "scheduler list",
        "config show",
        "gc --show",
        "status",
        "cluster-version show",
    ] {
        let finished = run(line).await;
        assert!(finished.status.success(), "{line}: {finished:?}");
    }
    for line in ["scheduler pause all", "kv get a", "placement tso"] {
        let finished = run(line).await;
        assert!(finished.errors.contains("permission denied"), "{line}: {finished:?}");
        assert!(!finished.errors.contains("check `"), "it was retried: {line}: {finished:?}");
    }
    secure.cluster.stop().await;
}
