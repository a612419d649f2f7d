//! A plain HTTP client for a node's endpoints.

use std::io::Result;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::process::MAX_WAIT;

/// Sends a GET request, and returns the response with its status line and headers.
pub async fn try_fetch(address: &str, path: &str) -> Result<String> {
    exchange(address, &format!("GET {path}"), "").await
}

pub async fn create_keyspace(address: &str, name: &str) {
    post(address, "/pd/api/v2/keyspaces", &format!(r#"{{"name": "{name}"}}"#)).await;
}

pub async fn set_keyspace_state(address: &str, name: &str, state: &str) {
    let line = format!("PUT /pd/api/v2/keyspaces/{name}/state");
    let response = exchange(address, &line, &format!(r#"{{"state": "{state}"}}"#)).await;
    let response = response.expect("it responds");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

/// Sends a POST request that must succeed.
pub async fn post(address: &str, path: &str, body: &str) {
    let response = exchange(address, &format!("POST {path}"), body).await.expect("it responds");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

async fn exchange(address: &str, line: &str, body: &str) -> Result<String> {
    let asked = async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!(
            "{line} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    };
    timeout(MAX_WAIT, asked).await?
}

/// Like [`try_fetch`], and fails the test if the node does not respond.
pub async fn fetch(address: &str, path: &str) -> String {
    try_fetch(address, path).await.expect("the node responds")
}

/// The value of a metric without labels; `None` if the node does not export it.
pub async fn metric(address: &str, name: &str) -> Option<f64> {
    let text = fetch(address, "/metrics").await;
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok();
    text.lines().find_map(value)
}
