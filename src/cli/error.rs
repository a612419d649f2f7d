//! The errors of commands. Each is one line that names the cause and what to do next.

use std::io;
use std::path::PathBuf;

use esker_client::ClientError;
use esker_model::{RegionId, StoreId};

use super::key::Text;

/// The error of a command that was refused or failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    #[error("cannot start the runtime: {0}; the system may be out of threads or file handles")]
    Runtime(#[source] io::Error),
    #[error("cannot write to standard output: {0}")]
    Output(#[source] io::Error),
    #[error("cannot write manual pages to {}: {source}; name another directory", .directory.display())]
    Manpages { directory: PathBuf, source: io::Error },
    #[error(
        "too late for a hold: the cluster version is advancing to {0}, and no node can be rolled back"
    )]
    HoldTooLate(String),
    #[error("{variable} is not a log filter: {reason}; write something like info,esker=debug")]
    Log { variable: &'static str, reason: String },
    /// An error from a server, whose message already says what to do.
    #[error("{0}")]
    Server(Box<dyn std::error::Error + Send + Sync>),
    #[error(
        "cannot reach the placement driver: {0}; start a cluster with `esker playground`, \
         or name one with --placement HOST:PORT"
    )]
    Connect(ClientError),
    /// Placement is unreachable, and the caller named several members.
    #[error(
        "cannot reach the placement driver: {error}; it needs a majority of its members: of the \
         {members} named, start those that are down, or, if most are permanently lost, see `esker \
         placement recover --help`"
    )]
    ConnectToMembers { error: ClientError, members: usize },
    /// Placement is unreachable, but a node responds at the caller's only address.
    #[error(
        "cannot reach the placement driver: {error}; a node responds there, and `esker status \
         --placement {address}` says what its cluster lacks"
    )]
    ConnectToLeader { error: Box<ClientError>, address: String },
    #[error(
        "no node responds: {0}; start a cluster with `esker playground`, or name one with \
         --placement HOST:PORT"
    )]
    NoNode(String),
    #[error(
        "the server at {0} gives no status: upgrade it, or use `esker store list` and `esker \
         placement members`"
    )]
    NoStatus(String),
    #[error("the cluster is degraded")]
    Degraded,
    #[error("the cluster is unavailable")]
    Unavailable,
    #[error("cannot write {}: {source}; name another file with --output", .path.display())]
    Bundle { path: PathBuf, source: io::Error },
    /// An error of a client, which names the request and the key.
    #[error("{error}{advice}", error = .0, advice = advice(.0))]
    Client(ClientError),
    #[error("no region covers the key `{0}`: the cluster has not been bootstrapped; start a store")]
    NoRegionFor(Text),
    #[error("there is no store {0}: `esker store list` shows those that exist")]
    NoSuchStore(StoreId),
    #[error("store {0} stays in the cluster: its removal was cancelled with --cancel")]
    DrainCancelled(StoreId),
    #[error(
        "store {store} is not empty, and its replica of region {region} can go nowhere: start \
         another store, or see `esker rule check`, or cancel the drain with `esker store drain \
         {store} --cancel`"
    )]
    DrainBlocked { store: StoreId, region: RegionId },
    #[error(
        "rules that cannot be met: {0}; start the stores that are missing, or change the rules"
    )]
    RulesNotMet(usize),
    #[error(
        "regions that cannot meet their rules on these stores: {0}; start another store, or change the rules"
    )]
    RegionsStranded(u64),
    #[error("region {0} has no operator, and has had none under placement's current leader")]
    NoOperator(RegionId),
    #[error("there is no setting `{0}`: `esker config show` lists the settings")]
    NoSetting(String),
    #[error(
        "--from is given {from} times and --to {to} times: give both for each replica that moves"
    )]
    Unpaired { from: usize, to: usize },
    #[error("regions that could not be spread: {failed}; the first one: {first}")]
    NotScattered { failed: usize, first: ClientError },
    #[error(
        "the key {} does not split region {region}: a split key lies after the region's start {}{}",
        bound(.key), bound(.start), before(.end)
    )]
    KeyOutside { region: RegionId, key: Text, start: Text, end: Text },
    #[error(
        "the data of region {region} is corrupt on {stores}: that replica has stopped serving, \
         and placement replaces it; check the disk and the memory of that machine"
    )]
    CorruptReplicas { region: RegionId, stores: String },
    #[error(
        "the replicas of region {region} on {stores} differ, and no majority says which is right: \
         check the disks and the memory of these machines, and replace the store at fault"
    )]
    DifferentReplicas { region: RegionId, stores: String },
    #[error(
        "{stores} did not return a checksum of region {region} in time: check `esker store list`, \
         and check again"
    )]
    UnresponsiveReplicas { region: RegionId, stores: String },
    #[error("the range from `{from}` to `{to}` is empty: a range begins with its smaller key")]
    EmptyRange { from: Text, to: Text },
    #[error(
        "a record of {size} bytes is more than a store takes in one write ({limit} bytes): \
         choose a smaller --value-size or fewer --fields"
    )]
    LargeRecord { size: u64, limit: u64 },
    #[error(
        "the benchmark ended early, because {reason}: what it measured until then is above; the \
         first error: {first}"
    )]
    CutShort { reason: String, first: String },
    #[error("cannot reach {system}: {reason}; name its members with --placement HOST:PORT,...")]
    NoTarget { system: &'static str, reason: String },
    #[error("--target rocksdb needs a directory for its data: name one with --dir")]
    NoDirectory,
    #[error("--mode txn measures Esker by its own client: leave --target out")]
    ModeWithoutEsker,
    #[error("--dir is the directory of RocksDB alone: add --target rocksdb, or leave it out")]
    DirectoryWithoutRocksDb,
    #[error("cannot open RocksDB in {path}: {reason}", path = .path.display())]
    RocksDb { path: PathBuf, reason: String },
    #[cfg(not(feature = "tikv-target"))]
    #[error(
        "this program was built without TiKV's client: build one with `cargo build --features \
         tikv-target`"
    )]
    WithoutTikv,
    #[error(
        "{records} records of {size} bytes need {needed} on disk, and {place} has {free} free: \
         choose fewer --records or a smaller --value-size"
    )]
    DiskTooSmall { records: u64, size: u64, needed: String, place: String, free: String },
    #[error(
        "{error}; every surviving store must be reachable: start it, or, if it is permanently \
         lost, name it with --lost-stores"
    )]
    StoreUnreachable { error: ClientError },
    #[error(
        "regions that still have no majority: {regions}{}; run the command again", last(.reason)
    )]
    NotRecovered { regions: usize, reason: Option<ClientError> },
    /// Wrong usage that depends on several arguments.
    #[error("{0}")]
    Usage(String),
    #[error("cannot read a value from {origin}: {source}")]
    Input { origin: String, source: io::Error },
    #[error("the key `{key}` is not as expected, and nothing was written: {found}")]
    NotSwapped { key: Text, found: String },
    #[error("there is no key `{0}`")]
    NoSuchKey(Text),
    #[error("`{0}` is a raw key, which has no versions: `esker kv get` reads it")]
    RawKey(Text),
    #[error("{errors} of {operations} operations failed; the first one: {first}")]
    Benchmark { errors: u64, operations: u64, first: String },
}

/// The exit status for wrong usage.
pub const EXIT_USAGE: u8 = 2;
/// The exit status if the requested key does not exist.
const EXIT_NOT_FOUND: u8 = 3;
/// The exit statuses of `esker status`.
const EXIT_DEGRADED: u8 = 4;
const EXIT_UNAVAILABLE: u8 = 5;
/// The exit status of `esker kv cas` if the key has another value.
const EXIT_NOT_SWAPPED: u8 = 6;

impl CliError {
    /// The process's exit status.
    pub fn exit_status(&self) -> u8 {
        match self {
            CliError::NoSuchKey(_) => EXIT_NOT_FOUND,
            CliError::Degraded => EXIT_DEGRADED,
            CliError::Unavailable => EXIT_UNAVAILABLE,
            CliError::Usage(_) => EXIT_USAGE,
            CliError::NotSwapped { .. } => EXIT_NOT_SWAPPED,
            _ => 1,
        }
    }

    /// Whether the reader of standard output went away, as `head` does.
    pub fn is_broken_pipe(&self) -> bool {
        matches!(self, CliError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }
}

/// Gives a client error its own variant where the commands have a better message for it.
impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::NoStore { store } => CliError::NoSuchStore(store),
            ClientError::KeyOutside { region, key, start, end } => {
                CliError::KeyOutside { region, key: Text(key), start: Text(start), end: Text(end) }
            }
            error => CliError::Client(error),
        }
    }
}

/// The remedy to append, if the client's own message has none.
fn advice(error: &ClientError) -> String {
    match error {
        _ if esker_rpc::auth::Denied::is_in(&error.to_string()) => String::new(),
        ClientError::Deadline { .. } => "; check `esker status`".into(),
        ClientError::PlacementUnreachable { .. } | ClientError::PlacementRefused { .. } => {
            "; check `esker placement members` and try again".into()
        }
        ClientError::LockWaitTimeout { .. } => "; check `esker txn locks`".into(),
        ClientError::NoSuchRegion { .. } => ": `esker region list` shows those that exist".into(),
        ClientError::RegionRefused { region, .. } => {
            format!("; check `esker region show {region}` and try again")
        }
        ClientError::StoreUnreachable { .. } => "; check `esker store list`".into(),
        _ => String::new(),
    }
}

fn last(reason: &Option<ClientError>) -> String {
    reason.as_ref().map_or_else(String::new, |reason| format!(" (at last: {reason})"))
}

fn bound(bound: &Text) -> String {
    // Shown as in the tables, because some stored bounds are unreadable.
    format!("`{}`", bound.region_bound())
}

fn before(end: &Text) -> String {
    if end.0.is_empty() { String::new() } else { format!(" and before its end {}", bound(end)) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn shown(error: ClientError) -> String {
        CliError::from(error).to_string()
    }

    #[test]
    fn errors_name_a_missing_region_or_store() {
        let text = shown(ClientError::NoSuchRegion { region: RegionId(9) });
        assert!(text.starts_with("there is no region 9: "), "{text}");
        let text = shown(ClientError::NoStore { store: StoreId(9) });
        assert!(text.starts_with("there is no store 9: "), "{text}");
    }

    #[test]
    fn a_split_key_outside_the_region_is_refused_with_its_range() {
        let (key, start, end) = (Bytes::from("a"), Bytes::from("g"), Bytes::new());
        let text = shown(ClientError::KeyOutside { region: RegionId(2), key, start, end });
        assert!(text.contains("region 2") && text.ends_with("start `g`"), "{text}");
    }

    #[test]
    fn a_refusal_says_where_to_look() {
        let reason = "disk full".to_owned();
        let text = shown(ClientError::RegionRefused { region: RegionId(2), reason });
        assert_eq!(text, "region 2 refused: disk full; check `esker region show 2` and try again");
    }
}
