//! The public items of release 1db0ae6, as generate.py wrote them. Never edit this file:
//! an error in it is an error in the programs of that release's users.

prelude!();

const _: () = {
    use ::esker::*;
    variants! { ClientError {
        NoEndpoints,
        PlacementUnreachable { endpoints: String, waited: std::time::Duration, reason: String },
        PlacementRefused { call: &'static str, kind: esker_rpc::proto::pdpb::ErrorType, message: String },
        PlacementAnswer [call: &'static str],
        ClusterMismatch { address: String, expected: u64, actual: u64 },
        NoRegion { key: String },
        NoStore [],
        Deadline { call: &'static str, key: String, waited: std::time::Duration, reason: String },
        OutcomeUnknown { call: &'static str, key: String, reason: String },
        Refused [call: &'static str, key: String, message: String],
        TooLarge [call: &'static str, size: u64],
        Closed,
    } }
    exact! { async Cluster::start[](options: ClusterOptions) -> Result<Cluster, Error> }
    exact! { fn Cluster::placement_address['s](this: &'s Cluster) -> &'s str }
    exact! { fn Cluster::placement['s](this: &'s Cluster) -> &'s PlacementClient }
    exact! { fn Cluster::nodes['s](this: &'s Cluster) -> &'s [Node] }
    exact! { async Cluster::client[](this: &Cluster) -> Result<KvClient, Error> }
    exact! { fn Cluster::take_node[](this: &mut Cluster, number: usize) -> Node }
    exact! { async Cluster::ready[](this: &Cluster) -> Result<(), Error> }
    exact! { async Cluster::stop[](this: Cluster) -> () }
    literal! { ClusterOptions { stores: u32, placements: u32, data_dir: Option<std::path::PathBuf>, port: u16, config: esker::node::NodeConfig } }
    variants! { Error {
        Listen { address: String, source: std::io::Error },
        Directory(esker_engine::DirError),
        Engine(esker_engine::EngineError),
        Store(esker_raftstore::StoreError),
        Client(ClientError),
        OtherCluster { path: std::path::PathBuf, found: u64, wanted: u64, placement: String },
        OtherMembers { path: std::path::PathBuf },
        File { what: &'static str, path: std::path::PathBuf, source: std::io::Error },
        Runtime(std::io::Error),
        NoRole,
        NoDataDir,
        Slow { seconds: u64, reason: String },
    } }
    generic! { async KvClient::get[](this: &KvClient, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> }
    generic! { async KvClient::put[](this: &KvClient, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), ClientError> }
    generic! { async KvClient::put_with_ttl[](this: &KvClient, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: u64) -> Result<(), ClientError> }
    generic! { async KvClient::delete[](this: &KvClient, key: impl Into<Bytes>) -> Result<(), ClientError> }
    generic! { async KvClient::get_ttl[](this: &KvClient, key: impl Into<Bytes>) -> Result<esker::client::kv::KeyTtl, ClientError> }
    generic! { async KvClient::compare_and_swap[](this: &KvClient, key: impl Into<Bytes>, expected: Option<Bytes>, value: impl Into<Bytes>) -> Result<esker::client::kv::Swap, ClientError> }
    exact! { async KvClient::batch_get[](this: &KvClient, keys: Vec<Bytes>) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    exact! { async KvClient::batch_put[](this: &KvClient, pairs: Vec<esker::client::kv::Pair>) -> Result<(), ClientError> }
    exact! { async KvClient::batch_delete[](this: &KvClient, keys: Vec<Bytes>) -> Result<(), ClientError> }
    generic! { async KvClient::scan[](this: &KvClient, start: impl Into<Bytes>, end: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    generic! { async KvClient::reverse_scan[](this: &KvClient, start: impl Into<Bytes>, end: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    generic! { async KvClient::delete_range[](this: &KvClient, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<(), ClientError> }
    generic! { fn KvClient::new[](placement: PlacementClient, local: impl IntoIterator<Item = std::sync::Arc<dyn esker_rpc::service::StoreService>>) -> KvClient }
    exact! { fn KvClient::with_deadline[](this: KvClient, deadline: std::time::Duration) -> KvClient }
    exact! { fn KvClient::placement['s](this: &'s KvClient) -> &'s PlacementClient }
    exact! { fn Node::builder[]() -> NodeBuilder }
    exact! { fn Node::address['s](this: &'s Node) -> &'s str }
    exact! { fn Node::placement['s](this: &'s Node) -> &'s PlacementClient }
    exact! { async Node::client[](this: &Node) -> Result<KvClient, Error> }
    exact! { async Node::stop[](this: Node) -> () }
    generic! { fn NodeBuilder::data_dir[](this: NodeBuilder, directory: impl Into<std::path::PathBuf>) -> NodeBuilder }
    generic! { fn NodeBuilder::listen[](this: NodeBuilder, address: impl Into<String>) -> NodeBuilder }
    generic! { fn NodeBuilder::join[A: Into<String>](this: NodeBuilder, members: impl IntoIterator<Item = A>) -> NodeBuilder }
    exact! { fn NodeBuilder::roles[](this: NodeBuilder, roles: esker::node::Roles) -> NodeBuilder }
    exact! { fn NodeBuilder::labels[](this: NodeBuilder, labels: Vec<(String, String)>) -> NodeBuilder }
    exact! { fn NodeBuilder::config[](this: NodeBuilder, config: esker::node::NodeConfig) -> NodeBuilder }
    exact! { async NodeBuilder::start[](this: NodeBuilder) -> Result<Node, Error> }
    exact! { async PlacementClient::get_members[](this: &PlacementClient) -> Result<esker_rpc::proto::pdpb::GetMembersResponse, ClientError> }
    exact! { async PlacementClient::is_bootstrapped[](this: &PlacementClient) -> Result<bool, ClientError> }
    exact! { async PlacementClient::alloc_id[](this: &PlacementClient, count: u32) -> Result<std::ops::Range<u64>, ClientError> }
    exact! { async PlacementClient::put_store[](this: &PlacementClient, store: esker_rpc::proto::metapb::Store) -> Result<(), ClientError> }
    exact! { async PlacementClient::get_stores[](this: &PlacementClient, exclude_tombstones: bool) -> Result<Vec<esker_rpc::proto::metapb::Store>, ClientError> }
    exact! { async PlacementClient::store_heartbeat[](this: &PlacementClient, stats: esker_rpc::proto::pdpb::StoreStats) -> Result<esker_rpc::proto::pdpb::StoreHeartbeatResponse, ClientError> }
    exact! { async PlacementClient::region_by_key[](this: &PlacementClient, key: Bytes) -> Result<Option<esker::client::RegionInfo>, ClientError> }
    exact! { async PlacementClient::previous_region[](this: &PlacementClient, key: Bytes) -> Result<Option<esker::client::RegionInfo>, ClientError> }
    exact! { async PlacementClient::gc_safe_point[](this: &PlacementClient) -> Result<u64, ClientError> }
    exact! { async PlacementClient::update_gc_safe_point[](this: &PlacementClient, safe_point: u64) -> Result<u64, ClientError> }
    exact! { async PlacementClient::load_keyspace[](this: &PlacementClient, name: &str) -> Result<Option<esker_rpc::proto::keyspacepb::KeyspaceMeta>, ClientError> }
    exact! { async PlacementClient::connect[](endpoints: Vec<String>) -> Result<PlacementClient, ClientError> }
    exact! { async PlacementClient::connect_within[](endpoints: Vec<String>, deadline: std::time::Duration) -> Result<PlacementClient, ClientError> }
    exact! { fn PlacementClient::cluster_id[](this: &PlacementClient) -> u64 }
    exact! { fn PlacementClient::leader_address[](this: &PlacementClient) -> String }
    implements! { ClientError: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
    implements! { Cluster, Node: Send + Sync + Unpin }
    implements! { ClusterOptions: Clone + Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Error: Debug + From<ClientError> + Send + Sync + Unpin + std::error::Error + std::fmt::Display }
    implements! { KvClient: Clone + Send + Sync + Unpin + esker::ycsb::Database }
    implements! { NodeBuilder: Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { PlacementClient: Clone + Send + Sync + Unpin }
};

const _: () = {
    use ::esker::cli::*;
    exact! { fn main[]() -> std::process::ExitCode }
};

const _: () = {
    use ::esker::node::*;
    fields! { NodeConfig { block_cache_mib: Option<u64>, write_buffer_mib: Option<u64>, election_timeout_ms: Option<u64>, heartbeat_interval_ms: Option<u64>, log_gc_threshold: Option<u64>, log_gc_max_lag: Option<u64>, log_gc_interval_ms: Option<u64>, schedule_interval_ms: Option<u64> } }
    literal! { NodeOptions { data_dir: std::path::PathBuf, listen: String, join: Vec<String>, roles: Option<Roles>, labels: Vec<(String, String)>, config: Option<std::path::PathBuf> } }
    literal! { Roles { placement: bool, store: bool } }
    exact! { fn run[](options: NodeOptions) -> Result<(), esker::Error> }
    implements! { NodeConfig: Clone + Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + for<'de> serde::Deserialize<'de> }
    implements! { NodeOptions: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Roles: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::playground::*;
    literal! { PlaygroundOptions { stores: u32, placements: u32, data_dir: Option<std::path::PathBuf>, port: u16 } }
    exact! { fn run[](options: PlaygroundOptions) -> Result<(), esker::Error> }
    implements! { PlaygroundOptions: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::ycsb::*;
    implement! { Database {
        fn read(self: &Self, key: Bytes) -> impl Future<Output = Result<Option<Bytes>, DatabaseError>> + Send { std::future::pending() }
        fn write(self: &Self, key: Bytes, value: Bytes) -> impl Future<Output = Result<(), DatabaseError>> + Send { std::future::pending() }
        fn write_batch(self: &Self, records: Vec<(Bytes, Bytes)>) -> impl Future<Output = Result<(), DatabaseError>> + Send { std::future::pending() }
        fn scan(self: &Self, start: Bytes, limit: u32) -> impl Future<Output = Result<Vec<(Bytes, Bytes)>, DatabaseError>> + Send { std::future::pending() }
    } }
    variants! { DatabaseError {
        NotFound { key: Bytes },
        Shape { key: Bytes, expected: usize, found: usize },
        ScanLimit { key: Bytes, limit: u64, found: usize },
        InsertsAhead,
        Request(Box<dyn std::error::Error + Send + Sync>),
    } }
    exhaustive! { Kind { Read, Update, Insert, InsertBatch, Scan, ReadModifyWrite } }
    const _: [Kind; 6] = Kind::ALL;
    exact! { fn Kind::name[](this: Kind) -> &'static str }
    exhaustive! { Length { Operations(u64), Time(std::time::Duration) } }
    literal! { Mix { read: u32, update: u32, insert: u32, scan: u32, read_modify_write: u32 } }
    fields! { Options { workload: Workload, records: u64, length: Length, threads: usize, shape: RecordShape, seed: u64, warmup: Option<std::time::Duration>, batch: usize } }
    exhaustive! { Phase { Load, Run } }
    exact! { fn Phase::name[](this: Phase) -> &'static str }
    fields! { PhaseReport { phase: Phase, workload: &'static str, records: u64, threads: usize, seconds: f64, operations: u64, errors: u64, throughput: f64, first_error: Option<String>, requests: Vec<RequestReport> } }
    exact! { fn Progress::ended[](this: &Progress) -> u64 }
    literal! { RecordShape { fields: usize, field_size: usize } }
    exact! { fn RecordShape::value_size[](this: &RecordShape) -> usize }
    generic! { fn RecordShape::fill[R: rand::Rng + ?Sized](this: &RecordShape, random: &mut R) -> Bytes }
    generic! { fn RecordShape::replace_field[R: rand::Rng + ?Sized](this: &RecordShape, value: &[u8], random: &mut R) -> Bytes }
    exact! { fn RecordShape::check[](this: &RecordShape, key: &Bytes, value: &[u8]) -> Result<(), DatabaseError> }
    literal! { RequestReport { kind: Kind, count: u64, errors: u64, throughput: f64, mean_us: f64, p50_us: u64, p95_us: u64, p99_us: u64, p999_us: u64, max_us: u64 } }
    variants! { Workload { A, B, C, D, E, F } }
    exact! { fn Workload::letter[](this: Workload) -> &'static str }
    exact! { fn Workload::mix[](this: Workload) -> Mix }
    generic! { async load[D: Database](database: &std::sync::Arc<D>, options: &Options, progress: &std::sync::Arc<Progress>) -> PhaseReport }
    generic! { async run[D: Database](database: &std::sync::Arc<D>, options: &Options, progress: &std::sync::Arc<Progress>) -> PhaseReport }
    implements! { DatabaseError: Debug + Send + Sync + Unpin + std::error::Error + std::fmt::Display }
    implements! { Kind, Phase: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + serde::Serialize }
    implements! { Length, Mix, RecordShape: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Options: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { PhaseReport, RequestReport: Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + serde::Serialize }
    implements! { Progress: Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Workload: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + clap::ValueEnum }
};

// Types that a program gets from the items above, and cannot name.
fields! { esker::client::kv::Swap { swapped: bool, previous: Option<Bytes> } }
fields! { esker_rpc::proto::pdpb::GetMembersResponse { header: Option<esker_rpc::proto::pdpb::ResponseHeader>, members: Vec<esker_rpc::proto::pdpb::Member>, leader: Option<esker_rpc::proto::pdpb::Member>, etcd_leader: Option<esker_rpc::proto::pdpb::Member>, tso_allocator_leaders: std::collections::HashMap<String, esker_rpc::proto::pdpb::Member> } }
fields! { esker_rpc::proto::metapb::Store { id: u64, address: String, state: i32, labels: Vec<esker_rpc::proto::metapb::StoreLabel>, version: String, peer_address: String, status_address: String, git_hash: String, start_timestamp: i64, deploy_path: String, last_heartbeat: i64, physically_destroyed: bool, node_state: i32 } }
fields! { esker_rpc::proto::pdpb::StoreStats { store_id: u64, capacity: u64, available: u64, region_count: u32, sending_snap_count: u32, receiving_snap_count: u32, start_time: u32, applying_snap_count: u32, is_busy: bool, used_size: u64, bytes_written: u64, keys_written: u64, bytes_read: u64, keys_read: u64, interval: Option<esker_rpc::proto::pdpb::TimeInterval>, slow_score: u64, damaged_regions_id: Vec<u64>, is_apply_busy: bool, is_grpc_paused: bool, total_memory: u64, used_memory: u64, is_stopping: bool } }
fields! { esker_rpc::proto::pdpb::StoreHeartbeatResponse { header: Option<esker_rpc::proto::pdpb::ResponseHeader>, state: i32 } }
fields! { esker_rpc::proto::keyspacepb::KeyspaceMeta { id: Option<u32>, name: String, state: i32, created_at: i64, state_changed_at: i64, config: std::collections::HashMap<String, String> } }
fields! { esker_rpc::proto::pdpb::ResponseHeader { cluster_id: u64, error: Option<esker_rpc::proto::pdpb::Error> } }
fields! { esker_rpc::proto::pdpb::Member { name: String, member_id: u64, peer_urls: Vec<String>, client_urls: Vec<String>, leader_priority: i32, deploy_path: String, binary_version: String, git_hash: String, dc_location: String } }
fields! { esker_rpc::proto::metapb::StoreLabel { key: String, value: String } }
fields! { esker_rpc::proto::pdpb::TimeInterval { start_timestamp: u64, end_timestamp: u64 } }
fields! { esker_rpc::proto::pdpb::Error { r#type: i32, message: String } }

// Re-exports, and types without public members.
same! { esker::node::Node, esker::Node }
same! { esker::node::NodeBuilder, esker::NodeBuilder }
