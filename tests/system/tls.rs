//! TLS with real processes: refused handshakes, and changes of certificates and modes under load.

mod changes;
#[path = "../../rpc/tests/rpc/pki.rs"]
mod pki;
mod refusals;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use esker_rpc::channel::Dialer;
use esker_rpc::members::forward_http;

use crate::common::cluster::Node;
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

/// Waits until the node has logged a line with all these words.
async fn logs(node: &Node, words: &[&str]) {
    eventually("the node logs the cause", MAX_WAIT, async || {
        let log = node.process().log();
        let has_words = |line: &str| words.iter().all(|word| line.contains(word));
        if log.lines().any(has_words) { Ok(()) } else { Err(format!("no {words:?} in {log}")) }
    })
    .await;
}

async fn fetch(dialer: &Dialer, node: &Node, path: &str) -> Result<String, String> {
    let request = Request::get(path).body(Body::empty()).expect("it is a path");
    let response = forward_http(dialer, &node.address, request, MAX_WAIT).await?;
    let body = to_bytes(response.into_body(), usize::MAX).await.map_err(|it| it.to_string())?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Waits until a series of the node, with its labels, has a value as wanted.
async fn reports(dialer: &Dialer, node: &Node, series: &str, is_wanted: impl Fn(f64) -> bool) {
    eventually(series, MAX_WAIT, async || {
        let metrics = fetch(dialer, node, "/metrics").await?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
        if value.is_some_and(&is_wanted) { Ok(()) } else { Err(format!("it is {value:?}")) }
    })
    .await;
}
