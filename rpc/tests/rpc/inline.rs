//! Calls that their connection's task runs, and the deadlines of all calls.

use std::collections::HashSet;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use esker_rpc::server::{InlineService, PortOptions};
use futures_util::future::{BoxFuture, join_all, pending};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use crate::support::{Server, soon};

/// `/inline/echo` responds with its request, when another task has had it. `/inline/task` names its task.
/// `/inline/never` hands out a receiver that fails when the call is dropped.
struct Inline(mpsc::UnboundedSender<oneshot::Receiver<()>>);

impl InlineService for Inline {
    fn serves(&self, path: &str) -> bool {
        path.starts_with("/inline/")
    }

    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            match request.uri().path() {
                "/inline/echo" => {
                    let body = tokio::spawn(to_bytes(request.into_body(), usize::MAX));
                    body.await.unwrap().unwrap().into_response()
                }
                "/inline/task" => task().await.into_response(),
                "/inline/panic" => panic!("the test asks for it"),
                _ => {
                    let (_alive, dropped) = oneshot::channel();
                    self.0.send(dropped).unwrap();
                    pending().await
                }
            }
        })
    }
}

async fn task() -> String {
    tokio::task::id().to_string()
}

async fn start() -> (Server, SendRequest<Body>, mpsc::UnboundedReceiver<oneshot::Receiver<()>>) {
    let (began, calls) = mpsc::unbounded_channel();
    let options = PortOptions { inline: Some(Arc::new(Inline(began))), ..Default::default() };
    let routes = axum::Router::new().route("/task", post(task));
    let server =
        Server::start_with(options, routes.route("/never", post(pending::<()>)).into()).await;
    let socket = TcpStream::connect(server.address).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (client, connection) = handshake(TokioExecutor::new(), TokioIo::new(socket)).await.unwrap();
    tokio::spawn(connection);
    (server, client, calls)
}

fn request(path: &str, body: Vec<u8>) -> Request {
    Request::post(format!("http://localhost{path}")).body(body.into()).unwrap()
}

async fn call(client: &SendRequest<Body>, path: &str, body: Vec<u8>) -> Vec<u8> {
    let response = client.clone().send_request(request(path, body)).await.unwrap();
    to_bytes(Body::new(response.into_body()), usize::MAX).await.unwrap().into()
}

#[tokio::test]
async fn inline_calls_share_a_task_and_routed_calls_among_them_have_their_own() {
    let (_server, client, _) = start().await;
    let paths = ["/inline/task", "/task"].repeat(50);
    let calls = paths.iter().map(|path| call(&client, path, Vec::new()));
    let tasks = soon("responses", join_all(calls)).await;
    let distinct = |first| tasks.iter().skip(first).step_by(2).collect::<HashSet<_>>().len();
    assert_eq!((distinct(0), distinct(1)), (1, 50));
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_of_any_size_arrive_whole_beside_a_call_that_waits() {
    let (_server, client, mut calls) = start().await;
    let _waiting = client.clone().send_request(request("/inline/never", Vec::new()));
    soon("the call", calls.recv()).await.unwrap();
    let caller = async |number: usize| {
        for size in [0, 1, 300, 4_000, 5_000, 40_000] {
            let body: Vec<u8> = (number..number + size).map(|it| it as u8).collect();
            assert_eq!(call(&client, "/inline/echo", body.clone()).await, body);
        }
    };
    soon("responses", join_all((0..200).map(caller))).await;
}

#[tokio::test]
async fn an_inline_call_is_dropped_when_it_is_cancelled_or_its_server_stops() {
    let (server, mut client, mut calls) = start().await;
    let cancelled = client.send_request(request("/inline/never", Vec::new()));
    let dropped = soon("the call", calls.recv()).await.unwrap();
    drop(cancelled);
    soon("the cancellation", dropped).await.unwrap_err();

    let _open = client.send_request(request("/inline/never", Vec::new()));
    let mut dropped = soon("the call", calls.recv()).await.unwrap();
    server.stop().await;
    assert_eq!(dropped.try_recv(), Err(oneshot::error::TryRecvError::Closed));
}

#[tokio::test]
async fn a_panic_in_an_inline_call_spares_its_connection() {
    let (_server, mut client, _) = start().await;
    let reset = client.send_request(request("/inline/panic", Vec::new()));
    soon("the reset", reset).await.unwrap_err();
    assert_eq!(soon("a response", call(&client, "/inline/echo", vec![1])).await, [1]);
}

#[tokio::test]
async fn a_call_ends_at_its_deadline_although_its_client_does_not_cancel_it() {
    let (_server, mut client, _calls) = start().await;
    for path in ["/inline/never", "/never"] {
        let mut request = request(path, Vec::new());
        request.headers_mut().insert("grpc-timeout", "10m".parse().unwrap());
        let response = soon("the deadline", client.send_request(request)).await.unwrap();
        let status = tonic::Status::from_header_map(response.headers()).unwrap();
        assert_eq!((status.code(), status.message()), (tonic::Code::Cancelled, "Timeout expired"));
    }
}
