//! `esker console`: the web console of a secure cluster, for a browser that has no certificate.
//!
//! A browser's requests arrive on loopback, and are forwarded to a node with the user's
//! certificate. Only a `GET` of the console's own paths is forwarded, so the token grants less than
//! the certificate. The token is the first segment of the path, because a browser would send a
//! cookie to every other port of the machine, too.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::IF_NONE_MATCH;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use clap::Args;
use esker_node::Error;
use esker_rpc::channel::Dialer;
use esker_rpc::members::forward_http;
use esker_rpc::server::OriginPolicy;
use serde_json::json;
use tokio::net::TcpListener;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::interrupt::Interrupt;
use super::output::{note, print, print_json};
use super::status;

/// How long one node may take for a view before the next is asked.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(8);

/// Serves the web console on this machine, behind a random token
///
/// A browser has no certificate for a cluster with TLS. This command forwards its requests with
/// yours, which needs the role monitor or admin. It listens on 127.0.0.1 only, prints the address
/// with the token, and changes nothing in the cluster. Ctrl-C stops it.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker console --certs-dir certs --placement 10.0.0.1:2379")]
pub struct ConsoleArguments {
    /// The port on 127.0.0.1; 0 takes any that is free
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    port: u16,
    #[command(flatten)]
    cluster: ClusterArguments,
}

struct Proxy {
    token: String,
    dialer: Dialer,
    nodes: Vec<String>,
    /// The index of the node that responded last.
    current: AtomicUsize,
}

impl ConsoleArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let server = |error: Error| CliError::Server(error.into());
        let mut stop = Interrupt::listen().map_err(server)?;
        // One request up front reports a wrong address, certificate or role here instead of in the
        // browser.
        let (first, status) = status::fetch(&self.cluster).await?;
        let mut nodes = vec![first];
        let named = self.cluster.placement.iter().map(ToString::to_string);
        for address in named.chain(status.members.into_iter().map(|member| member.address)) {
            if !nodes.contains(&address) {
                nodes.push(address);
            }
        }
        let address = format!("{}:{}", Ipv4Addr::LOCALHOST, self.port);
        let failed = |source| server(Error::listen(&address, source));
        let listener = TcpListener::bind(&address).await.map_err(failed)?;
        let token = format!("{:032x}", rand::random::<u128>());
        let url = format!("http://{}/{token}/", listener.local_addr().map_err(failed)?);
        let proxy = Proxy { token, dialer: self.cluster.dialer()?, nodes, current: 0.into() };
        if self.cluster.json {
            print_json(&json!({ "url": url }))?;
        } else {
            print(&format!("ready: console at {url}"))?;
            note("Whoever has this address sees the console. Ctrl-C stops it.");
        }
        let router = Router::new().fallback(serve).with_state(Arc::new(proxy));
        tokio::select! {
            served = axum::serve(listener, router).into_future() => served.map_err(failed),
            _ = stop.recv() => Ok(()),
        }
    }
}

async fn serve(State(proxy): State<Arc<Proxy>>, request: Request) -> Response {
    if let Some(refused) = OriginPolicy::new(&[]).refusal(&request, false) {
        return refused;
    }
    let (request, _) = request.into_parts();
    let Some(path) = behind_token(request.uri.path(), &proxy.token) else {
        let reason = "the token is missing or wrong: open the address that `esker console` printed";
        return refusal(StatusCode::FORBIDDEN, reason);
    };
    if path.is_empty() {
        // The console's links are relative, so its address needs the trailing slash.
        return Redirect::temporary(&format!("/{}/", proxy.token)).into_response();
    }
    if request.method != Method::GET || !is_of_console(path) {
        return refusal(StatusCode::FORBIDDEN, "`esker console` only reads the console");
    }
    let query = request.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let (first, mut reasons) = (proxy.current.load(Ordering::Relaxed), Vec::new());
    for index in (first..proxy.nodes.len()).chain(0..first) {
        let mut forwarded = Request::get(format!("{path}{query}"));
        if let Some(tag) = request.headers.get(IF_NONE_MATCH) {
            forwarded = forwarded.header(IF_NONE_MATCH, tag);
        }
        let Ok(forwarded) = forwarded.body(Body::empty()) else {
            return refusal(StatusCode::BAD_REQUEST, "the address is malformed");
        };
        match forward_http(&proxy.dialer, &proxy.nodes[index], forwarded, FORWARD_TIMEOUT).await {
            Ok(response) => {
                proxy.current.store(index, Ordering::Relaxed);
                let (parts, body) = response.into_parts();
                return (parts.status, parts.headers, body).into_response();
            }
            Err(reason) => reasons.push(reason),
        }
    }
    refusal(StatusCode::BAD_GATEWAY, &format!("no node responds: {}", reasons.join("; ")))
}

/// The rest of a path after `/TOKEN`. The comparison takes constant time, so it does not leak the
/// token.
fn behind_token<'a>(path: &'a str, token: &str) -> Option<&'a str> {
    let (given, path) = path.strip_prefix('/')?.split_at_checked(token.len())?;
    let differences = given.bytes().zip(token.bytes()).fold(0, |all, (a, b)| all | (a ^ b));
    (std::hint::black_box(differences) == 0).then_some(path)
}

/// Whether a path is the console's first page, one of its files or one of its views.
fn is_of_console(path: &str) -> bool {
    let name = path.strip_prefix("/console/api/").or_else(|| path.strip_prefix("/console/"));
    let is_plain = |name: &str| {
        name.starts_with(|it: char| it.is_ascii_alphabetic())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || matches!(it, '-' | '.'))
    };
    path == "/" || name.is_some_and(is_plain)
}

fn refusal(status: StatusCode, reason: &str) -> Response {
    (status, axum::Json(json!({ "error": reason }))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_token_opens_a_path() {
        assert_eq!(behind_token("/abcd/console/app.js", "abcd"), Some("/console/app.js"));
        assert_eq!(behind_token("/abcd", "abcd"), Some(""));
        for path in ["/", "", "/abc", "/abce/", "/abcé/", "/console/abcd/", "abcd/"] {
            assert_eq!(behind_token(path, "abcd"), None, "{path}");
        }
    }

    #[test]
    fn only_the_paths_of_the_console_are_passed_on() {
        for path in ["/", "/console/app.js", "/console/api/node-locks"] {
            assert!(is_of_console(path), "{path}");
        }
        for path in ["e/", "/pd/api/v1/stores", "/console/../metrics", "/console/%2E", "//a/"] {
            assert!(!is_of_console(path), "{path}");
        }
    }
}
