//! The route `/console/api/VIEW`: it reads the query, and has the view computed here or by
//! placement's leader.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, Request, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::cache::Reply;
use super::status::Status;
use super::{Console, Leader, activity, heat, node, peers, regions, status, traffic, transactions};

/// The views, each with the parameters that it takes. The first three describe one node, and the
/// others the cluster.
const VIEWS: [(&str, &[&str]); 10] = [
    ("node", &[]),
    ("node-traffic", &["after"]),
    ("node-locks", &[]),
    ("status", &[]),
    ("traffic", &[]),
    ("regions", &["key", "from", "store", "limit"]),
    ("region", &["id"]),
    ("heat", &["metric", "minutes"]),
    ("placement", &[]),
    ("transactions", &[]),
];

/// Marks a forwarded request. Such a request carries its query in the body, because a long key
/// would exceed HTTP/2's header limit.
const FORWARDED_HEADER: &str = "esker-forwarded";
/// The longest query, which matches the longest URL that the port accepts.
const MAX_QUERY_BYTES: usize = 64 << 10;
/// How long the leader may take for a view.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

const NO_LEADER: &str = "placement has no leader";

/// A view's content, or an error's status and message.
pub type ViewResult = Result<Value, (StatusCode, String)>;

/// The parameters of a request.
pub struct Query(Vec<(&'static str, Vec<u8>)>);

impl Query {
    fn parse(query: &str, known: &[&'static str]) -> Result<Self, (StatusCode, String)> {
        let pairs = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some(name) = known.iter().find(|known| **known == name) else {
                let name = esker_common::text::display_key(name.as_bytes());
                return Err(invalid(format!("this view has no parameter `{name}`")));
            };
            let value: Vec<u8> =
                percent_encoding::percent_decode_str(&value.replace('+', " ")).collect();
            Ok((*name, value))
        });
        pairs.collect::<Result<_, _>>().map(Query)
    }

    pub fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.0.iter().find(|(known, _)| *known == name).map(|(_, value)| &value[..])
    }

    /// Parses a parameter as a whole number. A value beyond 64 bits saturates.
    pub fn number(&self, name: &str) -> Result<Option<u64>, (StatusCode, String)> {
        let Some(digits) = self.bytes(name) else { return Ok(None) };
        if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
            let value = esker_common::text::display_key(digits);
            return Err(invalid(format!("`{name}` is a whole number, not `{value}`")));
        }
        Ok(Some(String::from_utf8_lossy(digits).parse().unwrap_or(u64::MAX)))
    }
}

pub fn invalid(message: String) -> (StatusCode, String) {
    (StatusCode::BAD_REQUEST, message)
}

fn unavailable(message: impl Into<String>) -> Reply {
    reply(Err((StatusCode::SERVICE_UNAVAILABLE, message.into())))
}

fn reply(result: ViewResult) -> Reply {
    match result {
        Ok(value) => ok(&value),
        Err((status, error)) => (status, json!({ "error": error }).to_string().into()),
    }
}

fn ok(value: &impl Serialize) -> Reply {
    let body = serde_json::to_vec(value).expect("a view's maps have strings as keys");
    (StatusCode::OK, body.into())
}

pub fn router(console: Arc<Console>) -> Router {
    Router::new()
        .route("/console/api/{view}", get(serve))
        .layer(DefaultBodyLimit::max(MAX_QUERY_BYTES))
        .with_state(console)
}

async fn serve(
    State(console): State<Arc<Console>>,
    Path(view): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> Response {
    let is_forwarded = headers.contains_key(FORWARDED_HEADER);
    let query = if is_forwarded { body.as_str() } else { uri.query().unwrap_or_default() };
    let (status, body) = respond(&console, &view, query, is_forwarded).await;
    let headers = [
        (CONTENT_TYPE, "application/json"),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, body).into_response()
}

async fn respond(console: &Console, view: &str, text: &str, is_forwarded: bool) -> Reply {
    let Some((view, parameters)) = VIEWS.into_iter().find(|(name, _)| *name == view) else {
        return reply(Err((StatusCode::NOT_FOUND, "the console has no such view".to_owned())));
    };
    let query = match Query::parse(text, parameters) {
        Ok(query) => query,
        Err(error) => return reply(Err(error)),
    };
    let leader = console.leader();
    if is_forwarded && leader.is_none() {
        return unavailable("placement's leader has just changed");
    }
    let compute = async {
        match view {
            "node" => ok(&node::info(console)),
            "node-traffic" => match query.number("after") {
                Ok(after) => ok(&console.traffic.lock().report(after.unwrap_or(0))),
                Err(error) => reply(Err(error)),
            },
            "node-locks" => reply(transactions::of_node(console).await),
            "status" => status_reply(console, leader).await,
            _ => {
                let Ok(_turn) = timeout(QUEUE_TIMEOUT, console.views.acquire()).await else {
                    return unavailable("too many requests wait for this node's console");
                };
                match leader {
                    Some(leader) => reply(on_leader(&leader, view, &query).await),
                    None => on_follower(console, view, text).await,
                }
            }
        }
    };
    console.cache.get(view, if query.0.is_empty() { "" } else { text }, compute).await
}

async fn on_leader(leader: &Leader, view: &str, query: &Query) -> ViewResult {
    match view {
        "traffic" => Ok(traffic::of_cluster(leader).await),
        "regions" => regions::list(leader, query).await,
        "region" => regions::detail(leader, query).await,
        "heat" => heat::view(leader, query).await,
        "placement" => Ok(activity::view(leader)),
        _ => Ok(transactions::view(leader).await),
    }
}

async fn on_follower(console: &Console, view: &str, query: &str) -> Reply {
    match forward(console, view, query).await {
        Ok(reply) => reply,
        Err(_) if view == "traffic" => ok(&traffic::of_node(console)),
        Err(why) => unavailable(why),
    }
}

async fn status_reply(console: &Console, leader: Option<Leader>) -> Reply {
    if let Some(leader) = leader {
        return ok(&status::of_cluster(console, &leader).await);
    }
    let mut forwarded = forward(console, "status", "").await;
    if !matches!(forwarded, Ok((StatusCode::OK, _))) {
        let own = status::without_leader(console).await;
        // An election may have ended meanwhile.
        let had_none = forwarded.as_ref().is_err_and(|why| why == NO_LEADER);
        if had_none && own.members.iter().any(|member| member.leads) {
            forwarded = forward(console, "status", "").await;
        }
        if !matches!(forwarded, Ok((StatusCode::OK, _))) {
            return ok(&own);
        }
    }
    let reply = forwarded.unwrap_or_else(unavailable);
    if let Ok(status) = serde_json::from_slice::<Status>(&reply.1) {
        *console.last_members.lock() = status.members.into_iter().map(Into::into).collect();
    }
    reply
}

/// Forwards a request to placement's leader, and returns its response.
async fn forward(console: &Console, view: &str, query: &str) -> Result<Reply, String> {
    let leader = find_leader(console).await.ok_or(NO_LEADER)?;
    let request = Request::get(format!("/console/api/{view}")).header(FORWARDED_HEADER, "1");
    let request = request.body(Body::from(Bytes::from(query.to_owned())));
    let request = request.map_err(|error| error.to_string())?;
    let reply = peers::exchange(&console.parts.dialer, &leader, request, FORWARD_TIMEOUT).await;
    reply.map_err(|why| format!("placement's leader does not respond: {why}"))
}

/// The address of the first member that says that it leads.
async fn find_leader(console: &Console) -> Option<String> {
    let mut probes = FuturesUnordered::new();
    for member in node::known_members(console) {
        probes.push(async move {
            let leads = peers::member_status(&console.parts.dialer, &member.address).await?.leads;
            leads.then_some(member.address)
        });
    }
    while let Some(probe) = probes.next().await {
        if probe.is_some() {
            return probe;
        }
    }
    None
}
