//! The guard against web pages. A browser sends requests to any address for any site that its user
//! visits, also to loopback, and also to the paths of gRPC methods.
//!
//! - **Cross-site requests.** A browser names the site in `Origin` on every request other than `GET` or
//!   `HEAD`. Such a request is refused unless the site is this server. Programs send no `Origin`.
//! - **DNS rebinding.** A site that points its own name at this server is the same origin to the
//!   browser, but `Host` still has that name. So an origin counts as this server only under a name
//!   that no site can own, and a connection without TLS is refused reads under a public name, too.
//!   With TLS the browser has checked the name against the certificate.
//!
//! Browsers speak HTTP/2 only over TLS, so the authority of an HTTP/2 call is not checked.

use std::net::IpAddr;

use axum::http::header::{CONTENT_TYPE, HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, Request, StatusCode, Version};
use axum::response::{IntoResponse, Response};

const FOREIGN_ORIGIN: &str = r#"{"error":"a web page of another origin may not change the cluster: send the request without an Origin header","type":"FORBIDDEN"}"#;
const FOREIGN_HOST: &str = r#"{"error":"without TLS, the Host header must name this machine: use an IP address, localhost or the name in --advertise","type":"FORBIDDEN"}"#;

/// Which requests one listener refuses.
#[derive(Debug)]
pub struct OriginPolicy {
    /// The host names that the server was given.
    names: Vec<String>,
}

impl OriginPolicy {
    /// `addresses` are those by which the server is known, as `host:port`.
    pub fn new(addresses: &[String]) -> Self {
        OriginPolicy {
            names: addresses.iter().filter_map(|address| host_of(address.as_bytes())).collect(),
        }
    }

    /// The response to a request that must not be served.
    pub fn refusal<B>(&self, request: &Request<B>, has_tls: bool) -> Option<Response> {
        let body = self.reason(request, has_tls)?;
        Some((StatusCode::FORBIDDEN, [(CONTENT_TYPE, "application/json")], body).into_response())
    }

    fn reason<B>(&self, request: &Request<B>, has_tls: bool) -> Option<&'static str> {
        let headers = request.headers();
        if !has_tls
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

/// Whether the public DNS cannot have this name: that of a machine, or one of a local network,
/// of Docker or of Kubernetes.
fn is_private(host: &str) -> bool {
    !host.contains('.')
        || [".internal", ".local", ".home.arpa", ".svc"].iter().any(|domain| host.ends_with(domain))
}

/// The host of `host[:port]`, in lower case and without a final dot.
fn host_of(authority: &[u8]) -> Option<String> {
    let authority = Authority::try_from(authority).ok().filter(|it| !it.as_str().contains('@'))?;
    Some(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(
        has_tls: bool,
        method: &str,
        host: &str,
        origin: Option<&str>,
    ) -> Option<&'static str> {
        let mut request = Request::builder().method(method).uri("/").header(HOST, host);
        if let Some(origin) = origin {
            request = request.header(ORIGIN, origin);
        }
        let policy = OriginPolicy::new(&["db.example.com:2379".to_owned()]);
        policy.reason(&request.body(()).expect("the request is well formed"), has_tls)
    }

    #[test]
    fn only_programs_and_the_own_origin_may_change() {
        for has_tls in [false, true] {
            let host = "127.0.0.1:2379";
            assert_eq!(reason(has_tls, "POST", host, None), None);
            assert_eq!(reason(has_tls, "POST", host, Some("http://127.0.0.1:2379")), None);
            for origin in ["https://site.example", "null", "http://127.0.0.1:8080", ""] {
                for method in ["POST", "PUT", "PATCH", "DELETE", "OPTIONS"] {
                    assert_eq!(reason(has_tls, method, host, Some(origin)), Some(FOREIGN_ORIGIN));
                }
                assert_eq!(reason(has_tls, "GET", host, Some(origin)), None);
            }
        }
    }

    #[test]
    fn a_rebound_name_changes_nothing_on_any_listener() {
        let post =
            |has_tls, host: &str| reason(has_tls, "POST", host, Some(&format!("http://{host}")));
        assert_eq!(post(true, "site.example:2379"), Some(FOREIGN_ORIGIN));
        assert_eq!(post(false, "printer:2379"), Some(FOREIGN_ORIGIN));
        assert_eq!(post(false, "db.example.com:2379"), None);
    }

    #[test]
    fn a_plain_connection_is_served_under_no_public_name_but_its_own() {
        let own = ["localhost:1", "LOCALHOST.", "a.localhost", "[::1]:1", "10.0.0.1", "node-1:1"];
        let named = ["DB.example.com:9", "host.docker.internal:1", "esker.a.svc.cluster.local"];
        for host in own.into_iter().chain(named) {
            assert_eq!(reason(false, "GET", host, None), None, "{host}");
        }
        for host in ["site.example", "localhost.site.example:1", "127.0.0.1.site.example", "a@b"] {
            assert_eq!(reason(false, "GET", host, None), Some(FOREIGN_HOST), "{host}");
            assert_eq!(reason(true, "GET", host, None), None, "{host}");
        }
    }
}
