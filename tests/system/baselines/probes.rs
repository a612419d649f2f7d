//! The probes. Runs the commands and HTTP requests of `tests/baselines/probes.txt` against one
//! playground, and then calls each gRPC method. That file describes its syntax.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use esker::{ClientError, KvClient, PlacementClient, Transaction, TxnClient};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use super::facts::{Facts, Kind, lines};
use super::sources::ROUTES;
use super::{Build, read, settings};
use crate::common::process::{MAX_WAIT, Process, free_address, run_binary};

/// How long a probe is repeated that fails on a release, or that succeeds without a recorded fact.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a command or a request.
struct Outcome {
    /// `exit N` or `status N`.
    status: String,
    succeeded: bool,
    /// The binary has no such command, flag or route.
    is_unknown: bool,
    output: String,
    errors: String,
}

struct Playground<'a> {
    build: &'a Build<'a>,
    baseline: &'a Facts,
    address: String,
    variables: BTreeMap<String, String>,
}

pub async fn collect(build: &Build<'_>, baseline: &Facts, facts: &mut Facts) {
    let root = tempfile::tempdir().expect("a temporary directory");
    let directory = root.path().to_str().expect("the path is UTF-8").to_owned();
    let spawn =
        |line: &str| Process::spawn_binary(build.binary, &line.split(' ').collect::<Vec<_>>(), []);
    let variables = BTreeMap::from([
        ("directory".to_owned(), directory),
        ("free".to_owned(), free_address()),
        ("other".to_owned(), free_address()),
    ]);
    let mut playground = Playground { build, baseline, address: String::new(), variables };
    let (mut processes, mut last) = (Vec::<Process>::new(), Value::Null);
    // Each holds its lock until the end.
    let mut transactions = Vec::new();
    for line in lines(&read("probes.txt")) {
        if let Some(arguments) = line.strip_prefix("spawn esker ") {
            let mut process = spawn(&playground.expand(arguments).expect("known variables"));
            if processes.is_empty() {
                playground.address = process.line_after("ready: placement at ").await;
                playground.variables.insert("placement".to_owned(), playground.address.clone());
            } else if !arguments.contains("--roles placement") {
                process.line_after("ready: ").await;
            }
            processes.push(process);
        } else if line == "kill" {
            let mut process = processes.pop().expect("a server was spawned");
            if process.still_runs() {
                process.kill().await;
            }
        } else if let Some(key) = line.strip_prefix("lock ") {
            match playground.lock(key).await {
                Ok(transaction) => transactions.push(transaction),
                Err(error) => assert!(build.is_release, "`{line}`: {error}"),
            }
        } else if let Some((name, pointer)) =
            line.strip_prefix("let ").and_then(|it| it.split_once(" = "))
        {
            match last.pointer(pointer) {
                Some(value) => {
                    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                    playground.variables.insert(name.to_owned(), text);
                }
                None => assert!(build.is_release, "`{line}` finds nothing in {last}"),
            }
        } else if let Some(name) = line.strip_prefix("metric ") {
            playground.metric(name, facts).await;
        } else if line == "grpc" {
            playground.grpc(facts).await;
        } else {
            last = playground.probe(line, facts).await;
            if line == "esker config show" && !last.is_null() {
                settings::collect_placement(&last, baseline, facts);
            }
        }
    }
}

impl Playground<'_> {
    /// Replaces each `{NAME}`. Returns `None` if a variable has no value.
    fn expand(&self, line: &str) -> Option<String> {
        let replace = |line: String, (name, value): (&String, &String)| {
            line.replace(&format!("{{{name}}}"), value)
        };
        let line = self.variables.iter().fold(line.to_owned(), replace);
        let is_name = |rest: &str| rest.starts_with(|first: char| first.is_ascii_lowercase());
        (!line.split('{').skip(1).any(is_name)).then_some(line)
    }

    /// Runs a probe until it has the expected outcome, and adds its facts. Returns its JSON.
    async fn probe(&self, line: &str, facts: &mut Facts) -> Value {
        let (line, must_succeed) =
            line.strip_prefix("! ").map_or((line, true), |rest| (rest, false));
        let Some(expanded) = self.expand(line) else {
            assert!(self.build.is_release, "`{line}` names an unknown variable");
            return Value::Null;
        };
        let (kind, subject) = if line.starts_with("esker") {
            (Kind::Commands, line.to_owned())
        } else {
            (Kind::Http, line.split(' ').take(2).collect::<Vec<_>>().join(" "))
        };
        let (began, mut json) = (Instant::now(), None);
        loop {
            let outcome = match expanded.strip_prefix("esker") {
                Some(arguments) => self.command(arguments).await,
                None => self.request(&expanded).await,
            };
            if outcome.is_unknown && self.build.is_release {
                return Value::Null;
            }
            if outcome.succeeded || !must_succeed {
                facts.add(kind, &subject, outcome.status.as_str());
                let parsed: Option<Value> = serde_json::from_str(&outcome.output).ok();
                parsed.iter().for_each(|parsed| facts.add_json(kind, &subject, "", parsed));
                json = Some(parsed.unwrap_or_default());
            }
            // A field may be null, or a list empty, until the next heartbeat.
            let is_complete = self.baseline.about(kind, &subject).all(|fact| facts.implies(fact));
            let has_settled = began.elapsed() > SETTLE_TIMEOUT;
            match &json {
                Some(json) if is_complete || has_settled => return json.clone(),
                None if has_settled && self.build.is_release => return Value::Null,
                None => assert!(
                    !outcome.is_unknown && began.elapsed() < MAX_WAIT,
                    "`{line}` no longer works, which breaks programs: {}: {}{}",
                    outcome.status,
                    outcome.output,
                    outcome.errors
                ),
                Some(_) => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Locks a key and sets a barrier for garbage collection, which no command can do.
    async fn lock(&self, key: &str) -> Result<Transaction, ClientError> {
        let placement = PlacementClient::connect(vec![self.address.clone()]).await?;
        let client = TxnClient::new(KvClient::new(placement.clone(), []));
        placement.set_gc_barrier(key, client.timestamp().await?, MAX_WAIT * 10).await?;
        let mut transaction = client.begin_pessimistic().await?;
        transaction.get_for_update(key.to_owned()).await?;
        Ok(transaction)
    }

    async fn command(&self, arguments: &str) -> Outcome {
        let words: Vec<&str> = arguments.split_whitespace().chain(["--json"]).collect();
        let ran =
            run_binary(self.build.binary, &words, &[("ESKER_PLACEMENT", &self.address)]).await;
        Outcome {
            status: format!("exit {}", ran.status.code().expect("no signal ended it")),
            succeeded: ran.status.success(),
            is_unknown: ["unrecognized subcommand", "unexpected argument"]
                .iter()
                .any(|words| ran.errors.contains(words)),
            output: ran.output,
            errors: ran.errors,
        }
    }

    async fn request(&self, line: &str) -> Outcome {
        let mut parts = line.splitn(3, ' ');
        let [method, path, body] = [(); 3].map(|()| parts.next().unwrap_or_default());
        // In this version of HTTP a response has no chunks, and ends with the connection.
        let request =
            format!("{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let exchange = async {
            let mut stream = TcpStream::connect(&self.address).await?;
            stream.write_all(request.as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await.map(|_| response)
        };
        let response = timeout(MAX_WAIT, exchange).await.expect(line).expect(line);
        let (head, body) = response.split_once("\r\n\r\n").expect("a response has a head");
        let code = head.split(' ').nth(1).expect("a status");
        // A release treats an unknown path as if it were a gRPC method.
        let is_grpc = head.contains("grpc-status");
        Outcome {
            status: format!("status {code}"),
            succeeded: code == "200" && !is_grpc,
            is_unknown: is_grpc || code == "405" || code == "404" && !body.starts_with('{'),
            output: body.to_owned(),
            errors: String::new(),
        }
    }

    /// Adds the type under which the playground exports a metric.
    async fn metric(&self, name: &str, facts: &mut Facts) {
        let (began, prefix) = (Instant::now(), format!("# TYPE {name} "));
        let limit = if self.build.is_release { Duration::ZERO } else { MAX_WAIT };
        loop {
            let exported = self.request("GET /metrics").await.output;
            if let Some(kind) = exported.lines().find_map(|line| line.strip_prefix(&prefix)) {
                return facts.add(Kind::Metrics, name, format!("exported as {kind}"));
            }
            if began.elapsed() >= limit {
                return assert!(self.build.is_release, "the metric {name} is no longer exported");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sends an empty request to each method of the schemas, and adds which of them are implemented.
    async fn grpc(&self, facts: &mut Facts) {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).expect("a URL");
        let mut client = tonic::client::Grpc::new(endpoint.connect().await.expect("it listens"));
        let methods: BTreeSet<String> =
            facts.of_kind(Kind::Grpc).map(|fact| fact.subject.clone()).collect();
        for method in methods {
            client.ready().await.expect("the connection is open");
            let (request, path) =
                (Request::new(tokio_stream::once(())), method.parse().expect("a path"));
            let call = client.streaming(request, path, ProstCodec::<(), ()>::default());
            let outcome = timeout(MAX_WAIT, call).await.expect(&method);
            if !outcome.is_err_and(|status| status.code() == Code::Unimplemented) {
                facts.add(Kind::Grpc, &method, "implemented");
            }
        }
    }
}

/// The commands with JSON output, and the routes, for which there is no probe.
pub fn uncovered(facts: &Facts) -> Vec<String> {
    let is_leaf = |command: &&str| {
        !facts.about(Kind::Flags, command).any(|fact| fact.text.starts_with("subcommand "))
    };
    let is_run = |command: &&str| {
        let prefix = format!("{command} ");
        facts
            .of_kind(Kind::Commands)
            .any(|fact| fact.subject == *command || fact.subject.starts_with(&prefix))
    };
    let with_json = facts.of_kind(Kind::Flags).filter(|fact| fact.text.starts_with("--json "));
    let commands = with_json
        .map(|fact| fact.subject.as_str())
        .filter(is_leaf)
        .filter(|command| !is_run(command));

    let is_requested = |route: &&str| {
        let mut paths =
            facts.of_kind(Kind::Http).filter_map(|fact| fact.subject.split([' ', '?']).nth(1));
        paths.any(|path| {
            let mut segments = route.split('/').zip(path.split('/'));
            route.split('/').count() == path.split('/').count()
                && segments.all(|(pattern, segment)| pattern == segment || pattern.starts_with('{'))
        })
    };
    let routes = facts.about(Kind::Http, ROUTES).map(|fact| fact.text.as_str());
    commands.chain(routes.filter(|route| !is_requested(route))).map(str::to_owned).collect()
}
