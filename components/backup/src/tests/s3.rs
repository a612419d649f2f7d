//! An S3 server that throttles, fails or refuses, played by a listener on loopback. `tests/external/backup`
//! runs a real one.

use esker_client::ErrorKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::{S3Keys, S3Options};

const SECRET: &str = "not-a-real-secret";
/// The server closes the connection.
const NO_RESPONSE: (&str, &str) = ("", "");

fn options(endpoint: &str) -> S3Options {
    let (endpoint, keys) = (Some(endpoint.to_owned()), Some(S3Keys::new("test", SECRET)));
    S3Options { endpoint, keys, ..S3Options::default() }
}

/// Writes an empty file to a server that sends these statuses and error codes, one to each request.
async fn write_to(responses: &'static [(&'static str, &'static str)]) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a free port");
    let endpoint = format!("http://{}", listener.local_addr().expect("it is bound"));
    let server = tokio::spawn(async move {
        for (status, code) in responses {
            let (mut stream, _) = listener.accept().await.expect("the client connects");
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.expect("the request has a head"));
            }
            assert!(
                head.starts_with(b"PUT /bucket/a/b/file "),
                "{}",
                String::from_utf8_lossy(&head)
            );
            if (*status, *code) == NO_RESPONSE {
                continue;
            }
            let body = format!("<Error>\n<Code>{code}</Code><Message>No.</Message></Error>");
            let response = format!(
                "HTTP/1.1 {status}\r\nETag: \"1\"\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(response.as_bytes()).await.expect("the client reads");
        }
    });
    let location = Location::open("s3://bucket/a/b/", &options(&endpoint))?;
    let written = location.write("file", Bytes::new()).await;
    server.await.expect("every response was asked for");
    written
}

/// Writes a new file with the content `mine`. Each step of the script is the request that the server
/// expects, and the status and body of its response. Without a status it resets the connection.
async fn write_new_to(script: &'static [(&'static str, &'static str, &'static str)]) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a free port");
    let endpoint = format!("http://{}", listener.local_addr().expect("it is bound"));
    let server = tokio::spawn(async move {
        for (expected, status, body) in script {
            let (mut stream, _) = listener.accept().await.expect("the client connects");
            let mut request = String::new();
            while !request.ends_with(if *expected == "GET" { "\r\n\r\n" } else { "\r\n\r\nmine" }) {
                request.push(stream.read_u8().await.expect("the request is whole").into());
            }
            let condition = if request.contains("if-none-match: *") { " if absent" } else { "" };
            assert_eq!(format!("{}{condition}", &request[..3]), *expected);
            // A bucket with Object Lock demands it.
            assert!(*expected == "GET" || request.contains("x-amz-checksum-sha256: "), "{request}");
            if status.is_empty() {
                stream.set_zero_linger().expect("it is a socket");
                continue;
            }
            let response = format!(
                "HTTP/1.1 {status}\r\nETag: \"1\"\r\nLast-Modified: Sun, 01 Mar 2026 02:00:00 GMT\r\n\
                 Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(response.as_bytes()).await.expect("the client reads");
        }
    });
    let location = Location::open("s3://bucket", &options(&endpoint))?;
    let written = location.write_new("file", "mine".into()).await;
    if !written.as_ref().is_err_and(|error| error.kind() != ErrorKind::AlreadyExists) {
        server.await.expect("every request was as expected");
    }
    written
}

#[tokio::test]
async fn a_server_without_conditional_writes_is_asked_for_the_file_first() {
    const REFUSED: (&str, &str, &str) = ("PUT if absent", "501 Not Implemented", "");
    let absent = &[REFUSED, ("GET", "404 Not Found", ""), ("PUT", "200 OK", "")];
    write_new_to(absent).await.expect("it is written");
    let error = write_new_to(&[REFUSED, ("GET", "200 OK", "other")]).await.expect_err("it exists");
    assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
}

#[tokio::test]
async fn a_write_whose_response_was_lost_is_not_mistaken_for_another_writer() {
    const EXISTS: (&str, &str, &str) = ("PUT if absent", "412 Precondition Failed", "");
    const MINE: (&str, &str, &str) = ("GET", "200 OK", "mine");
    let failed = &[("PUT if absent", "500 Internal Server Error", ""), EXISTS, MINE];
    write_new_to(failed).await.expect("the first attempt was stored");
    write_new_to(&[("PUT if absent", "", ""), EXISTS, MINE]).await.expect("so was this");
    let error = write_new_to(&[EXISTS, ("GET", "200 OK", "other")]).await.expect_err("it exists");
    assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
}

#[tokio::test]
async fn throttling_and_a_passing_failure_are_retried() {
    let responses = &[
        ("503 Service Unavailable", "SlowDown"),
        ("429 Too Many Requests", "SlowDown"),
        ("500 Internal Server Error", "InternalError"),
        ("200 OK", ""),
    ];
    write_to(responses).await.expect("the last attempt succeeds");
    assert!(rustls::crypto::CryptoProvider::get_default().is_none());
}

#[tokio::test]
async fn an_outage_is_waited_out_only_if_the_server_has_responded() {
    let mut responses = vec![("503 Service Unavailable", "SlowDown")];
    responses.extend([NO_RESPONSE; 7]);
    responses.push(("200 OK", ""));
    let (after_a_response, from_the_start) =
        tokio::join!(write_to(responses.leak()), write_to(&[NO_RESPONSE; 7]));
    after_a_response.expect("the server comes back");
    let text = from_the_start.expect_err("it gives up").to_string();
    assert!(text.starts_with("cannot write s3://bucket/a/b/file: http://127.0.0.1:"), "{text}");
    assert!(text.contains(": connection closed") && !text.contains("max_retries"), "{text}");
}

#[tokio::test]
async fn a_refusal_names_the_file_the_cause_and_the_remedy() {
    let error = write_to(&[("403 Forbidden", "InvalidAccessKeyId")]).await.expect_err("refused");
    let text = error.to_string();
    assert!(
        text.starts_with("cannot write s3://bucket/a/b/file: InvalidAccessKeyId: No; "),
        "{text}"
    );
    assert!(error.kind() == ErrorKind::Refused && text.contains("AWS_ACCESS_KEY_ID"), "{text}");
    let error = write_to(&[("404 Not Found", "NoSuchBucket")]).await.expect_err("refused");
    assert!(error.to_string().ends_with("create the bucket first"), "{error}");
}

#[test]
fn a_bucket_without_keys_is_refused_before_any_request() {
    let options = S3Options { keys: None, ..options("http://127.0.0.1:1") };
    let error = Location::open("s3://bucket", &options).expect_err("there are no keys");
    assert!(error.to_string().contains("there are no credentials"), "{error}");
}

#[test]
fn a_malformed_url_is_refused_without_repeating_its_secret() {
    let options = options("http://127.0.0.1:1");
    for url in [
        "s3://".to_owned(),
        format!("s3://id:{SECRET}@bucket/prefix"),
        format!("s3://id/{SECRET}@bucket"),
        format!("s3://bucket?secret-access-key={SECRET}"),
        format!("s3://bucket?endpoint=http://id:{SECRET}@127.0.0.1:1"),
        "s3://bucket?endpoint=127.0.0.1:1".to_owned(),
        "s3://bucket/a//b".to_owned(),
    ] {
        let error = Location::open(&url, &options).expect_err(&url);
        assert!(
            error.kind() == ErrorKind::InvalidInput && !error.to_string().contains(SECRET),
            "{error}"
        );
    }
    assert!(!format!("{options:?}").contains(SECRET));
}
