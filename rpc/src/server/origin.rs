//! The guard against web pages. A browser sends requests to any address for any site that its user
//! visits, also to loopback, and also to the paths of gRPC methods.
//!
//! - **Cross-site requests.** A browser names the site in `Origin` on every request that is no
//!   `GET` or `HEAD`. Such a request is refused unless the site is this server. Programs send no
//!   `Origin`.
//! - **DNS rebinding.** A site that points its own name at this server is the same origin to the
//!   browser, but `Host` still has that name. So an origin counts as this server only under a name
//!   that no site can own, and a loopback listener refuses reads under a public name, too.
//!
//! Browsers speak HTTP/2 only over TLS, so the authority of an HTTP/2 call is not checked.

use std::net::IpAddr;

use axum::http::header::{CONTENT_TYPE, HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, Request, StatusCode, Version};
use axum::response::{IntoResponse, Response};

const FOREIGN_ORIGIN: &str = r#"{"error":"a web page of another origin may not change the cluster: send the request without an Origin header","type":"FORBIDDEN"}"#;
const FOREIGN_HOST: &str = r#"{"error":"this node listens on loopback, and the Host header names another machine: use localhost, an IP address or the name in --advertise","type":"FORBIDDEN"}"#;

/// Which requests one listener refuses.
#[derive(Debug)]
pub(super) struct OriginPolicy {
    is_loopback: bool,
    /// The host names that the server was given.
    names: Vec<String>,
}

impl OriginPolicy {
    /// `addresses` are those by which the server is known, as `host:port`.
    pub(super) fn new(bound: Option<IpAddr>, addresses: &[String]) -> Self {
        OriginPolicy {
            is_loopback: bound.is_some_and(|ip| ip.to_canonical().is_loopback()),
            names: addresses.iter().filter_map(|address| host_of(address.as_bytes())).collect(),
        }
    }

    /// The response to a request that must not be served.
    pub(super) fn refusal<B>(&self, request: &Request<B>) -> Option<Response> {
        let body = self.reason(request)?;
        Some((StatusCode::FORBIDDEN, [(CONTENT_TYPE, "application/json")], body).into_response())
    }

    fn reason<B>(&self, request: &Request<B>) -> Option<&'static str> {
        let headers = request.headers();
        if self.is_loopback
            && request.version() < Version::HTTP_2
            && let Some(host) = headers.get(HOST)
            && !host_of(host.as_bytes()).is_some_and(|it| self.is_own(&it) || is_private(&it))
        {
            return Some(FOREIGN_HOST);
        }
        let origin = headers.get(ORIGIN)?;
        let reads = [Method::GET, Method::HEAD].contains(request.method());
        (!reads && !self.is_same_origin(origin, request)).then_some(FOREIGN_ORIGIN)
    }

    fn is_same_origin<B>(&self, origin: &HeaderValue, request: &Request<B>) -> bool {
        let target = request.headers().get(HOST).map(HeaderValue::as_bytes);
        let target = target.or_else(|| Some(request.uri().authority()?.as_str().as_bytes()));
        let origin = origin.as_bytes();
        let site = origin.strip_prefix(b"http://").or_else(|| origin.strip_prefix(b"https://"));
        site.zip(target).is_some_and(|(site, target)| {
            site.eq_ignore_ascii_case(target) && host_of(site).is_some_and(|it| self.is_own(&it))
        })
    }

    /// Whether no site can have pointed this name at the server.
    fn is_own(&self, host: &str) -> bool {
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || host == "localhost"
            || host.ends_with(".localhost")
            || self.names.iter().any(|name| name == host)
    }
}

/// Whether the public DNS cannot have this name: that of a machine, or `host.docker.internal`.
fn is_private(host: &str) -> bool {
    !host.contains('.') || host.ends_with(".internal")
}

/// The host of `host[:port]`, in lower case and without a final dot.
fn host_of(authority: &[u8]) -> Option<String> {
    let authority = Authority::try_from(authority).ok().filter(|it| !it.as_str().contains('@'))?;
    Some(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(bound: &str, method: &str, host: &str, origin: Option<&str>) -> Option<&'static str> {
        let mut request = Request::builder().method(method).uri("/").header(HOST, host);
        if let Some(origin) = origin {
            request = request.header(ORIGIN, origin);
        }
        let policy = OriginPolicy::new(bound.parse().ok(), &["db.example.com:2379".to_owned()]);
        policy.reason(&request.body(()).expect("the request is well formed"))
    }

    #[test]
    fn only_programs_and_the_own_origin_may_change() {
        for bound in ["127.0.0.1", "0.0.0.0"] {
            let host = "127.0.0.1:2379";
            assert_eq!(reason(bound, "POST", host, None), None);
            assert_eq!(reason(bound, "POST", host, Some("http://127.0.0.1:2379")), None);
            for origin in ["https://site.example", "null", "http://127.0.0.1:8080", ""] {
                for method in ["POST", "PUT", "PATCH", "DELETE", "OPTIONS"] {
                    assert_eq!(reason(bound, method, host, Some(origin)), Some(FOREIGN_ORIGIN));
                }
                assert_eq!(reason(bound, "GET", host, Some(origin)), None);
            }
        }
    }

    #[test]
    fn a_rebound_name_changes_nothing_on_any_listener() {
        let post = |bound, host: &str| reason(bound, "POST", host, Some(&format!("http://{host}")));
        assert_eq!(post("0.0.0.0", "site.example:2379"), Some(FOREIGN_ORIGIN));
        assert_eq!(post("127.0.0.1", "printer:2379"), Some(FOREIGN_ORIGIN));
        assert_eq!(post("0.0.0.0", "db.example.com:2379"), None);
    }

    #[test]
    fn a_loopback_listener_serves_no_public_name_but_its_own() {
        let own = ["localhost:1", "LOCALHOST.", "a.localhost", "[::1]:1", "10.0.0.1", "node-1:1"];
        for host in own.into_iter().chain(["DB.example.com:9", "host.docker.internal:1"]) {
            assert_eq!(reason("::1", "GET", host, None), None, "{host}");
        }
        for host in ["site.example", "localhost.site.example:1", "127.0.0.1.site.example", "a@b"] {
            assert_eq!(reason("127.0.0.1", "GET", host, None), Some(FOREIGN_HOST), "{host}");
            assert_eq!(reason("10.0.0.1", "GET", host, None), None, "{host}");
        }
    }
}
