//! Locations in S3 and in stores that speak its protocol.
//!
//! Credentials are the keys that the caller gives. The machine's own, which come from a cloud's
//! metadata address, are fetched only on request. TLS has a configuration of its own, so the
//! process's default provider of cryptography is neither needed nor set.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use esker_client::ErrorKind;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, RetryConfig};
use parking_lot::Mutex;
use reqwest::{Method, StatusCode, Url};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use super::{Location, causes, decode};
use crate::{Error, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of one request, which carries at most 16 MiB.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// A throttled or failed request is repeated for this long, which outlasts a restart of the server.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// The pauses between the attempts. The library's base of 2 hardly lets them grow.
const BACKOFF: BackoffConfig = BackoffConfig {
    init_backoff: Duration::from_millis(100),
    max_backoff: Duration::from_secs(10),
    base: 3.0,
};
/// A server that has never responded gets only this many retries, because its address is probably
/// wrong.
const MAX_FIRST_RETRIES: usize = 6;

/// Where Debian, Red Hat, SUSE, and Alpine or macOS keep the authorities that they trust.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// How to reach an S3 bucket. The default has no credentials, and so cannot open a bucket.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct S3Options {
    /// The URL of a server other than Amazon's, such as `http://127.0.0.1:8333`.
    pub endpoint: Option<String>,
    /// The bucket's region. `us-east-1` if there is none.
    pub region: Option<String>,
    /// The keys that sign requests.
    pub keys: Option<S3Keys>,
    /// Without keys, uses the role of the machine, container or pod. This asks the cloud's metadata
    /// address.
    pub instance_credentials: bool,
    /// A PEM file with the authorities to trust, in place of the system's.
    pub ca_file: Option<PathBuf>,
}

/// An access key and its secret.
#[derive(Clone)]
#[non_exhaustive]
pub struct S3Keys {
    /// The access key id.
    pub id: String,
    /// The secret access key.
    pub secret: String,
    /// The session token of temporary keys.
    pub token: Option<String>,
}

impl S3Keys {
    /// Permanent keys.
    pub fn new(id: impl Into<String>, secret: impl Into<String>) -> Self {
        S3Keys { id: id.into(), secret: secret.into(), token: None }
    }
}

impl fmt::Debug for S3Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Keys").field("id", &self.id).finish_non_exhaustive()
    }
}

impl S3Options {
    /// Reads `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`, `AWS_REGION`,
    /// `AWS_ENDPOINT_URL` and `AWS_CA_BUNDLE`, and their usual synonyms.
    pub fn from_env() -> Self {
        // A file of variables that was saved on Windows leaves a carriage return in each.
        let first = |names: &[&str]| {
            let values = names.iter().filter_map(|name| std::env::var(name).ok());
            values.map(|value| value.trim().to_owned()).find(|value| !value.is_empty())
        };
        let keys = first(&["AWS_ACCESS_KEY_ID"]).zip(first(&["AWS_SECRET_ACCESS_KEY"]));
        S3Options {
            endpoint: first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]),
            region: first(&["AWS_REGION", "AWS_DEFAULT_REGION"]),
            keys: keys.map(|(id, secret)| S3Keys {
                id,
                secret,
                token: first(&["AWS_SESSION_TOKEN"]),
            }),
            instance_credentials: false,
            ca_file: first(&["AWS_CA_BUNDLE", "SSL_CERT_FILE"]).map(PathBuf::from),
        }
    }
}

/// Opens `BUCKET/PREFIX`, which may end in `?endpoint=URL&region=NAME`.
pub(super) fn open(address: &str, options: &S3Options) -> Result<Location> {
    let (path, query) = address.split_once('?').unwrap_or((address, ""));
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    // Neither message repeats the URL, which may hold a secret.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    if bucket.is_empty() || !bucket.chars().all(is_allowed) || path.contains('@') {
        return Err(Error::invalid(
            "write s3://BUCKET/PREFIX, and give keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        ));
    }
    let mut options = options.clone();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=') {
            Some(("endpoint", value)) => options.endpoint = Some(decode(value)),
            Some(("region", value)) => options.region = Some(decode(value)),
            _ => {
                return Err(Error::invalid(
                    "an s3:// URL takes only the parameters `endpoint` and `region`: give keys in \
                     AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
                ));
            }
        }
    }
    let name = format!("s3://{}", path.trim_end_matches('/'));
    let invalid = |error: &dyn fmt::Display| Error::invalid(format!("cannot use {name}: {error}"));
    let prefix = Path::parse(prefix).map_err(|error| invalid(&error))?;

    let mut builder = match &options.keys {
        Some(keys) => {
            let texts = [&keys.id, &keys.secret].into_iter().chain(&keys.token);
            if !texts.flat_map(|text| text.chars()).all(|c| c.is_ascii_graphic()) {
                return Err(invalid(&"a key has a space, or a character that is not ASCII"));
            }
            let builder = AmazonS3Builder::new()
                .with_access_key_id(&keys.id)
                .with_secret_access_key(&keys.secret);
            keys.token.iter().fold(builder, |builder, token| builder.with_token(token))
        }
        None if options.instance_credentials => AmazonS3Builder::from_env(),
        None => {
            return Err(invalid(
                &"there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
                  ask for this machine's role with --s3-instance-credentials",
            ));
        }
    };
    if let Some(region) = &options.region {
        if region.is_empty() || !region.chars().all(is_allowed) {
            return Err(invalid(&format_args!("`{region}` is not the name of a region")));
        }
        builder = builder.with_region(region);
    }
    let endpoint = options.endpoint.as_deref().map(parse_endpoint).transpose()?;
    if let Some(endpoint) = &endpoint {
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint.as_str());
    }
    let retry =
        RetryConfig { backoff: BACKOFF, max_retries: usize::MAX, retry_timeout: RETRY_TIMEOUT };
    let is_plain = endpoint.as_ref().is_some_and(|url| url.scheme() == "http");
    let client_options = ClientOptions::new()
        .with_allow_http(is_plain)
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_timeout(REQUEST_TIMEOUT);
    let store = builder
        .with_bucket_name(bucket)
        .with_retry(retry)
        // Not every compatible server has the request that deletes many objects.
        .with_disable_bulk_delete(true)
        // A bucket with Object Lock takes no object without a checksum.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_client_options(client_options)
        .with_http_connector(Connector::new(endpoint.as_ref(), &options)?)
        .build()
        .map_err(|error| invalid(&error))?;
    Ok(Location { prefix, ..Location::new(Arc::new(store), &name) })
}

fn parse_endpoint(text: &str) -> Result<Url> {
    let is_plain = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && url.has_host()
            && url.username().is_empty()
            && url.password().is_none()
            && url.query().is_none()
    };
    Url::parse(text.trim()).ok().filter(is_plain).ok_or_else(|| {
        Error::invalid("write the S3 endpoint as https://HOST[:PORT] or http://HOST[:PORT]")
    })
}

/// Makes the clients of a location: the bucket's, and perhaps one that fetches credentials.
#[derive(Debug)]
struct Connector {
    tls: ClientConfig,
    is_loopback: bool,
}

/// The client of one server.
#[derive(Debug)]
struct Client {
    http: reqwest::Client,
    contact: Mutex<Contact>,
}

/// The error for status 501, which the library would otherwise retry for minutes like other server
/// failures.
#[derive(Debug, thiserror::Error)]
#[error("the server does not implement this request (501 Not Implemented)")]
struct Unimplemented;

#[derive(Debug, Default)]
struct Contact {
    has_responded: bool,
    /// The retries so far without any response from the server, counted since a request was last given
    /// up.
    retries: usize,
}

impl Connector {
    fn new(endpoint: Option<&Url>, options: &S3Options) -> Result<Self> {
        let roots = match authorities(options.ca_file.clone()) {
            Err(_) if endpoint.is_some_and(|url| url.scheme() == "http") => RootCertStore::empty(),
            roots => roots?,
        };
        #[expect(
            deprecated,
            reason = "only aws-lc, a large C library, has post-quantum key exchange"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| {
                Error::new(ErrorKind::Internal, format!("cannot set up TLS: {error}"))
            })?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let host = endpoint.and_then(Url::host_str);
        Ok(Connector {
            tls,
            is_loopback: matches!(host, Some("localhost" | "127.0.0.1" | "[::1]")),
        })
    }
}

impl HttpConnector for Connector {
    /// The library varies the options by server. For example, it sends a web identity token only over
    /// HTTPS.
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let value = |key| options.get_config_value(&key).unwrap_or_default();
        let time = |key, default| humantime::parse_duration(&value(key)).unwrap_or(default);
        let mut builder = reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls.clone())
            .user_agent(concat!("esker/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .https_only(value(ClientConfigKey::AllowHttp) != "true")
            .connect_timeout(time(ClientConfigKey::ConnectTimeout, CONNECT_TIMEOUT))
            .timeout(time(ClientConfigKey::Timeout, REQUEST_TIMEOUT));
        // Through a proxy, a loopback address would reach the proxy's machine.
        if self.is_loopback {
            builder = builder.no_proxy();
        }
        let failed = |error: reqwest::Error| object_store::Error::Generic {
            store: "S3",
            source: error.into(),
        };
        let http = builder.build().map_err(failed)?;
        Ok(HttpClient::new(Client { http, contact: Mutex::default() }))
    }
}

#[tonic::async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        let is_put = request.method() == Method::PUT;
        let response = match self.http.call(request).await {
            Ok(response) if response.status() == StatusCode::NOT_IMPLEMENTED => {
                return Err(HttpError::new(HttpErrorKind::Unknown, Unimplemented));
            }
            // The library never retries a conditional write that may have arrived. Here a retry is
            // safe, because `Location::write_new` recognises its own content.
            Err(error)
                if is_put
                    && matches!(
                        error.kind(),
                        HttpErrorKind::Timeout | HttpErrorKind::Interrupted
                    ) =>
            {
                Err(HttpError::new(HttpErrorKind::Request, error))
            }
            response => response,
        };
        let mut contact = self.contact.lock();
        contact.has_responded |= response.is_ok();
        if contact.has_responded {
            return response;
        }
        if contact.retries < MAX_FIRST_RETRIES {
            contact.retries += 1;
            return response;
        }
        contact.retries = 0;
        // The library does not retry errors of this kind.
        response.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))
    }
}

/// Whether a store lacks the kind of request that failed.
pub(super) fn is_unimplemented(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotImplemented { .. })
        || causes(error).any(|cause| cause.is::<Unimplemented>())
}

fn authorities(file: Option<PathBuf>) -> Result<RootCertStore> {
    let system = || SYSTEM_AUTHORITIES.iter().map(PathBuf::from).find(|path| path.exists());
    let file = file.or_else(system).ok_or_else(|| {
        Error::invalid(
            "this system trusts no certificate authority: install ca-certificates, or name a PEM \
             file in AWS_CA_BUNDLE",
        )
    })?;
    let pem = std::fs::read(&file)
        .map_err(|error| Error::io(format_args!("read {}", file.display()), &error))?;
    let pem = esker_common::text::without_bom(&pem);
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        CertificateDer::pem_slice_iter(pem).map_while(std::result::Result::ok),
    );
    if roots.is_empty() {
        return Err(Error::invalid(format!(
            "{} holds no certificate in PEM: save it as UTF-8 text with `-----BEGIN CERTIFICATE-----`",
            file.display()
        )));
    }
    Ok(roots)
}

/// The error of a request that failed for good, on one line, without the server's XML or the library's
/// settings.
pub(super) fn failure(action: &str, error: &object_store::Error) -> Error {
    let text = error.to_string();
    let element = |name: &str| {
        Some(text.split_once(&format!("<{name}>"))?.1.split_once(&format!("</{name}>"))?.0)
    };
    let reason = match (element("Code"), element("Message")) {
        (Some(code), message) => format!("{code}: {}", message.unwrap_or_default()),
        (None, _) => {
            let root = causes(error).last().map(ToString::to_string).unwrap_or_default();
            let root = root.split_whitespace().collect::<Vec<_>>().join(" ");
            let urls = text.split_whitespace().filter_map(|word| Url::parse(word).ok());
            match urls.map(|url| url.origin()).find(|origin| origin.is_tuple()) {
                Some(server) => format!("{}: {root}", server.ascii_serialization()),
                None => root,
            }
        }
    };
    let reason = reason.trim_end_matches(['.', ':', ' ']);
    let has = |signs: &[&str]| signs.iter().any(|sign| text.contains(sign));
    let (kind, advice) = if has(&["403 Forbidden", "401 Unauthorized"]) {
        let advice = "the server refuses the credentials: check AWS_ACCESS_KEY_ID and \
                      AWS_SECRET_ACCESS_KEY, and their rights on the bucket";
        (ErrorKind::Refused, advice)
    } else if has(&["NoSuchBucket"]) {
        (ErrorKind::NotFound, "create the bucket first")
    } else if has(&["507 Insufficient Storage", "QuotaExceeded"]) {
        (ErrorKind::NoSpace, "free some space, and run the command again")
    } else if has(&["redirect", "AuthorizationHeaderMalformed"]) {
        (ErrorKind::InvalidInput, "check the bucket's region")
    } else {
        (ErrorKind::Io, "check the server, and run the command again")
    };
    Error::new(kind, format!("cannot {action}: {reason}; {advice}"))
}

#[cfg(test)]
mod tests {
    use object_store::client::HttpRequestBody;

    use super::*;

    #[tokio::test]
    async fn a_client_that_must_use_https_sends_nothing_over_http() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        listener.set_nonblocking(true).expect("it is a socket");
        let url = format!("http://{}", listener.local_addr().expect("it is bound"));
        let endpoint = parse_endpoint(&url).expect("it is valid");
        let connector = Connector::new(Some(&endpoint), &S3Options::default()).expect("it is made");
        let client = connector.connect(&ClientOptions::new().with_allow_http(false));
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = url.parse().expect("it is valid");
        let error = client.expect("it is made").execute(request).await.expect_err("it is refused");
        assert_eq!(error.kind(), HttpErrorKind::InvalidRequest);
        assert!(listener.accept().is_err(), "it has connected");
    }
}
