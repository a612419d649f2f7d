//! The public items of release 0.2.0, as generate.py wrote them. Never edit this file:
//! an error in it is an error in the programs of that release's users.

prelude!();
use esker::client::proto;
use esker::model;

const _: () = {
    use ::esker::*;
    exact! { async AdminClient::decommission_store[](this: &AdminClient, store: model::StoreId, how: proto::esker::Retirement, successor: Option<model::StoreId>) -> Result<Option<model::StoreId>, ClientError> }
    exact! { async AdminClient::store_state[](this: &AdminClient, store: model::StoreId) -> Result<proto::esker::StoreState, ClientError> }
    exact! { async AdminClient::members[](this: &AdminClient) -> Result<Vec<esker::client::admin::MemberInfo>, ClientError> }
    exact! { async AdminClient::add_member[](this: &AdminClient, name: &str, address: &str) -> Result<esker::client::admin::ChangedMember, ClientError> }
    exact! { async AdminClient::remove_member[](this: &AdminClient, name: &str) -> Result<esker::client::admin::ChangedMember, ClientError> }
    exact! { async AdminClient::replace_member[](this: &AdminClient, name: &str) -> Result<esker::client::admin::ReplacedMember, ClientError> }
    exact! { async AdminClient::transfer_placement_leader[](this: &AdminClient, name: &str) -> Result<(), ClientError> }
    exact! { async AdminClient::merge_region[](this: &AdminClient, region: model::RegionId, into: model::RegionId, max_wait: std::time::Duration) -> Result<esker::client::RegionInfo, ClientError> }
    exact! { async AdminClient::split_region[](this: &AdminClient, region: model::RegionId, at: &esker::client::admin::SplitAt) -> Result<Vec<model::Region>, ClientError> }
    exact! { async AdminClient::check_region[](this: &AdminClient, region: model::RegionId) -> Result<proto::esker::CheckRegionResponse, ClientError> }
    exact! { async AdminClient::transfer_leader[](this: &AdminClient, region: model::RegionId, to: model::StoreId, max_wait: std::time::Duration) -> Result<(), ClientError> }
    exact! { async AdminClient::change_replicas[](this: &AdminClient, region: model::RegionId, changes: &model::ReplicaChanges, max_wait: std::time::Duration) -> Result<esker::client::RegionInfo, ClientError> }
    exact! { async AdminClient::plan_moves[](this: &AdminClient, region: model::RegionId, moves: &[(model::StoreId, model::StoreId)]) -> Result<model::ReplicaChanges, ClientError> }
    exact! { async AdminClient::scatter_regions[](this: &AdminClient, regions: &[model::RegionId], reset: bool, max_wait: std::time::Duration) -> Result<esker::client::admin::Scattered, ClientError> }
    exact! { async AdminClient::set_store_labels[](this: &AdminClient, store: model::StoreId, labels: Vec<proto::metapb::StoreLabel>, reset: bool) -> Result<(), ClientError> }
    exact! { async AdminClient::set_rule[](this: &AdminClient, rule: proto::esker::PlacementRule, location: Vec<String>) -> Result<(), ClientError> }
    exact! { async AdminClient::remove_rule[](this: &AdminClient, name: &str) -> Result<(), ClientError> }
    exact! { async AdminClient::plan_unsafe_recovery[](this: &AdminClient, lost: &[model::StoreId]) -> Result<esker::client::admin::UnsafeRecoveryPlan, ClientError> }
    exact! { async AdminClient::remove_failed_stores[](this: &AdminClient, lost: &[model::StoreId]) -> Result<(), ClientError> }
    exact! { async AdminClient::recover_regions[](this: &AdminClient, lost: &[model::StoreId], before: &esker::client::admin::UnsafeRecoveryPlan) -> Result<esker::client::admin::Recovered, ClientError> }
    exact! { async AdminClient::recover_region[](this: &AdminClient, lost: &esker::client::admin::LostMajority, stores: &[model::StoreId]) -> Result<(), ClientError> }
    exact! { async AdminClient::remove_witnesses[](this: &AdminClient, regions: &[model::RegionId], stores: &[model::StoreId]) -> Result<(), ClientError> }
    exact! { async AdminClient::create_region[](this: &AdminClient, range: &model::KeyRange, stores: &[model::StoreId]) -> Result<model::RegionId, ClientError> }
    exact! { fn AdminClient::new[](placement: PlacementClient) -> AdminClient }
    exact! { fn AdminClient::placement['s](this: &'s AdminClient) -> &'s PlacementClient }
    exact! { async AdminClient::regions[](this: &AdminClient) -> Result<Vec<esker::client::RegionInfo>, ClientError> }
    exact! { async AdminClient::region[](this: &AdminClient, region: model::RegionId) -> Result<esker::client::RegionInfo, ClientError> }
    exact! { async AdminClient::address[](this: &AdminClient, store: model::StoreId) -> Result<String, ClientError> }
    exact! { async AdminClient::store[](this: &AdminClient, store: model::StoreId) -> Result<esker::client::admin::StoreAdmin, ClientError> }
    exact! { async AdminClient::replica[](this: &AdminClient, region: model::RegionId, store: model::StoreId, with_checksum: bool) -> Result<proto::esker::RegionDetailResponse, ClientError> }
    exact! { async AdminClient::retire_store[](this: &AdminClient, store: model::StoreId, how: proto::esker::Retirement, successor: Option<model::StoreId>) -> Result<Option<model::StoreId>, ClientError> }
    exact! { async AdminClient::set_store[](this: &AdminClient, store: model::StoreId, labels: Vec<proto::metapb::StoreLabel>, reset: bool) -> Result<(), ClientError> }
    exact! { async AdminClient::losses[](this: &AdminClient, lost: &[model::StoreId]) -> Result<esker::client::admin::UnsafeRecoveryPlan, ClientError> }
    exact! { async AdminClient::give_up_stores[](this: &AdminClient, lost: &[model::StoreId]) -> Result<(), ClientError> }
    exact! { async AdminClient::moves[](this: &AdminClient, region: model::RegionId, moves: &[(model::StoreId, model::StoreId)]) -> Result<model::ReplicaChanges, ClientError> }
    const _: &str = COMMIT;
    exhaustive! { ClientError {
        Address(esker::client::AddressError),
        NoEndpoints,
        PlacementUnreachable { endpoints: String, waited: std::time::Duration, reason: String },
        NoPlacement { endpoints: String },
        PlacementRefused { call: &'static str, kind: proto::pdpb::ErrorType, message: String },
        PlacementAnswer { call: &'static str, problem: String },
        ClusterMismatch { address: String, expected: u64, actual: u64 },
        NoRegion { key: String },
        NoStore { store: model::StoreId },
        Deadline { call: &'static str, key: String, waited: std::time::Duration, reason: String },
        OutcomeUnknown { call: &'static str, key: String, reason: String },
        Refused { call: &'static str, key: String, region: model::RegionId, store: model::StoreId, message: String },
        TooLarge { call: &'static str, region: model::RegionId, size: u64 },
        Conflict { key: String, other: model::Timestamp },
        Deadlock { key: String, other: model::Timestamp },
        LockWaitTimeout { key: String, other: model::Timestamp, waited: std::time::Duration },
        RolledBack { key: String, reason: String },
        AlreadyExists { key: String },
        TxnRefused { call: &'static str, key: String, reason: String },
        Closed,
        NoSuchRegion { region: model::RegionId },
        NoLeader { region: model::RegionId },
        NoReplica { region: model::RegionId, store: model::StoreId, replicas: Vec<model::StoreId> },
        NotTransferred { region: model::RegionId, store: model::StoreId, waited: std::time::Duration },
        ReplicaDown { region: model::RegionId, store: model::StoreId, silent: std::time::Duration },
        StoreLives { store: model::StoreId, silent: std::time::Duration },
        TopRegion { region: model::RegionId },
        KeyOutside { region: model::RegionId, key: Bytes, start: Bytes, end: Bytes },
        NoAnswer { store: model::StoreId, address: String, reason: String },
        RegionRefused { region: model::RegionId, reason: String },
        ChangeUnknown { change: &'static str, region: model::RegionId, reason: String },
        NotMerged { region: model::RegionId, into: model::RegionId, reason: String },
        NotChanged { region: model::RegionId, reason: String },
        Misplaced { region: model::RegionId, reason: String },
        Declined { what: String, reason: String },
        MemberNotChanged { change: &'static str, reason: String },
        NotRecovered { reason: String },
        MemberUnknown { name: String, change: &'static str, reason: String },
    } }
    exact! { fn ClientError::kind[](this: &ClientError) -> ErrorKind }
    exact! { fn ClientError::is_retryable[](this: &ClientError) -> bool }
    exact! { async Cluster::start[](options: ClusterOptions) -> Result<Cluster, Error> }
    generic! { async Cluster::start_with[](options: ClusterOptions, customize: impl Fn(usize, NodeBuilder) -> NodeBuilder) -> Result<Cluster, Error> }
    exact! { fn Cluster::placement_address['s](this: &'s Cluster) -> &'s str }
    exact! { fn Cluster::placement['s](this: &'s Cluster) -> &'s PlacementClient }
    exact! { fn Cluster::nodes['s](this: &'s Cluster) -> &'s [Node] }
    exact! { async Cluster::client[](this: &Cluster) -> Result<KvClient, Error> }
    exact! { async Cluster::local_client[](this: &Cluster) -> Result<KvClient, Error> }
    exact! { async Cluster::txn_client[](this: &Cluster) -> Result<TxnClient, Error> }
    exact! { async Cluster::local_txn_client[](this: &Cluster) -> Result<TxnClient, Error> }
    exact! { fn Cluster::take_node[](this: &mut Cluster, number: usize) -> Node }
    exact! { async Cluster::ready[](this: &Cluster) -> Result<(), Error> }
    exact! { async Cluster::stop[](this: Cluster) -> () }
    literal! { ClusterOptions { stores: u32, placements: u32, data_dir: Option<std::path::PathBuf>, port: u16, config: NodeConfig } }
    generic! { fn Credentials::node[](folder: impl AsRef<std::path::Path>) -> Credentials }
    generic! { fn Credentials::client[](folder: impl AsRef<std::path::Path>, name: &str) -> Credentials }
    generic! { fn Credentials::in_dir[](folder: impl AsRef<std::path::Path>, stem: &str) -> Credentials }
    generic! { fn Credentials::files[](ca: impl Into<std::path::PathBuf>, certificate: impl Into<std::path::PathBuf>, key: impl Into<std::path::PathBuf>) -> Credentials }
    generic! { fn Credentials::pem[](ca: impl Into<Vec<u8>>, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Credentials }
    exact! { fn Credentials::with_role_table[](this: Credentials, table: esker_rpc::auth::RoleTable) -> Credentials }
    generic! { fn Credentials::with_role_file[](this: Credentials, path: impl Into<std::path::PathBuf>) -> Credentials }
    generic! { fn Credentials::with_revocation_file[](this: Credentials, path: impl Into<std::path::PathBuf>) -> Credentials }
    generic! { fn Credentials::with_revocation_list[](this: Credentials, list: impl Into<Vec<u8>>) -> Credentials }
    exhaustive! { Error {
        Listen { address: String, source: std::io::Error },
        Directory(esker::error::DirError),
        Engine(esker::error::EngineError),
        Store(esker::error::StoreError),
        Client(ClientError),
        OtherCluster { path: std::path::PathBuf, found: u64, wanted: u64, placement: String },
        OtherMembers { path: std::path::PathBuf },
        OlderCopy { path: std::path::PathBuf, store: model::StoreId },
        AddressTaken { path: std::path::PathBuf, address: String, store: model::StoreId },
        MemberLost { path: std::path::PathBuf },
        ClusterLost { path: std::path::PathBuf, cluster: u64 },
        OlderMember { path: std::path::PathBuf, name: String, told_by: String },
        MemberGivenUp { path: std::path::PathBuf, name: String, told_by: String },
        OtherMember { path: std::path::PathBuf, found: String, wanted: String },
        Playground { path: std::path::PathBuf },
        PlaygroundPart { path: std::path::PathBuf },
        SingleNode { path: std::path::PathBuf },
        Record { path: std::path::PathBuf, reason: String },
        Internal { reason: String },
        Config(esker::error::ConfigError),
        Setting(esker::error::SettingError),
        Addresses(esker::error::AddressesError),
        Damaged { path: std::path::PathBuf, reason: String },
        File { what: &'static str, path: std::path::PathBuf, source: std::io::Error },
        Runtime(std::io::Error),
        FewDescriptors { limit: u64, needed: u64 },
        NoRole,
        NoDataDir,
        Stores { stores: u32 },
        Placements { placements: u32, stores: u32 },
        OtherSize { path: std::path::PathBuf, what: &'static str, option: &'static str, found: u32, wanted: u32 },
        Slow { seconds: u64, reason: String },
    } }
    exact! { fn Error::kind[](this: &Error) -> ErrorKind }
    exact! { fn Error::is_no_space[](this: &Error) -> bool }
    variants! { ErrorKind {
        InvalidInput,
        NotFound,
        AlreadyExists,
        Refused,
        Unavailable,
        Conflict,
        OutcomeUnknown,
        Closed,
        InUse,
        IdentityMismatch,
        Removed,
        DataLoss,
        Corruption,
        NewerFormat,
        Migration,
        IncompatibleVersion,
        NoSpace,
        Io,
        Internal,
    } }
    generic! { async KvClient::reverse_scan[](this: &KvClient, start: impl Into<Bytes>, end: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    exact! { async KvClient::ask_store[](this: &KvClient, store: model::StoreId, request: esker_rpc::procedures::Request) -> Result<esker_rpc::procedures::Reply, String> }
    exact! { async KvClient::send_to_store[](this: &KvClient, store: model::StoreId, request: esker_rpc::procedures::Request) -> Result<esker_rpc::procedures::Reply, String> }
    generic! { async KvClient::get[](this: &KvClient, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> }
    generic! { async KvClient::put[](this: &KvClient, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), ClientError> }
    generic! { async KvClient::put_with_ttl[](this: &KvClient, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: u64) -> Result<(), ClientError> }
    generic! { async KvClient::delete[](this: &KvClient, key: impl Into<Bytes>) -> Result<(), ClientError> }
    generic! { async KvClient::get_ttl[](this: &KvClient, key: impl Into<Bytes>) -> Result<esker::client::kv::KeyTtl, ClientError> }
    generic! { async KvClient::compare_and_swap[](this: &KvClient, key: impl Into<Bytes>, expected: Option<Bytes>, value: impl Into<Bytes>) -> Result<esker::client::kv::Swap, ClientError> }
    generic! { async KvClient::compare_and_swap_with_ttl[](this: &KvClient, key: impl Into<Bytes>, expected: Option<Bytes>, value: impl Into<Bytes>, ttl: u64) -> Result<esker::client::kv::Swap, ClientError> }
    exact! { async KvClient::batch_get[](this: &KvClient, keys: Vec<Bytes>) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    exact! { async KvClient::batch_put[](this: &KvClient, pairs: Vec<esker::client::kv::Pair>) -> Result<(), ClientError> }
    exact! { async KvClient::batch_delete[](this: &KvClient, keys: Vec<Bytes>) -> Result<(), ClientError> }
    generic! { async KvClient::scan[](this: &KvClient, start: impl Into<Bytes>, end: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    generic! { async KvClient::scan_reverse[](this: &KvClient, start: impl Into<Bytes>, end: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    generic! { async KvClient::delete_range[](this: &KvClient, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<(), ClientError> }
    exact! { async KvClient::split_region[](this: &KvClient, keys: Vec<Bytes>) -> Result<Vec<model::Region>, ClientError> }
    generic! { fn KvClient::new[](placement: PlacementClient, local: impl IntoIterator<Item = std::sync::Arc<dyn esker::client::StoreService>>) -> KvClient }
    exact! { fn KvClient::with_deadline[](this: KvClient, deadline: std::time::Duration) -> KvClient }
    exact! { fn KvClient::with_scan_page[](this: KvClient, pairs: u32) -> KvClient }
    exact! { fn KvClient::placement['s](this: &'s KvClient) -> &'s PlacementClient }
    exact! { async KvClient::watch[](this: &KvClient, range: model::KeyRange) -> Result<esker::watch::Watch, ClientError> }
    exact! { async KvClient::watch_with[](this: &KvClient, range: model::KeyRange, options: esker::watch::WatchOptions) -> Result<esker::watch::Watch, ClientError> }
    const _: u32 = MAX_STORES;
    exact! { fn Node::builder[]() -> NodeBuilder }
    exact! { fn Node::address['s](this: &'s Node) -> &'s str }
    exact! { fn Node::store_id[](this: &Node) -> Option<model::StoreId> }
    exact! { fn Node::store_failure['s](this: &'s Node) -> Option<&'s Error> }
    exact! { async Node::finished[](this: &Node) -> () }
    exact! { fn Node::placement['s](this: &'s Node) -> &'s PlacementClient }
    exact! { async Node::client[](this: &Node) -> Result<KvClient, Error> }
    exact! { async Node::txn_client[](this: &Node) -> Result<TxnClient, Error> }
    exact! { async Node::metrics[](this: &Node) -> String }
    exact! { async Node::stop[](this: Node) -> () }
    generic! { fn NodeBuilder::certs_dir[](this: NodeBuilder, folder: impl Into<std::path::PathBuf>) -> NodeBuilder }
    generic! { fn NodeBuilder::audit_log[](this: NodeBuilder, file: impl Into<std::path::PathBuf>) -> NodeBuilder }
    generic! { fn NodeBuilder::probe_listen[](this: NodeBuilder, address: impl Into<String>) -> NodeBuilder }
    generic! { fn NodeBuilder::data_dir[](this: NodeBuilder, directory: impl Into<std::path::PathBuf>) -> NodeBuilder }
    generic! { fn NodeBuilder::listen[](this: NodeBuilder, address: impl Into<String>) -> NodeBuilder }
    generic! { fn NodeBuilder::advertise[](this: NodeBuilder, address: impl Into<String>) -> NodeBuilder }
    generic! { fn NodeBuilder::join[A: Into<String>](this: NodeBuilder, members: impl IntoIterator<Item = A>) -> NodeBuilder }
    exact! { fn NodeBuilder::roles[](this: NodeBuilder, roles: Roles) -> NodeBuilder }
    exact! { fn NodeBuilder::labels[](this: NodeBuilder, labels: Vec<(String, String)>) -> NodeBuilder }
    exact! { fn NodeBuilder::tls[](this: NodeBuilder, tls: Tls) -> NodeBuilder }
    exact! { fn NodeBuilder::tls_mode[](this: NodeBuilder, mode: TlsMode) -> NodeBuilder }
    exact! { fn NodeBuilder::settings[](this: NodeBuilder, settings: NodeSettings) -> NodeBuilder }
    exact! { fn NodeBuilder::config[](this: NodeBuilder, config: NodeConfig) -> NodeBuilder }
    exact! { fn NodeBuilder::replace[](this: NodeBuilder, replace: bool) -> NodeBuilder }
    exact! { fn NodeBuilder::max_descriptors[](this: NodeBuilder, descriptors: u64) -> NodeBuilder }
    exact! { async NodeBuilder::start[](this: NodeBuilder) -> Result<Node, Error> }
    literal! { NodeConfig { memory_mib: Option<u64>, block_cache_mib: Option<u64>, write_buffer_mib: Option<u64>, workers: Option<u64>, apply_workers: Option<u64>, read_threads: Option<u64>, unread_answers_mib: Option<u64>, election_timeout_ms: Option<u64>, heartbeat_interval_ms: Option<u64>, idle_regions_rest: Option<u64>, log_gc_threshold: Option<u64>, log_gc_max_lag: Option<u64>, log_mib: Option<u64>, log_gc_interval_ms: Option<u64>, snapshot_rate_mib: Option<u64>, flush_after_ms: Option<u64>, reserve_space_mib: Option<u64>, region_mib: Option<u64>, region_max_mib: Option<u64>, check_round_ms: Option<u64>, hot_region_requests: Option<u64>, hot_region_percent: Option<u64>, schedule_interval_ms: Option<u64>, merge_below_mib: Option<u64> } }
    exact! { fn NodeConfig::read[](path: &std::path::Path) -> Result<NodeConfig, esker::error::ConfigError> }
    exact! { fn NodeConfig::check[](this: &NodeConfig) -> Result<(), esker::error::SettingError> }
    fields! { NodeSettings { config: NodeConfig, max_descriptors: Option<u64>, pessimistic_locks_in_memory: Option<bool>, certs_dir: Option<std::path::PathBuf>, tls_mode: Option<TlsMode>, role_table: Option<std::path::PathBuf>, audit_log: Option<std::path::PathBuf>, probe_listen: Option<String> } }
    exact! { fn NodeSettings::read[](path: &std::path::Path) -> Result<NodeSettings, esker::error::ConfigError> }
    exact! { fn NodeSettings::set[](this: &mut NodeSettings, name: &str, value: &str) -> Result<(), esker::error::Cause> }
    exact! { async PlacementClient::connect_as_of[](dialer: esker::client::Dialer, endpoints: Vec<String>, cluster: Option<u64>, deadline: std::time::Duration) -> Result<PlacementClient, ClientError> }
    generic! { fn PlacementClient::beside[](this: &PlacementClient, members: impl IntoIterator<Item = std::sync::Arc<dyn esker::client::LocalOracle>>) -> PlacementClient }
    exact! { async PlacementClient::retire_store[](this: &PlacementClient, store: model::StoreId, how: proto::esker::Retirement, successor: Option<model::StoreId>) -> Result<proto::esker::RetireStoreResponse, ClientError> }
    exact! { async PlacementClient::set_store[](this: &PlacementClient, store: model::StoreId, labels: Vec<proto::metapb::StoreLabel>, reset: bool) -> Result<proto::esker::SetStoreResponse, ClientError> }
    exact! { async PlacementClient::map_faults[](this: &PlacementClient) -> Result<proto::esker::MapFaultsResponse, ClientError> }
    exact! { async PlacementClient::scheduling[](this: &PlacementClient, change: Option<proto::esker::scheduling_request::Change>) -> Result<proto::esker::SchedulingResponse, ClientError> }
    exact! { async PlacementClient::record_bypass[](this: &PlacementClient, bypass: esker_rpc::proto::bulkpb::Bypass) -> Result<(), ClientError> }
    exact! { async PlacementClient::gc_status[](this: &PlacementClient) -> Result<esker::client::placement::GcStatus, ClientError> }
    exact! { async PlacementClient::gc_state[](this: &PlacementClient) -> Result<proto::pdpb::GcState, ClientError> }
    exact! { async PlacementClient::set_gc_barrier[](this: &PlacementClient, name: &str, at: model::Timestamp, time: std::time::Duration) -> Result<(), ClientError> }
    exact! { async PlacementClient::delete_gc_barrier[](this: &PlacementClient, name: &str) -> Result<(), ClientError> }
    exact! { async PlacementClient::decommission_store[](this: &PlacementClient, store: model::StoreId, how: proto::esker::Retirement, successor: Option<model::StoreId>) -> Result<proto::esker::RetireStoreResponse, ClientError> }
    exact! { async PlacementClient::set_store_labels[](this: &PlacementClient, store: model::StoreId, labels: Vec<proto::metapb::StoreLabel>, reset: bool) -> Result<proto::esker::SetStoreResponse, ClientError> }
    exact! { async PlacementClient::rules[](this: &PlacementClient, with_regions: bool) -> Result<proto::esker::RulesResponse, ClientError> }
    exact! { async PlacementClient::set_rule[](this: &PlacementClient, rule: proto::esker::PlacementRule, location: Vec<String>) -> Result<proto::esker::SetRuleResponse, ClientError> }
    exact! { async PlacementClient::remove_rule[](this: &PlacementClient, name: &str) -> Result<proto::esker::RemoveRuleResponse, ClientError> }
    exact! { async PlacementClient::cluster_version[](this: &PlacementClient) -> Result<esker::client::placement::ClusterVersionStatus, ClientError> }
    exact! { async PlacementClient::hold_cluster_version[](this: &PlacementClient, is_held: bool) -> Result<(), ClientError> }
    exact! { async PlacementClient::sync_cluster_version[](this: &PlacementClient, store: model::StoreId, sealed: model::ClusterVersion) -> Result<(model::ClusterVersion, model::ClusterVersion), ClientError> }
    exact! { async PlacementClient::get_members[](this: &PlacementClient) -> Result<proto::pdpb::GetMembersResponse, ClientError> }
    exact! { async PlacementClient::is_bootstrapped[](this: &PlacementClient) -> Result<bool, ClientError> }
    exact! { async PlacementClient::bootstrap[](this: &PlacementClient, store: proto::metapb::Store, region: &model::Region) -> Result<(), ClientError> }
    exact! { async PlacementClient::alloc_id[](this: &PlacementClient, count: u32) -> Result<std::ops::Range<u64>, ClientError> }
    exact! { async PlacementClient::tso[](this: &PlacementClient, count: u32) -> Result<model::Timestamp, ClientError> }
    exact! { async PlacementClient::min_ts[](this: &PlacementClient) -> Result<model::Timestamp, ClientError> }
    exact! { async PlacementClient::put_store[](this: &PlacementClient, store: proto::metapb::Store) -> Result<(), ClientError> }
    exact! { async PlacementClient::replace_store[](this: &PlacementClient, store: proto::metapb::Store) -> Result<(), ClientError> }
    exact! { async PlacementClient::get_store[](this: &PlacementClient, id: model::StoreId) -> Result<(proto::metapb::Store, proto::pdpb::StoreStats), ClientError> }
    exact! { async PlacementClient::get_stores[](this: &PlacementClient, exclude_tombstones: bool) -> Result<Vec<proto::metapb::Store>, ClientError> }
    exact! { async PlacementClient::store_states[](this: &PlacementClient) -> Result<Vec<proto::esker::StoreState>, ClientError> }
    exact! { async PlacementClient::remove_stores[](this: &PlacementClient, stores: &[model::StoreId]) -> Result<(), ClientError> }
    exact! { async PlacementClient::merge_region[](this: &PlacementClient, region: model::RegionId, into: model::RegionId) -> Result<proto::esker::MergeRegionResponse, ClientError> }
    exact! { async PlacementClient::merge_progress[](this: &PlacementClient, region: model::RegionId) -> Result<proto::esker::MergeProgressResponse, ClientError> }
    exact! { async PlacementClient::change_replicas[](this: &PlacementClient, region: model::RegionId, changes: &model::ReplicaChanges, ticket: u64, wanted: Option<proto::esker::ReplicaCounts>) -> Result<proto::esker::ChangeReplicasResponse, ClientError> }
    exact! { async PlacementClient::plan_scatter[](this: &PlacementClient, regions: &[model::RegionId], reset: bool) -> Result<proto::esker::PlanScatterResponse, ClientError> }
    exact! { async PlacementClient::operators[](this: &PlacementClient, region: Option<model::RegionId>, ticket: u64) -> Result<proto::esker::OperatorsResponse, ClientError> }
    exact! { async PlacementClient::cancel_operator[](this: &PlacementClient, region: model::RegionId) -> Result<proto::esker::CancelOperatorResponse, ClientError> }
    exact! { async PlacementClient::configure_scheduling[](this: &PlacementClient, change: Option<proto::esker::scheduling_request::Change>) -> Result<proto::esker::SchedulingResponse, ClientError> }
    exact! { async PlacementClient::store_heartbeat[](this: &PlacementClient, stats: proto::pdpb::StoreStats) -> Result<proto::pdpb::StoreHeartbeatResponse, ClientError> }
    exact! { async PlacementClient::region_by_key[](this: &PlacementClient, key: Bytes) -> Result<Option<esker::client::RegionInfo>, ClientError> }
    exact! { async PlacementClient::previous_region[](this: &PlacementClient, key: Bytes) -> Result<Option<esker::client::RegionInfo>, ClientError> }
    exact! { async PlacementClient::region_by_id[](this: &PlacementClient, id: model::RegionId) -> Result<Option<esker::client::RegionInfo>, ClientError> }
    exact! { async PlacementClient::scan_regions[](this: &PlacementClient, range: &model::KeyRange, limit: u32) -> Result<Vec<esker::client::RegionInfo>, ClientError> }
    exact! { async PlacementClient::ask_batch_split[](this: &PlacementClient, region: &model::Region, count: u32, reason: proto::pdpb::SplitReason) -> Result<Vec<model::NewRegion>, ClientError> }
    exact! { async PlacementClient::report_batch_split[](this: &PlacementClient, regions: &[model::Region]) -> Result<(), ClientError> }
    exact! { async PlacementClient::scatter_regions[](this: &PlacementClient, regions: Vec<model::RegionId>) -> Result<Vec<model::RegionId>, ClientError> }
    exact! { async PlacementClient::get_operator[](this: &PlacementClient, region: model::RegionId) -> Result<proto::pdpb::GetOperatorResponse, ClientError> }
    exact! { async PlacementClient::check_region_map[](this: &PlacementClient) -> Result<proto::esker::MapFaultsResponse, ClientError> }
    exact! { async PlacementClient::gc_safe_point[](this: &PlacementClient) -> Result<u64, ClientError> }
    exact! { async PlacementClient::update_gc_safe_point[](this: &PlacementClient, safe_point: u64) -> Result<u64, ClientError> }
    exact! { async PlacementClient::load_keyspace[](this: &PlacementClient, name: &str) -> Result<Option<proto::keyspacepb::KeyspaceMeta>, ClientError> }
    exact! { async PlacementClient::get_all_keyspaces[](this: &PlacementClient) -> Result<Vec<proto::keyspacepb::KeyspaceMeta>, ClientError> }
    generic! { fn PlacementClient::region_heartbeats[](this: &PlacementClient, outgoing: tokio::sync::mpsc::Receiver<model::RegionReport>, opened: impl Fn() + Send + Sync + 'static) -> tokio::sync::mpsc::Receiver<model::SchedulingCommand> }
    exact! { async PlacementClient::locate_store[](this: &PlacementClient, id: model::StoreId) -> Result<proto::metapb::Store, ClientError> }
    generic! { fn PlacementClient::prefetch_stores[](this: &PlacementClient, ids: impl IntoIterator<Item = model::StoreId>) -> () }
    exact! { async PlacementClient::connect[](endpoints: Vec<String>) -> Result<PlacementClient, ClientError> }
    exact! { async PlacementClient::connect_with[](endpoints: Vec<String>, tls: Tls) -> Result<PlacementClient, ClientError> }
    exact! { async PlacementClient::connect_within[](endpoints: Vec<String>, deadline: std::time::Duration) -> Result<PlacementClient, ClientError> }
    exact! { async PlacementClient::connect_with_dialer[](dialer: esker::client::Dialer, endpoints: Vec<String>, cluster: Option<u64>, deadline: std::time::Duration) -> Result<PlacementClient, ClientError> }
    generic! { fn PlacementClient::with_local_oracles[](this: &PlacementClient, members: impl IntoIterator<Item = std::sync::Arc<dyn esker::client::LocalOracle>>) -> PlacementClient }
    exact! { fn PlacementClient::dialer['s](this: &'s PlacementClient) -> &'s esker::client::Dialer }
    exact! { fn PlacementClient::cluster_id[](this: &PlacementClient) -> u64 }
    exact! { fn PlacementClient::leader_address[](this: &PlacementClient) -> String }
    exact! { async PlacementClient::find_leader[](this: &PlacementClient) -> Result<String, ClientError> }
    literal! { Roles { placement: bool, store: bool } }
    exact! { fn Snapshot::timestamp[](this: &Snapshot) -> model::Timestamp }
    exact! { fn Snapshot::stale[](this: Snapshot) -> Snapshot }
    exact! { fn Snapshot::on_followers[](this: Snapshot) -> Snapshot }
    exact! { fn Snapshot::keys_only[](this: Snapshot) -> Snapshot }
    exact! { fn Snapshot::read_committed[](this: Snapshot) -> Snapshot }
    generic! { async Snapshot::get[](this: &Snapshot, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> }
    generic! { async Snapshot::batch_get[](this: &Snapshot, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    generic! { async Snapshot::scan[](this: &Snapshot, from: impl Into<Bytes>, to: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    generic! { async Snapshot::scan_reverse[](this: &Snapshot, from: impl Into<Bytes>, to: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    exact! { fn Tls::load[](credentials: Credentials) -> Result<Tls, TlsError> }
    exact! { fn Tls::replace[](this: &Tls, credentials: Credentials) -> Result<(), TlsError> }
    exact! { fn Tls::check_node[](this: &Tls, address: &str) -> Result<(), TlsError> }
    exact! { fn Tls::certificate[](this: &Tls) -> esker::client::Certificate }
    exact! { fn Tls::valid_until[](this: &Tls) -> std::time::SystemTime }
    exact! { fn Tls::is_reload_failing[](this: &Tls) -> bool }
    variants! { TlsMode { Accept, Prefer, Require } }
    exact! { fn TlsMode::allows_plain[](this: TlsMode) -> bool }
    exact! { fn Transaction::start_ts[](this: &Transaction) -> model::Timestamp }
    generic! { async Transaction::get[](this: &Transaction, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> }
    generic! { async Transaction::get_for_update[](this: &mut Transaction, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> }
    generic! { async Transaction::batch_get[](this: &Transaction, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    generic! { async Transaction::scan[](this: &Transaction, from: impl Into<Bytes>, to: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    generic! { async Transaction::scan_reverse[](this: &Transaction, from: impl Into<Bytes>, to: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::kv::Pair>, ClientError> }
    generic! { async Transaction::put[](this: &mut Transaction, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), ClientError> }
    generic! { async Transaction::delete[](this: &mut Transaction, key: impl Into<Bytes>) -> Result<(), ClientError> }
    generic! { async Transaction::insert[](this: &mut Transaction, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), ClientError> }
    generic! { async Transaction::lock[](this: &mut Transaction, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<(), ClientError> }
    exact! { async Transaction::commit[](this: Transaction) -> Result<model::Timestamp, ClientError> }
    exact! { async Transaction::rollback[](this: Transaction) -> Result<(), ClientError> }
    exact! { async TxnClient::one_phase_count[](this: &TxnClient, writes: &std::collections::BTreeMap<Bytes, Option<Bytes>>) -> Result<usize, ClientError> }
    exact! { async TxnClient::gc[](this: &TxnClient, safe_point: model::Timestamp) -> Result<esker::client::txn::Collected, ClientError> }
    exact! { async TxnClient::resolve_for_gc[](this: &TxnClient, up_to: model::Timestamp, evict_before: model::Timestamp) -> Result<Option<model::Timestamp>, ClientError> }
    exact! { async TxnClient::resolve_locks[](this: &TxnClient, up_to: model::Timestamp) -> Result<esker::client::txn::Resolved, ClientError> }
    generic! { async TxnClient::resolve_abandoned[](this: &TxnClient, from: impl Into<Bytes>, to: impl Into<Bytes>) -> Result<esker::client::txn::Resolved, ClientError> }
    generic! { async TxnClient::locks[](this: &TxnClient, from: impl Into<Bytes>, to: impl Into<Bytes>, limit: u32) -> Result<Vec<esker::client::txn::Lock>, ClientError> }
    generic! { async TxnClient::history[](this: &TxnClient, key: impl Into<Bytes>) -> Result<esker::client::txn::History, ClientError> }
    exact! { async TxnClient::evict[](this: &TxnClient, lock: proto::kvrpcpb::LockInfo) -> Result<(), ClientError> }
    exact! { async TxnClient::check_txn_status[](this: &TxnClient, request: proto::kvrpcpb::CheckTxnStatusRequest) -> Result<proto::kvrpcpb::CheckTxnStatusResponse, ClientError> }
    generic! { async TxnClient::resolve_outcome[](this: &TxnClient, start_ts: model::Timestamp, key: impl Into<Bytes>) -> Result<Option<model::Timestamp>, ClientError> }
    exact! { async TxnClient::watch[](this: &TxnClient, range: model::KeyRange) -> Result<esker::watch::Watch, ClientError> }
    exact! { async TxnClient::watch_with[](this: &TxnClient, range: model::KeyRange, options: esker::watch::WatchOptions) -> Result<esker::watch::Watch, ClientError> }
    exact! { fn TxnClient::new[](kv: KvClient) -> TxnClient }
    exact! { fn TxnClient::kv['s](this: &'s TxnClient) -> &'s KvClient }
    exact! { async TxnClient::timestamp[](this: &TxnClient) -> Result<model::Timestamp, ClientError> }
    exact! { async TxnClient::begin_optimistic[](this: &TxnClient) -> Result<Transaction, ClientError> }
    exact! { async TxnClient::begin_pessimistic[](this: &TxnClient) -> Result<Transaction, ClientError> }
    exact! { async TxnClient::begin[](this: &TxnClient, options: TxnOptions) -> Result<Transaction, ClientError> }
    exact! { fn TxnClient::snapshot[](this: &TxnClient, at: model::Timestamp) -> Snapshot }
    generic! { async TxnClient::put[](this: &TxnClient, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<model::Timestamp, ClientError> }
    generic! { async TxnClient::delete[](this: &TxnClient, key: impl Into<Bytes>) -> Result<model::Timestamp, ClientError> }
    exact! { async TxnClient::flush[](this: &TxnClient) -> () }
    literal! { TxnOptions { pessimistic: bool, async_commit: bool, one_phase: bool, causal: bool, lock_ttl: std::time::Duration, lock_wait: std::time::Duration } }
    const _: &str = VERSION;
    implements! { AdminClient, PlacementClient, Snapshot: Clone + Send + Sync + Unpin }
    implements! { ClientError: Clone + Debug + From<esker::client::AddressError> + From<esker::error::Cause> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
    implements! { Cluster, Node: Send + Sync + Unpin }
    implements! { ClusterOptions: Clone + Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Credentials: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Error: Debug + From<ClientError> + From<esker::error::AddressesError> + From<esker::error::Cause> + From<esker::error::ConfigError> + From<esker::error::DirError> + From<esker::error::EngineError> + From<esker::error::SettingError> + From<esker::error::StoreError> + Send + Sync + Unpin + std::error::Error + std::fmt::Display }
    implements! { ErrorKind: Clone + Copy + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::fmt::Display }
    implements! { KvClient, TxnClient: Clone + Send + Sync + Unpin + esker::ycsb::Database }
    implements! { NodeBuilder: Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { NodeConfig: Clone + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + for<'de> serde::Deserialize<'de> }
    implements! { NodeSettings: Clone + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Roles: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Tls: Clone + Debug + Send + Sync + Unpin }
    implements! { TlsError: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
    implements! { TlsMode: Clone + Copy + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::fmt::Display + std::str::FromStr }
    implements! { Transaction: Debug + Send + Sync + Unpin }
    implements! { TxnOptions: Clone + Copy + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::backup::*;
    exact! { fn Backup::id['s](this: &'s Backup) -> &'s str }
    exact! { fn Backup::state[](this: &Backup) -> State }
    exact! { fn Backup::problem[](this: &Backup) -> Option<Error> }
    exact! { fn Backup::timestamp[](this: &Backup) -> Option<model::Timestamp> }
    exact! { fn Backup::parent['s](this: &'s Backup) -> Option<&'s str> }
    exact! { fn Backup::cluster_id[](this: &Backup) -> Option<u64> }
    exact! { fn Backup::scope['s](this: &'s Backup) -> Option<&'s Scope> }
    exact! { fn Backup::is_raw_consistent[](this: &Backup) -> bool }
    exact! { fn Backup::totals[](this: &Backup) -> Option<Totals> }
    fields! { CreateOptions { selection: Selection, incremental: bool, consistent: bool, hold: Option<std::time::Duration>, resume_within: std::time::Duration, restart: bool, rate: RateLimit, progress: Progress } }
    fields! { Created { id: String, timestamp: model::Timestamp, parent: Option<String>, scope: Scope, totals: Totals, is_resumed: bool, hold: Option<std::time::Duration>, notes: Vec<String> } }
    const _: u64 = DEFAULT_BYTES_PER_SECOND;
    const _: std::time::Duration = DEFAULT_HOLD;
    const _: std::time::Duration = DEFAULT_RESUME_WITHIN;
    fields! { Destroyed { began: model::Timestamp, ended: model::Timestamp, newest_lost: model::Timestamp } }
    exact! { fn Destroyed::range['s](this: &'s Destroyed) -> &'s model::KeyRange }
    fields! { Details { backup: Backup, release: String, chain: Vec<String>, earliest: model::Timestamp, keyspaces: Vec<(u32, String)>, destroyed: Vec<Destroyed> } }
    variants! { Error { Client(esker::ClientError), Bulk(esker::client::bulk::BulkError), Other(esker::error::Cause) } }
    exact! { fn Error::kind[](this: &Error) -> ErrorKind }
    generic! { fn Error::new[](kind: ErrorKind, message: impl Into<String>) -> Error }
    generic! { fn Error::io[](action: impl std::fmt::Display, error: &std::io::Error) -> Error }
    generic! { fn Error::invalid[](message: impl Into<String>) -> Error }
    const _: u64 = FORMAT;
    variants! { KeyKind { Txn, Raw } }
    exact! { fn Location::new[](store: std::sync::Arc<dyn object_store::ObjectStore>, name: &str) -> Location }
    exact! { fn Location::open[](url: &str, s3: &S3Options) -> Result<Location> }
    exact! { fn Location::create[](url: &str, s3: &S3Options) -> Result<Location> }
    exact! { fn Progress::new[]() -> Progress }
    exact! { fn Progress::status[](this: &Progress) -> Status }
    fields! { PruneOptions { keep: Option<usize>, keep_for: Option<std::time::Duration>, ids: Vec<String>, incomplete: bool, dry_run: bool } }
    fields! { Pruned { removed: Vec<Backup>, kept: Vec<String>, needed: Vec<String> } }
    exact! { fn RateLimit::new[](bytes_per_second: u64) -> RateLimit }
    exact! { fn RateLimit::unlimited[]() -> RateLimit }
    fields! { RestoreOptions { id: Option<String>, at: Option<model::Timestamp>, selection: Selection, skip_settings: bool, allow_gaps: bool, rate: RateLimit, progress: Progress } }
    fields! { Restored { id: String, timestamp: model::Timestamp, scope: Scope, totals: Totals, is_resumed: bool, notes: Vec<String> } }
    fn same<T, E>(it: Result<T, E>) -> std::result::Result<T, E> { it }
    fields! { S3Keys { id: String, secret: String, token: Option<String> } }
    generic! { fn S3Keys::new[](id: impl Into<String>, secret: impl Into<String>) -> S3Keys }
    fields! { S3Options { endpoint: Option<String>, region: Option<String>, keys: Option<S3Keys>, instance_credentials: bool, ca_file: Option<std::path::PathBuf> } }
    exact! { fn S3Options::from_env[]() -> S3Options }
    exact! { fn Scope::keyspace['s](this: &'s Scope) -> Option<&'s str> }
    exact! { fn Scope::range['s](this: &'s Scope, kind: KeyKind) -> Option<&'s model::KeyRange> }
    exact! { fn Scope::is_everything[](this: &Scope) -> bool }
    fields! { Selection { keyspace: Option<String>, range: model::KeyRange, kind: Option<KeyKind> } }
    generic! { fn Selection::keyspace[](name: impl Into<String>) -> Selection }
    exact! { fn Selection::range[](range: model::KeyRange) -> Selection }
    variants! { State { Complete, Incomplete, Broken, Unreadable } }
    fields! { Status { step: &'static str, records: u64, bytes: u64, done: u64, total: Option<u64>, elapsed: std::time::Duration } }
    exact! { fn Status::fraction[](this: &Status) -> Option<f64> }
    exact! { fn Status::bytes_per_second[](this: &Status) -> u64 }
    exact! { fn Status::time_left[](this: &Status) -> Option<std::time::Duration> }
    fields! { Totals { txn_records: u64, raw_records: u64, bytes: u64, files: u64, stored_bytes: u64 } }
    fields! { Verified { backups: Vec<String>, incomplete: Vec<String>, totals: Totals } }
    exact! { async abort_restore[](client: &esker::TxnClient, location: &Location, options: &RestoreOptions) -> Result<Totals> }
    exact! { async create[](client: &esker::TxnClient, location: &Location, options: &CreateOptions) -> Result<Created> }
    exact! { async list[](location: &Location) -> Result<Vec<Backup>> }
    exact! { async prune[](location: &Location, options: &PruneOptions) -> Result<Pruned> }
    exact! { async restore[](client: &esker::TxnClient, location: &Location, options: &RestoreOptions) -> Result<Restored> }
    exact! { async show[](location: &Location, id: Option<&str>) -> Result<Details> }
    exact! { fn time_of[](at: model::Timestamp) -> String }
    exact! { fn timestamp_of[](time: &str) -> Option<model::Timestamp> }
    exact! { async unmark_restore[](client: &esker::TxnClient, mark: &str) -> Result<()> }
    exact! { async verify[](location: &Location, id: Option<&str>, progress: &Progress) -> Result<Verified> }
    implements! { Backup, Created, Details, Pruned, Restored, S3Keys, Verified: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { CreateOptions, Progress, RateLimit, RestoreOptions: Clone + Debug + Default + Send + Sync + Unpin }
    implements! { Destroyed: Clone + Debug + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + for<'de> serde::Deserialize<'de> + serde::Serialize }
    implements! { Error: Debug + From<esker::ClientError> + From<esker::client::bulk::BulkError> + From<esker::error::Cause> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
    implements! { KeyKind: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + for<'de> serde::Deserialize<'de> + serde::Serialize + std::fmt::Display }
    implements! { Location: Clone + Debug + Send + Sync + Unpin + std::fmt::Display }
    implements! { PruneOptions, S3Options: Clone + Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Scope: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + for<'de> serde::Deserialize<'de> + serde::Serialize + std::fmt::Display }
    implements! { Selection, Status: Clone + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { State: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::fmt::Display }
    implements! { Totals: Clone + Copy + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + for<'de> serde::Deserialize<'de> + serde::Serialize + std::iter::Sum + std::ops::Add }
};

const _: () = {
    use ::esker::backup::text::*;
    variants! { Charset { Unicode, Windows1252 } }
    variants! { Column { Name(String), Position(std::num::NonZeroUsize) } }
    variants! { Encoding { Text, Escaped, Hex, Base64 } }
    fields! { ExportOptions { txn: bool, keyspace: Option<String>, from: esker::Bytes, to: esker::Bytes, at: Option<model::Timestamp>, format: Format, delimiter: Option<u8>, key_encoding: Encoding, value_encoding: Encoding, rate_limit: esker::backup::RateLimit, progress: esker::backup::Progress } }
    fields! { Exported { pairs: u64, bytes: u64, other_families: u64, etcd_records: u64, at: Option<model::Timestamp> } }
    variants! { Format { JsonLines, Csv } }
    exact! { fn Format::of_path[](path: &std::path::Path) -> Option<Format> }
    fields! { ImportOptions { txn: bool, keyspace: Option<String>, read: ReadOptions, temp_dir: Option<std::path::PathBuf>, rate_limit: esker::backup::RateLimit, progress: esker::backup::Progress } }
    fields! { Imported { pairs: u64, bytes: u64, duplicates: u64, expired: u64, source_ts: Option<model::Timestamp>, notes: Vec<String> } }
    generic! { fn Input::file[](path: impl Into<std::path::PathBuf>) -> Input }
    generic! { fn Input::reader[](name: impl Into<String>, reader: impl std::io::Read + Send + 'static) -> Input }
    fields! { ReadOptions { format: Option<Format>, charset: Charset, delimiter: Option<u8>, header: Option<bool>, key_column: Option<Column>, value_column: Option<Column>, ttl_column: Option<Column>, key_encoding: Encoding, value_encoding: Encoding } }
    fields! { TikvOptions { txn: bool, source_keyspace: Option<String>, keyspace: Option<String>, from: esker::Bytes, to: esker::Bytes, at: Option<model::Timestamp>, ignore_ttl: bool, rate_limit: esker::backup::RateLimit, progress: esker::backup::Progress } }
    exact! { async check[](inputs: Vec<Input>, options: &ImportOptions) -> esker::backup::Result<Imported> }
    generic! { async export[](client: &esker::KvClient, output: impl std::io::Write + Send + 'static, options: &ExportOptions) -> esker::backup::Result<Exported> }
    exact! { async import[](client: &esker::KvClient, inputs: Vec<Input>, options: &ImportOptions) -> esker::backup::Result<Imported> }
    exact! { async import_from_tikv[](client: &esker::KvClient, source: esker::PlacementClient, options: &TikvOptions) -> esker::backup::Result<Imported> }
    implements! { Charset, Encoding, Format: Clone + Copy + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Column: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { ExportOptions, ImportOptions, TikvOptions: Clone + Debug + Default + Send + Sync + Unpin }
    implements! { Exported, Imported: Clone + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + serde::Serialize }
    implements! { Input: Debug + Send + Unpin }
    implements! { ReadOptions: Clone + Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::cli::*;
    exact! { fn main[]() -> std::process::ExitCode }
};

const _: () = {
    use ::esker::client::*;
    literal! { AddressError { address: String, reason: String } }
    fields! { Certificate { subject: String, issuer: String, dns_names: Vec<String>, ip_addresses: Vec<std::net::IpAddr>, serial: String, not_before: std::time::SystemTime, not_after: std::time::SystemTime, is_ca: bool, version: u32 } }
    exact! { fn Certificate::hosts[](this: &Certificate) -> Vec<String> }
    exact! { fn Certificate::parse[](der: &[u8]) -> Result<Certificate, TlsError> }
    exact! { fn Certificate::parse_pem[](pem: &[u8]) -> Result<Vec<Certificate>, TlsError> }
    generic! { fn Dialer::new[](dial: impl esker_rpc::channel::Dial) -> Dialer }
    exact! { fn Dialer::with_tls[](tls: Tls) -> Dialer }
    exact! { fn Dialer::scheme[](this: &Dialer) -> &'static str }
    exact! { fn Dialer::endpoint[](this: &Dialer, address: &str) -> Result<tonic::transport::Endpoint, AddressError> }
    exact! { async Dialer::connect[](this: &Dialer, address: &str) -> Result<tonic::transport::channel::Channel, String> }
    generic! { async Dialer::connect_as[](this: &Dialer, address: &str, adjusted: impl FnOnce(tonic::transport::Endpoint) -> tonic::transport::Endpoint) -> Result<tonic::transport::channel::Channel, String> }
    exact! { fn Dialer::connect_lazy[](this: &Dialer, address: &str) -> Result<tonic::transport::channel::Channel, AddressError> }
    implement! { LocalOracle {
        fn timestamps(self: &Self, cluster: u64, count: u32) -> Option<model::Timestamp> { loop {} }
    } }
    const _: Option<&dyn LocalOracle> = None;
    literal! { RegionInfo { region: model::Region, leader: Option<model::Peer>, down: Vec<model::DownPeer>, pending: Vec<model::PeerId> } }
    implement! { StoreService {
        fn store_id(self: &Self) -> model::StoreId { loop {} }
        fn handle(self: &Self, request: esker_rpc::procedures::Request, caller: esker_rpc::service::Caller) -> esker_rpc::service::ResponseFuture { loop {} }
    } }
    implement! { StoreService {
        fn store_id(self: &Self) -> model::StoreId { loop {} }
        fn cluster_id(self: &Self) -> u64 { loop {} }
        fn remembers_writes(self: &Self) -> bool { loop {} }
        fn handle(self: &Self, request: esker_rpc::procedures::Request, caller: esker_rpc::service::Caller) -> esker_rpc::service::ResponseFuture { loop {} }
        fn feed(self: &Self, _request: esker_rpc::proto::feedpb::FeedRequest, _caller: esker_rpc::service::Caller) -> esker_rpc::feed::FeedFuture { loop {} }
        fn handle_restricted(self: &Self, _: esker_rpc::procedures::Request, _: esker_rpc::service::Caller, access: &esker_rpc::auth::Access) -> esker_rpc::service::ResponseFuture { loop {} }
    } }
    const _: Option<&dyn StoreService> = None;
    implements! { AddressError: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
    implements! { Certificate: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Dialer: Clone + Debug + Default + Send + Sync + Unpin }
    implements! { RegionInfo: Clone + Debug + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::admin::*;
    const _: usize = CHANGE_ATTEMPTS;
    literal! { ChangedMember { id: u64, name: String, address: String, stands_by: bool, voters: u32 } }
    same! { Losses, UnsafeRecoveryPlan }
    literal! { LostMajority { region: model::Region, store: model::StoreId, last_term: model::Term, last_index: model::LogIndex, applied: model::LogIndex, survivors: Vec<model::StoreId>, useless_witnesses: Vec<model::StoreId> } }
    literal! { MemberInfo { member: proto::pdpb::Member, leads: bool, stands_by: bool, state: MemberState } }
    exhaustive! { MemberState { Up, Waiting, Silent } }
    literal! { Recovered { regions: Vec<LostMajority>, left: UnsafeRecoveryPlan, refusal: Option<esker::ClientError> } }
    literal! { ReplacedMember { removed: u64, added: u64 } }
    literal! { Scattered { regions: Vec<esker::client::RegionInfo>, moved: Vec<model::RegionId>, failures: Vec<esker::ClientError> } }
    exhaustive! { SplitAt { Keys(Vec<esker::Bytes>), Parts(u32) } }
    exact! { async StoreAdmin::split_region[](this: StoreAdmin, request: proto::esker::SplitRegionRequest) -> Result<proto::esker::SplitRegionResponse, esker::ClientError> }
    exact! { async StoreAdmin::transfer_leader[](this: StoreAdmin, request: proto::esker::TransferLeaderRequest) -> Result<proto::esker::TransferLeaderResponse, esker::ClientError> }
    exact! { async StoreAdmin::region_detail[](this: StoreAdmin, request: proto::esker::RegionDetailRequest) -> Result<proto::esker::RegionDetailResponse, esker::ClientError> }
    exact! { async StoreAdmin::replicas[](this: StoreAdmin, request: proto::esker::ReplicasRequest) -> Result<proto::esker::ReplicasResponse, esker::ClientError> }
    exact! { async StoreAdmin::recover_region[](this: StoreAdmin, request: proto::esker::RecoverRegionRequest) -> Result<proto::esker::RecoverRegionResponse, esker::ClientError> }
    exact! { async StoreAdmin::remove_witnesses[](this: StoreAdmin, request: proto::esker::RemoveWitnessesRequest) -> Result<proto::esker::RemoveWitnessesResponse, esker::ClientError> }
    exact! { async StoreAdmin::create_region[](this: StoreAdmin, request: proto::esker::CreateRegionRequest) -> Result<proto::esker::CreateRegionResponse, esker::ClientError> }
    literal! { SurvivingMember { name: String, silent: Vec<String> } }
    literal! { UnsafeRecoveryPlan { regions: Vec<LostMajority>, keys: Vec<model::KeyRange>, witnessed: Vec<model::RegionId>, stores: Vec<model::StoreId> } }
    exact! { async recover_placement[](endpoints: &[String], lost: &[String], carry_out: bool) -> Result<SurvivingMember, esker::ClientError> }
    exact! { async recover_placement_with[](dialer: &esker::client::Dialer, endpoints: &[String], lost: &[String], carry_out: bool) -> Result<SurvivingMember, esker::ClientError> }
    implements! { ChangedMember, LostMajority, SplitAt, SurvivingMember: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { MemberInfo: Clone + Debug + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { MemberState, ReplacedMember: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Recovered, Scattered: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { StoreAdmin: Send + Sync + Unpin }
    implements! { UnsafeRecoveryPlan: Clone + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::bulk::*;
    fields! { BackupStatus { last_backup: Option<LastBackup>, restores: Vec<UnfinishedRestore> } }
    exact! { fn BulkClient::export_txn[](this: &BulkClient, range: model::KeyRange, versions: Versions) -> TxnExport }
    exact! { async BulkClient::ingest[](this: &BulkClient, space: Space, entries: Vec<Entry>, modes: KeyModes) -> Result<(), BulkError> }
    exact! { async BulkClient::raw_view[](this: &BulkClient, range: model::KeyRange) -> Result<RawView, BulkError> }
    exact! { async BulkClient::raw_cut[](this: &BulkClient, range: model::KeyRange) -> Result<RawCut, BulkError> }
    exact! { async BulkClient::partition[](this: &BulkClient, space: Space, range: model::KeyRange, limit: u32) -> Result<Vec<model::KeyRange>, BulkError> }
    exact! { async BulkClient::split_and_scatter[](this: &BulkClient, space: Space, keys: Vec<esker::Bytes>) -> Result<(), BulkError> }
    exact! { async BulkClient::hold_merges[](this: &BulkClient, ranges: Vec<(Space, model::KeyRange)>) -> Result<MergeHold, BulkError> }
    exact! { async BulkClient::bypasses[](this: &BulkClient, since: model::Timestamp) -> Result<Vec<Bypass>, BulkError> }
    exact! { async BulkClient::metadata[](this: &BulkClient) -> Result<Metadata, BulkError> }
    exact! { async BulkClient::restore_keyspaces[](this: &BulkClient, metadata: &Metadata) -> Result<(), BulkError> }
    exact! { async BulkClient::restore_settings[](this: &BulkClient, metadata: &Metadata) -> Result<Vec<String>, BulkError> }
    exact! { async BulkClient::advance_clock[](this: &BulkClient, past: model::Timestamp) -> Result<(), BulkError> }
    exact! { async BulkClient::begin_restore[](this: &BulkClient, id: &str, source: &str) -> Result<(), BulkError> }
    exact! { async BulkClient::end_restore[](this: &BulkClient, id: &str) -> Result<(), BulkError> }
    exact! { async BulkClient::record_backup[](this: &BulkClient, at: model::Timestamp, location: &str) -> Result<(), BulkError> }
    exact! { async BulkClient::status[](this: &BulkClient) -> Result<BackupStatus, BulkError> }
    exact! { fn BulkClient::new[](txn: esker::TxnClient) -> BulkClient }
    exact! { fn BulkClient::with_chunk_bytes[](this: BulkClient, chunk_bytes: u32) -> BulkClient }
    exact! { fn BulkClient::txn['s](this: &'s BulkClient) -> &'s esker::TxnClient }
    exact! { fn BulkClient::placement['s](this: &'s BulkClient) -> &'s esker::PlacementClient }
    exact! { async BulkClient::first_key[](this: &BulkClient, space: Space, range: model::KeyRange) -> Result<Option<esker::Bytes>, BulkError> }
    variants! { BulkError {
        Client(esker::ClientError),
        TooOld { at: model::Timestamp, safe_point: model::Timestamp },
        ViewLost { reason: String },
        Unsupported { reason: String },
        Declined { reason: String },
    } }
    fields! { Bypass { range: model::KeyRange, began: model::Timestamp, ended: model::Timestamp, newest_lost: model::Timestamp } }
    fields! { Entry { key: esker::Bytes, value: Option<esker::Bytes>, commit_ts: model::Timestamp, expires_at_s: Option<u64> } }
    generic! { fn Entry::put[](key: impl Into<esker::Bytes>, value: impl Into<esker::Bytes>) -> Entry }
    generic! { fn Entry::delete[](key: impl Into<esker::Bytes>) -> Entry }
    exact! { fn Entry::with_commit_ts[](this: Entry, commit_ts: model::Timestamp) -> Entry }
    exact! { fn Entry::with_expiry[](this: Entry, expires_at_s: Option<u64>) -> Entry }
    exhaustive! { Family { Default, Lock, Write } }
    const _: [Family; 3] = Family::ALL;
    exact! { const Family::name[](this: Family) -> &'static str }
    exhaustive! { KeyModes { Check, Ignore } }
    fields! { LastBackup { at: model::Timestamp, location: String } }
    exact! { fn Metadata::encode[](this: &Metadata) -> esker::Bytes }
    exact! { fn Metadata::decode[](encoded: esker::Bytes) -> Result<Metadata, BulkError> }
    exact! { fn Metadata::keyspaces['s](this: &'s Metadata) -> &'s [proto::keyspacepb::KeyspaceMeta] }
    generic! { fn Metadata::retain_keyspaces[](this: &mut Metadata, is_kept: impl Fn(&proto::keyspacepb::KeyspaceMeta) -> bool) -> () }
    exact! { fn RawCut::view[](this: &RawCut, range: model::KeyRange) -> Result<RawView, BulkError> }
    exact! { fn RawView::range['s](this: &'s RawView) -> &'s model::KeyRange }
    exact! { fn RawView::remainder[](this: &RawView) -> Option<model::KeyRange> }
    exact! { async RawView::next[](this: &mut RawView) -> Result<Option<(Family, Vec<Entry>)>, BulkError> }
    exhaustive! { Space { Txn, Raw(Family) } }
    const _: [Space; 4] = Space::ALL;
    exact! { async TxnExport::next[](this: &mut TxnExport) -> Result<Option<Vec<Entry>>, BulkError> }
    fields! { UnfinishedRestore { id: String, source: String, began: model::Timestamp } }
    exhaustive! { Versions { At(model::Timestamp), Between { after: model::Timestamp, until: model::Timestamp } } }
    exact! { fn keyspace_range[](id: u32, space: Space) -> model::KeyRange }
    implements! { BackupStatus: Clone + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { BulkClient, RawCut: Clone + Send + Sync + Unpin }
    implements! { BulkError: Clone + Debug + From<esker::ClientError> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
    implements! { Bypass, Entry, LastBackup, UnfinishedRestore: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Family, Space: Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { KeyModes, Versions: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { MergeHold, RawView, TxnExport: Send + Sync + Unpin }
    implements! { Metadata: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::kv::*;
    const _: std::time::Duration = DEFAULT_DEADLINE;
    exhaustive! { KeyTtl { NotFound, Never, Left(std::time::Duration) } }
    const _: usize = MAX_CACHED_REGIONS;
    const _: usize = MAX_IN_FLIGHT;
    const _: usize = MAX_REQUESTS_PER_BATCH;
    same! { Pair, (esker::Bytes, esker::Bytes) }
    literal! { Swap { swapped: bool, previous: Option<esker::Bytes> } }
    implements! { KeyTtl: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Swap: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::placement::*;
    const _: std::time::Duration = CALL_DEADLINE;
    const _: std::time::Duration = CONNECT_DEADLINE;
    fields! { ClusterVersionStatus { version: model::ClusterVersion, floor: model::ClusterVersion, latest: model::ClusterVersion, is_held: bool, waiting_for: Vec<String> } }
    fields! { GcStatus { life_time: Option<std::time::Duration>, safe_point: model::Timestamp, held_by: Option<String> } }
    const _: u32 = MAX_TIMESTAMPS_PER_REQUEST;
    const _: &str = NOT_LEADER;
    implements! { ClusterVersionStatus, GcStatus: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::deadlock::*;
    literal! { WaitForEntry { txn: u64, wait_for_txn: u64, key_hash: u64, key: esker::Bytes, resource_group_tag: esker::Bytes, wait_time: u64, since_us: u64 } }
    implements! { WaitForEntry: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
};

const _: () = {
    use ::esker::client::proto::eraftpb::*;
    exhaustive! { ConfChangeType { AddNode = 0, RemoveNode = 1, AddLearnerNode = 2 } }
    exact! { const ConfChangeType::is_valid[](value: i32) -> bool }
    exact! { fn ConfChangeType::from_i32[](value: i32) -> Option<ConfChangeType> }
    exact! { fn ConfChangeType::as_str_name[](this: &ConfChangeType) -> &'static str }
    exact! { fn ConfChangeType::from_str_name[](value: &str) -> Option<ConfChangeType> }
    implements! { ConfChangeType: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { i32: From<ConfChangeType> }
};

const _: () = {
    use ::esker::client::proto::errorpb::*;
    literal! { DataIsNotReady { region_id: u64, peer_id: u64, safe_ts: u64 } }
    literal! { DiskFull { store_id: Vec<u64>, reason: String } }
    literal! { EpochNotMatch { current_regions: Vec<proto::metapb::Region> } }
    literal! { Error { message: String, not_leader: Option<NotLeader>, region_not_found: Option<RegionNotFound>, key_not_in_region: Option<KeyNotInRegion>, epoch_not_match: Option<EpochNotMatch>, server_is_busy: Option<ServerIsBusy>, stale_command: Option<StaleCommand>, store_not_match: Option<StoreNotMatch>, raft_entry_too_large: Option<RaftEntryTooLarge>, max_timestamp_not_synced: Option<MaxTimestampNotSynced>, read_index_not_ready: Option<ReadIndexNotReady>, proposal_in_merging_mode: Option<ProposalInMergingMode>, data_is_not_ready: Option<DataIsNotReady>, region_not_initialized: Option<RegionNotInitialized>, disk_full: Option<DiskFull>, is_witness: Option<IsWitness>, mismatch_peer_id: Option<MismatchPeerId>, undetermined_result: Option<UndeterminedResult>, forgotten: Option<Forgotten> } }
    literal! { Forgotten { region_id: u64, applied_index: u64 } }
    literal! { IsWitness { region_id: u64 } }
    literal! { KeyNotInRegion { key: esker::Bytes, region_id: u64, start_key: esker::Bytes, end_key: esker::Bytes } }
    literal! { MaxTimestampNotSynced {  } }
    literal! { MismatchPeerId { request_peer_id: u64, store_peer_id: u64 } }
    literal! { NotLeader { region_id: u64, leader: Option<proto::metapb::Peer> } }
    literal! { ProposalInMergingMode { region_id: u64 } }
    literal! { RaftEntryTooLarge { region_id: u64, entry_size: u64 } }
    literal! { ReadIndexNotReady { reason: String, region_id: u64 } }
    literal! { RegionNotFound { region_id: u64 } }
    literal! { RegionNotInitialized { region_id: u64 } }
    literal! { ServerIsBusy { reason: String, backoff_ms: u64, estimated_wait_ms: u32, applied_index: u64 } }
    literal! { StaleCommand {  } }
    literal! { StoreNotMatch { request_store_id: u64, actual_store_id: u64 } }
    literal! { UndeterminedResult { message: String } }
    implements! { DataIsNotReady, Forgotten, IsWitness, MaxTimestampNotSynced, MismatchPeerId, NotLeader, ProposalInMergingMode, RaftEntryTooLarge, RegionNotFound, RegionNotInitialized, StaleCommand, StoreNotMatch: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { DiskFull, KeyNotInRegion, ReadIndexNotReady, ServerIsBusy, UndeterminedResult: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { EpochNotMatch, Error: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
};

const _: () = {
    use ::esker::client::proto::esker::*;
    literal! { AddMemberRequest { name: String, address: String } }
    literal! { Beat { start: u64, sent: u64, promise: Option<u64>, disk_full: bool } }
    exact! { fn Beat::promise[](this: &Beat) -> u64 }
    literal! { CancelOperatorRequest { header: Option<proto::pdpb::RequestHeader>, region_id: u64 } }
    literal! { CancelOperatorResponse { header: Option<proto::pdpb::ResponseHeader>, refusal: String, operator: Option<Operator> } }
    literal! { ChangeMemberResponse { refusal: String, member: Option<GroupMember>, voters: u32 } }
    literal! { ChangeReplicasRequest { header: Option<proto::pdpb::RequestHeader>, region_id: u64, changes: Option<ReplicaChanges>, ticket: u64, wanted: Option<ReplicaCounts> } }
    literal! { ChangeReplicasResponse { header: Option<proto::pdpb::ResponseHeader>, refusal: String, is_passing: bool, is_done: bool, wanted: Option<ReplicaCounts>, is_misplaced: bool } }
    literal! { ChangeSetting { name: String, value: String } }
    literal! { ChangeStore { store_id: u64, leader_weight: Option<u32>, data_weight: Option<u32>, leads_nothing: Option<bool>, limits: Option<CopyLimits> } }
    exact! { fn ChangeStore::leader_weight[](this: &ChangeStore) -> u32 }
    exact! { fn ChangeStore::data_weight[](this: &ChangeStore) -> u32 }
    exact! { fn ChangeStore::leads_nothing[](this: &ChangeStore) -> bool }
    literal! { CheckRegionRequest { region_id: u64 } }
    literal! { CheckRegionResponse { region_error: Option<Box<proto::errorpb::Error>>, index: u64, replicas: Vec<CheckedReplica> } }
    literal! { CheckedReplica { peer: Option<proto::metapb::Peer>, finding: i32, checksum: Option<RegionChecksum> } }
    exact! { fn CheckedReplica::finding[](this: &CheckedReplica) -> Finding }
    exact! { fn CheckedReplica::set_finding[](this: &mut CheckedReplica, value: Finding) -> () }
    literal! { ChosenRange { keys: Option<KeyBounds>, counts: Option<ReplicaCounts> } }
    literal! { ChosenReplicas { ranges: Vec<ChosenRange> } }
    literal! { Consensus { message: esker::Bytes, applied_index: u64, creates: Option<KeyBounds> } }
    literal! { CopyLimits { incoming: u32, outgoing: u32, bytes_in: u64, bytes_out: u64 } }
    literal! { CreateRegionRequest { region: Option<proto::metapb::Region>, spare_id: u64 } }
    literal! { CreateRegionResponse { refusal: String } }
    exhaustive! { Duty { Voter = 0, Leader = 1, Follower = 2, Learner = 3, Witness = 4 } }
    exact! { const Duty::is_valid[](value: i32) -> bool }
    exact! { fn Duty::from_i32[](value: i32) -> Option<Duty> }
    exact! { fn Duty::as_str_name[](this: &Duty) -> &'static str }
    exact! { fn Duty::from_str_name[](value: &str) -> Option<Duty> }
    exhaustive! { Finding { Unknown = 0, Same = 1, Missing = 2, Differs = 3, Damaged = 4 } }
    exact! { const Finding::is_valid[](value: i32) -> bool }
    exact! { fn Finding::from_i32[](value: i32) -> Option<Finding> }
    exact! { fn Finding::as_str_name[](this: &Finding) -> &'static str }
    exact! { fn Finding::from_str_name[](value: &str) -> Option<Finding> }
    fields! { GcStatusRequest { header: Option<proto::pdpb::RequestHeader> } }
    fields! { GcStatusResponse { header: Option<proto::pdpb::ResponseHeader>, life_time_ms: u64, safe_point: u64, held_by: String } }
    literal! { Gone {  } }
    literal! { GroupMember { id: u64, name: String, nonce: u64, address: String, stands_by: bool } }
    literal! { HandOverRequest { name: String } }
    fields! { HoldSnapshotsRequest { header: Option<proto::pdpb::RequestHeader>, client_id: u64, oldest_ts: Option<u64> } }
    exact! { fn HoldSnapshotsRequest::oldest_ts[](this: &HoldSnapshotsRequest) -> u64 }
    fields! { HoldSnapshotsResponse { header: Option<proto::pdpb::ResponseHeader>, safe_point: u64 } }
    literal! { KeyBounds { start_key: esker::Bytes, end_key: esker::Bytes } }
    literal! { LabelConstraint { key: String, test: i32, values: Vec<String> } }
    exact! { fn LabelConstraint::test[](this: &LabelConstraint) -> LabelTest }
    exact! { fn LabelConstraint::set_test[](this: &mut LabelConstraint, value: LabelTest) -> () }
    exhaustive! { LabelTest { In = 0, NotIn = 1, Exists = 2 } }
    exact! { const LabelTest::is_valid[](value: i32) -> bool }
    exact! { fn LabelTest::from_i32[](value: i32) -> Option<LabelTest> }
    exact! { fn LabelTest::as_str_name[](this: &LabelTest) -> &'static str }
    exact! { fn LabelTest::from_str_name[](value: &str) -> Option<LabelTest> }
    literal! { LeaderlessRegion { region: Option<proto::metapb::Region>, store_id: u64, silent_ms: u64 } }
    fields! { LogTermRequest { region_id: u64, index: u64 } }
    fields! { LogTermResponse { term: u64 } }
    literal! { MapFaultsRequest { header: Option<proto::pdpb::RequestHeader> } }
    literal! { MapFaultsResponse { header: Option<proto::pdpb::ResponseHeader>, holes: Vec<KeyBounds>, leaderless: Vec<LeaderlessRegion>, disputes: Vec<RegionDispute> } }
    literal! { MemberGroup { id: u64, founders: Vec<GroupMember>, members: Vec<GroupMember> } }
    literal! { MemberMemory { group: u64, member: u64, lineage: u64, generation: u64, log_sequence: u64 } }
    literal! { MemberStage { name: String, nonce: u64, group: Option<MemberGroup>, join: u64, lost: bool, known: Option<MemberMemory>, given_up: bool } }
    literal! { MemberStageRequest { memory: Option<MemberMemory> } }
    literal! { MemberStatusRequest {  } }
    literal! { MemberStatusResponse { cluster_id: u64, member_id: u64, leads: bool, wall_ms: Option<u64> } }
    exact! { fn MemberStatusResponse::wall_ms[](this: &MemberStatusResponse) -> u64 }
    literal! { MembershipQuestion {  } }
    literal! { MergePrepared { index: u64 } }
    literal! { MergeProgressRequest { header: Option<proto::pdpb::RequestHeader>, region_id: u64 } }
    literal! { MergeProgressResponse { header: Option<proto::pdpb::ResponseHeader>, state: i32, reason: String } }
    exact! { fn MergeProgressResponse::state[](this: &MergeProgressResponse) -> MergeState }
    exact! { fn MergeProgressResponse::set_state[](this: &mut MergeProgressResponse, value: MergeState) -> () }
    literal! { MergeRegionRequest { header: Option<proto::pdpb::RequestHeader>, region_id: u64, into_region_id: u64 } }
    literal! { MergeRegionResponse { header: Option<proto::pdpb::ResponseHeader>, refusal: String, is_passing: bool } }
    exhaustive! { MergeState { Unknown = 0, Running = 1, Done = 2, GivenUp = 3 } }
    exact! { const MergeState::is_valid[](value: i32) -> bool }
    exact! { fn MergeState::from_i32[](value: i32) -> Option<MergeState> }
    exact! { fn MergeState::as_str_name[](this: &MergeState) -> &'static str }
    exact! { fn MergeState::from_str_name[](value: &str) -> Option<MergeState> }
    literal! { MovedReplica { from_store_id: u64, to_store_id: u64 } }
    literal! { NewReplica { store_id: u64, kind: i32 } }
    exact! { fn NewReplica::kind[](this: &NewReplica) -> ReplicaKind }
    exact! { fn NewReplica::set_kind[](this: &mut NewReplica, value: ReplicaKind) -> () }
    literal! { Operator { region_id: u64, kind: String, reason: String, steps: Vec<OperatorStep>, state: i32, given_up: String, age_ms: u64 } }
    exact! { fn Operator::state[](this: &Operator) -> OperatorState }
    exact! { fn Operator::set_state[](this: &mut Operator, value: OperatorState) -> () }
    exhaustive! { OperatorState { Unknown = 0, Running = 1, Done = 2, GivenUp = 3 } }
    exact! { const OperatorState::is_valid[](value: i32) -> bool }
    exact! { fn OperatorState::from_i32[](value: i32) -> Option<OperatorState> }
    exact! { fn OperatorState::as_str_name[](this: &OperatorState) -> &'static str }
    exact! { fn OperatorState::from_str_name[](value: &str) -> Option<OperatorState> }
    literal! { OperatorStep { what: String, is_done: bool } }
    literal! { OperatorsRequest { header: Option<proto::pdpb::RequestHeader>, region_id: u64, ticket: u64 } }
    literal! { OperatorsResponse { header: Option<proto::pdpb::ResponseHeader>, operators: Vec<Operator>, chosen: Option<ReplicaCounts> } }
    literal! { PauseSchedulers { name: String, for_ms: u64 } }
    literal! { PausedScheduler { name: String, until_ms: u64 } }
    literal! { PeerProgress { peer: Option<proto::metapb::Peer>, match_index: u64, next_index: u64, state: String, recently_active: bool, snapshot_sent: u64, snapshot_total: u64 } }
    literal! { PlacementRule { name: String, keys: Option<KeyBounds>, parts: Vec<RulePart>, isolation: String, leaders: Vec<LabelConstraint> } }
    literal! { PlacementRules { rules: Vec<PlacementRule>, site: Option<Site>, layers: Vec<RuleLayer>, groups: Vec<RuleGroup> } }
    literal! { PlanScatterRequest { header: Option<proto::pdpb::RequestHeader>, region_ids: Vec<u64>, reset: bool } }
    literal! { PlanScatterResponse { header: Option<proto::pdpb::ResponseHeader>, refusal: String, is_passing: bool, changes: Vec<RegionChange>, unsettled: Vec<u64> } }
    literal! { RaftBatch { cluster_id: u64, from_store: u64, to_store: u64, messages: Vec<RaftMessage> } }
    literal! { RaftDone {  } }
    literal! { RaftMessage { region_id: u64, from: Option<proto::metapb::Peer>, to: Option<proto::metapb::Peer>, epoch: Option<proto::metapb::RegionEpoch>, content: Option<proto::esker::raft_message::Content> } }
    literal! { RecoverMemberRequest { lost: Vec<String>, carry_out: bool } }
    literal! { RecoverMemberResponse { refusal: String, survivor: String, silent: Vec<String> } }
    literal! { RecoverRegionRequest { region_id: u64, survivors: Vec<u64>, living_stores: Vec<u64> } }
    literal! { RecoverRegionResponse { refusal: String, region: Option<proto::metapb::Region> } }
    literal! { RegionChange { region_id: u64, changes: Option<ReplicaChanges> } }
    literal! { RegionChecksum { applied_index: u64, checksum: u64, pairs: u64, bytes: u64 } }
    literal! { RegionDetailRequest { region_id: u64, with_checksum: bool } }
    literal! { RegionDetailResponse { region_error: Option<Box<proto::errorpb::Error>>, region: Option<proto::metapb::Region>, role: i32, term: u64, leader: Option<proto::metapb::Peer>, first_index: u64, last_index: u64, commit_index: u64, applied_index: u64, progress: Vec<PeerProgress>, approximate_size: u64, checksum: Option<RegionChecksum> } }
    exact! { fn RegionDetailResponse::role[](this: &RegionDetailResponse) -> Role }
    exact! { fn RegionDetailResponse::set_role[](this: &mut RegionDetailResponse, value: Role) -> () }
    literal! { RegionDispute { region_id: u64, store_id: u64, keys: Option<KeyBounds>, known_region_id: u64 } }
    literal! { RemoveMemberRequest { name: String } }
    literal! { RemoveRuleRequest { header: Option<proto::pdpb::RequestHeader>, name: String } }
    literal! { RemoveRuleResponse { header: Option<proto::pdpb::ResponseHeader>, refusal: String } }
    literal! { RemoveStoresRequest { header: Option<proto::pdpb::RequestHeader>, store_ids: Vec<u64> } }
    literal! { RemoveStoresResponse { header: Option<proto::pdpb::ResponseHeader> } }
    literal! { RemoveWitnessesRequest { region_ids: Vec<u64> } }
    literal! { RemoveWitnessesResponse {  } }
    literal! { ReplaceMemberRequest { name: String } }
    literal! { ReplaceMemberResponse { refusal: String, removed: Option<GroupMember>, added: Option<GroupMember> } }
    literal! { Replica { region: Option<proto::metapb::Region>, last_term: u64, last_index: u64, applied_index: u64, first_index: u64, truncated_term: u64 } }
    literal! { ReplicaChanges { added: Vec<NewReplica>, removed: Vec<u64>, leader_store_id: u64, moved: Vec<MovedReplica>, force: bool } }
    literal! { ReplicaChecksum { format: u32, checksum: Option<RegionChecksum> } }
    literal! { ReplicaCounts { voters: u32, learners: u32, witnesses: u32 } }
    exhaustive! { ReplicaKind { Voter = 0, Learner = 1, Witness = 2 } }
    exact! { const ReplicaKind::is_valid[](value: i32) -> bool }
    exact! { fn ReplicaKind::from_i32[](value: i32) -> Option<ReplicaKind> }
    exact! { fn ReplicaKind::as_str_name[](this: &ReplicaKind) -> &'static str }
    exact! { fn ReplicaKind::from_str_name[](value: &str) -> Option<ReplicaKind> }
    literal! { ReplicasRequest { after_region: u64 } }
    literal! { ReplicasResponse { replicas: Vec<Replica>, next_after: u64 } }
    literal! { RetireStoreRequest { header: Option<proto::pdpb::RequestHeader>, store_id: u64, how: i32, successor_store_id: u64 } }
    exact! { fn RetireStoreRequest::how[](this: &RetireStoreRequest) -> Retirement }
    exact! { fn RetireStoreRequest::set_how[](this: &mut RetireStoreRequest, value: Retirement) -> () }
    literal! { RetireStoreResponse { header: Option<proto::pdpb::ResponseHeader>, refusal: String, is_passing: bool, successor_store_id: u64 } }
    exhaustive! { Retirement { Unknown = 0, Drain = 1, Remove = 2, Replace = 3, Force = 4, Cancel = 5 } }
    exact! { const Retirement::is_valid[](value: i32) -> bool }
    exact! { fn Retirement::from_i32[](value: i32) -> Option<Retirement> }
    exact! { fn Retirement::as_str_name[](this: &Retirement) -> &'static str }
    exact! { fn Retirement::from_str_name[](value: &str) -> Option<Retirement> }
    exhaustive! { Role { Unknown = 0, Follower = 1, Candidate = 2, Leader = 3, Learner = 4 } }
    exact! { const Role::is_valid[](value: i32) -> bool }
    exact! { fn Role::from_i32[](value: i32) -> Option<Role> }
    exact! { fn Role::as_str_name[](this: &Role) -> &'static str }
    exact! { fn Role::from_str_name[](value: &str) -> Option<Role> }
    literal! { RuleGroup { id: String, index: i64, overrides: bool } }
    literal! { RuleLayer { group: String, id: String, index: i64, overrides: bool, keys: Option<KeyBounds>, duty: i32, count: u32, on: Vec<LabelConstraint>, leaders: Vec<LabelConstraint>, location_labels: Vec<String>, isolation: String } }
    exact! { fn RuleLayer::duty[](this: &RuleLayer) -> Duty }
    exact! { fn RuleLayer::set_duty[](this: &mut RuleLayer, value: Duty) -> () }
    literal! { RulePart { kind: i32, count: u32, on: Vec<LabelConstraint> } }
    exact! { fn RulePart::kind[](this: &RulePart) -> ReplicaKind }
    exact! { fn RulePart::set_kind[](this: &mut RulePart, value: ReplicaKind) -> () }
    literal! { RuleState { rule: Option<PlacementRule>, missing: Vec<String> } }
    literal! { RulesRequest { header: Option<proto::pdpb::RequestHeader>, with_regions: bool } }
    literal! { RulesResponse { header: Option<proto::pdpb::ResponseHeader>, rules: Vec<RuleState>, site: Option<Site>, chosen: Vec<ChosenRange>, unsettled_regions: u64, moves_begin_in_ms: u64, stranded_regions: u64, silent_regions: u64, is_partial: bool } }
    literal! { SchedulerState { name: String, purpose: String, is_paused: bool, for_ms: u64 } }
    literal! { SchedulingRequest { header: Option<proto::pdpb::RequestHeader>, change: Option<proto::esker::scheduling_request::Change> } }
    literal! { SchedulingResponse { header: Option<proto::pdpb::ResponseHeader>, refusal: String, schedulers: Vec<SchedulerState>, settings: Vec<SettingState> } }
    literal! { SetRuleRequest { header: Option<proto::pdpb::RequestHeader>, rule: Option<PlacementRule>, location_labels: Vec<String> } }
    literal! { SetRuleResponse { header: Option<proto::pdpb::ResponseHeader>, refusal: String } }
    literal! { SetStoreRequest { header: Option<proto::pdpb::RequestHeader>, store_id: u64, labels: Vec<proto::metapb::StoreLabel>, reset_labels: bool } }
    literal! { SetStoreResponse { header: Option<proto::pdpb::ResponseHeader>, refusal: String } }
    fields! { SettingOverride { name: String, value: u64, until_ms: u64 } }
    literal! { SettingState { name: String, value: u64, default: u64, low: u64, high: u64, meaning: String } }
    literal! { SettingValue { name: String, value: u64 } }
    literal! { Site { labels: Vec<String>, isolation: String } }
    literal! { SnapshotBlock { cf: u32, pairs: esker::Bytes, crc32: u32 } }
    literal! { SnapshotChunk { part: Option<proto::esker::snapshot_chunk::Part> } }
    literal! { SnapshotDone {  } }
    literal! { SnapshotHead { cluster_id: u64, from_store: u64, to_store: u64, message: Option<RaftMessage> } }
    literal! { SnapshotTail { pairs: u64, bytes: u64, crc32: u32 } }
    literal! { SplitRegionRequest { region_id: u64, region_epoch: Option<proto::metapb::RegionEpoch>, parts: u32, keys: Vec<esker::Bytes> } }
    literal! { SplitRegionResponse { region_error: Option<Box<proto::errorpb::Error>>, regions: Vec<proto::metapb::Region> } }
    literal! { StoreDetailRequest {  } }
    literal! { StoreDetailResponse { store: Option<proto::metapb::Store>, cluster_id: u64, region_count: u32, leader_count: u32, capacity: u64, available: u64, used_size: u64, resting_count: u32, woken_total: u64 } }
    exhaustive! { StoreLiveness { Unknown = 0, Alive = 1, Disconnected = 2, Down = 3 } }
    exact! { const StoreLiveness::is_valid[](value: i32) -> bool }
    exact! { fn StoreLiveness::from_i32[](value: i32) -> Option<StoreLiveness> }
    exact! { fn StoreLiveness::as_str_name[](this: &StoreLiveness) -> &'static str }
    exact! { fn StoreLiveness::from_str_name[](value: &str) -> Option<StoreLiveness> }
    literal! { StorePolicy { store_id: u64, leader_weight: u32, data_weight: u32, leads_nothing: bool, is_slow: bool, limits: Option<CopyLimits> } }
    literal! { StoreSettings { labels: Vec<proto::metapb::StoreLabel>, successor_store_id: u64 } }
    literal! { StoreState { store: Option<proto::metapb::Store>, liveness: i32, silent_ms: u64, is_heard: bool, damaged: String, disk_full: bool, replicas: u64, leaders: u64, bytes: u64, settings: Option<StoreSettings>, stranded_region_id: u64, policy: Option<StorePolicy> } }
    exact! { fn StoreState::liveness[](this: &StoreState) -> StoreLiveness }
    exact! { fn StoreState::set_liveness[](this: &mut StoreState, value: StoreLiveness) -> () }
    literal! { StoreStatesRequest { header: Option<proto::pdpb::RequestHeader> } }
    literal! { StoreStatesResponse { header: Option<proto::pdpb::ResponseHeader>, stores: Vec<StoreState> } }
    fields! { StoredStoreSettings { labels: Vec<proto::metapb::StoreLabel>, successor_store_id: u64, is_pruned: bool } }
    fields! { StoredTuning { settings: Vec<SettingValue>, paused: Vec<PausedScheduler>, stores: Vec<StorePolicy>, overrides: Vec<SettingOverride> } }
    literal! { TransferLeaderRequest { region_id: u64, region_epoch: Option<proto::metapb::RegionEpoch>, to_store: u64 } }
    literal! { TransferLeaderResponse { region_error: Option<Box<proto::errorpb::Error>>, target: Option<proto::metapb::Peer> } }
    literal! { Tuning { settings: Vec<SettingValue>, paused: Vec<PausedScheduler>, stores: Vec<StorePolicy> } }
    implements! { AddMemberRequest, CancelOperatorRequest, ChangeMemberResponse, ChangeReplicasResponse, ChangeSetting, ChosenRange, Consensus, CreateRegionResponse, GcStatusRequest, GcStatusResponse, GroupMember, HandOverRequest, HoldSnapshotsRequest, HoldSnapshotsResponse, KeyBounds, MapFaultsRequest, MergeProgressRequest, MergeProgressResponse, MergeRegionRequest, MergeRegionResponse, OperatorStep, OperatorsRequest, PauseSchedulers, PausedScheduler, PeerProgress, PlanScatterRequest, RaftMessage, RecoverMemberRequest, RecoverMemberResponse, RecoverRegionRequest, RegionDispute, RemoveMemberRequest, RemoveRuleRequest, RemoveRuleResponse, RemoveStoresRequest, RemoveStoresResponse, RemoveWitnessesRequest, ReplaceMemberRequest, ReplaceMemberResponse, RetireStoreRequest, RetireStoreResponse, RuleGroup, RulesRequest, SchedulerState, SchedulingRequest, SetRuleResponse, SetStoreResponse, SettingOverride, SettingState, SettingValue, Site, SnapshotBlock, SnapshotChunk, SnapshotHead, SplitRegionRequest, StoreStatesRequest: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { Beat, ChangeStore, CheckRegionRequest, CheckedReplica, CopyLimits, Gone, LogTermRequest, LogTermResponse, MemberMemory, MemberStageRequest, MemberStatusRequest, MemberStatusResponse, MembershipQuestion, MergePrepared, MovedReplica, NewReplica, RaftDone, RegionChecksum, RegionDetailRequest, RemoveWitnessesResponse, ReplicaChecksum, ReplicasRequest, SnapshotDone, SnapshotTail, StoreDetailRequest, StorePolicy, TransferLeaderRequest: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { CancelOperatorResponse, ChangeReplicasRequest, CheckRegionResponse, ChosenReplicas, CreateRegionRequest, LeaderlessRegion, MapFaultsResponse, MemberGroup, MemberStage, Operator, OperatorsResponse, PlacementRule, PlacementRules, PlanScatterResponse, RaftBatch, RecoverRegionResponse, RegionChange, RegionDetailResponse, Replica, ReplicasResponse, RuleLayer, RulePart, RuleState, RulesResponse, SchedulingResponse, SetRuleRequest, SetStoreRequest, SplitRegionResponse, StoreDetailResponse, StoreSettings, StoreState, StoreStatesResponse, StoredStoreSettings, StoredTuning, TransferLeaderResponse, Tuning: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { Duty, Finding, LabelTest, MergeState, OperatorState, Retirement, Role, StoreLiveness: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { LabelConstraint: Clone + Debug + Default + Eq + From<&'static model::labels::Constraint> + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { ReplicaChanges: Clone + Debug + Default + From<&'static model::ReplicaChanges> + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { ReplicaCounts: Clone + Copy + Debug + Default + Eq + From<model::ReplicaCounts> + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { ReplicaKind: Clone + Copy + Debug + Default + Eq + From<model::ReplicaKind> + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { i32: From<Duty> + From<Finding> + From<LabelTest> + From<MergeState> + From<OperatorState> + From<ReplicaKind> + From<Retirement> + From<Role> + From<StoreLiveness> }
};

const _: () = {
    use ::esker::client::proto::esker::*;
    service! { admin_client::AdminClient, admin_server::AdminServer, admin_server::Admin;
        transfer_leader(TransferLeaderRequest) -> (TransferLeaderResponse)
        split_region(SplitRegionRequest) -> (SplitRegionResponse)
        region_detail(RegionDetailRequest) -> (RegionDetailResponse)
        store_detail(StoreDetailRequest) -> (StoreDetailResponse)
        check_region(CheckRegionRequest) -> (CheckRegionResponse)
        replicas(ReplicasRequest) -> (ReplicasResponse)
        log_term(LogTermRequest) -> (LogTermResponse)
        recover_region(RecoverRegionRequest) -> (RecoverRegionResponse)
        remove_witnesses(RemoveWitnessesRequest) -> (RemoveWitnessesResponse)
        create_region(CreateRegionRequest) -> (CreateRegionResponse)
    }
};

const _: () = {
    use ::esker::client::proto::esker::command::*;
    literal! { AdminCommand { kind: Option<proto::esker::command::admin_command::Kind> } }
    literal! { ChangePeer { kind: u32, peer: Option<proto::metapb::Peer> } }
    literal! { ChangePeers { changes: Vec<ChangePeer>, leave: bool } }
    literal! { Collected { key: esker::Bytes, safe_point: u64 } }
    literal! { CompactLog { index: u64, term: u64 } }
    literal! { CompareAndSwap { cf: u32, key: esker::Bytes, expect_absent: bool, expected: esker::Bytes, value: esker::Bytes, delete: bool, expire_at_s: u64, now_s: u64 } }
    literal! { Delete { cf: u32, key: esker::Bytes } }
    literal! { DeleteRange { cf: u32, start: esker::Bytes, end: esker::Bytes } }
    literal! { MergeStep { step: Option<proto::esker::command::merge_step::Step> } }
    literal! { Mutation { kind: Option<proto::esker::command::mutation::Kind> } }
    literal! { NewRegion { id: u64, peer_ids: Vec<u64> } }
    literal! { PrepareMerge { into_region: u64, into_epoch: Option<proto::metapb::RegionEpoch> } }
    literal! { Put { cf: u32, key: esker::Bytes, value: esker::Bytes } }
    literal! { RaftCommand { format: u32, epoch: Option<proto::metapb::RegionEpoch>, mutations: Vec<Mutation>, admin: Option<AdminCommand>, tagged: Vec<TaggedCommand>, now_s: u64, checksum: bool } }
    literal! { RefuseMerge {  } }
    literal! { RegionSnapshot { format: u32, region: Option<proto::metapb::Region>, forgotten: u64, remembered: Vec<RememberedEntry>, shaped: u64 } }
    literal! { RememberedEntry { index: u64, commands: esker::Bytes, at_s: u64 } }
    literal! { RollBackMerge {  } }
    literal! { Split { keys: Vec<esker::Bytes>, regions: Vec<NewRegion>, right_derive: bool } }
    literal! { TaggedCommand { client: u64, sequence: u64, horizon: u64, first: u32, count: u32 } }
    implements! { AdminCommand, ChangePeers, MergeStep, RaftCommand, RegionSnapshot, Split: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { ChangePeer, CompactLog, PrepareMerge, RefuseMerge, RollBackMerge, TaggedCommand: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { Collected, CompareAndSwap, Delete, DeleteRange, Mutation, NewRegion, Put, RememberedEntry: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
};

const _: () = {
    use ::esker::client::proto::esker::command::admin_command::*;
    exhaustive! { Kind { Split(proto::esker::command::Split), Compact(proto::esker::command::CompactLog), Change(proto::esker::command::ChangePeers), Merge(proto::esker::command::MergeStep) } }
    generic! { fn Kind::encode[](this: &Kind, buf: &mut impl bytes::BufMut) -> () }
    generic! { fn Kind::merge[](field: &mut Option<Kind>, tag: u32, wire_type: prost::encoding::wire_type::WireType, buf: &mut impl bytes::Buf, ctx: prost::encoding::DecodeContext) -> Result<(), prost::DecodeError> }
    exact! { fn Kind::encoded_len[](this: &Kind) -> usize }
    implements! { Kind: Clone + Debug + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::esker::command::merge_step::*;
    exhaustive! { Step { Prepare(proto::esker::command::PrepareMerge), Absorb(proto::metapb::Region), Refuse(proto::esker::command::RefuseMerge), RollBack(proto::esker::command::RollBackMerge) } }
    generic! { fn Step::encode[](this: &Step, buf: &mut impl bytes::BufMut) -> () }
    generic! { fn Step::merge[](field: &mut Option<Step>, tag: u32, wire_type: prost::encoding::wire_type::WireType, buf: &mut impl bytes::Buf, ctx: prost::encoding::DecodeContext) -> Result<(), prost::DecodeError> }
    exact! { fn Step::encoded_len[](this: &Step) -> usize }
    implements! { Step: Clone + Debug + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::esker::command::mutation::*;
    exhaustive! { Kind {
        Put(proto::esker::command::Put),
        Delete(proto::esker::command::Delete),
        DeleteRange(proto::esker::command::DeleteRange),
        Cas(proto::esker::command::CompareAndSwap),
        Collected(proto::esker::command::Collected),
    } }
    generic! { fn Kind::encode[](this: &Kind, buf: &mut impl bytes::BufMut) -> () }
    generic! { fn Kind::merge[](field: &mut Option<Kind>, tag: u32, wire_type: prost::encoding::wire_type::WireType, buf: &mut impl bytes::Buf, ctx: prost::encoding::DecodeContext) -> Result<(), prost::DecodeError> }
    exact! { fn Kind::encoded_len[](this: &Kind) -> usize }
    implements! { Kind: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::esker::*;
    service! { founding_client::FoundingClient, founding_server::FoundingServer, founding_server::Founding;
        stage(MemberStageRequest) -> (MemberStage)
        group(MemberStageRequest) -> (MemberStage)
        replace(ReplaceMemberRequest) -> (ReplaceMemberResponse)
        recover(RecoverMemberRequest) -> (RecoverMemberResponse)
        add(AddMemberRequest) -> (ChangeMemberResponse)
        remove(RemoveMemberRequest) -> (ChangeMemberResponse)
        hand_over(HandOverRequest) -> (ChangeMemberResponse)
    }
};

const _: () = {
    use ::esker::client::proto::esker::*;
    service! { members_client::MembersClient, members_server::MembersServer, members_server::Members;
        member_status(MemberStatusRequest) -> (MemberStatusResponse)
    }
};

const _: () = {
    use ::esker::client::proto::esker::*;
    service! { placement_admin_client::PlacementAdminClient, placement_admin_server::PlacementAdminServer, placement_admin_server::PlacementAdmin;
        store_states(StoreStatesRequest) -> (StoreStatesResponse)
        remove_stores(RemoveStoresRequest) -> (RemoveStoresResponse)
        merge_region(MergeRegionRequest) -> (MergeRegionResponse)
        merge_progress(MergeProgressRequest) -> (MergeProgressResponse)
        change_replicas(ChangeReplicasRequest) -> (ChangeReplicasResponse)
        plan_scatter(PlanScatterRequest) -> (PlanScatterResponse)
        operators(OperatorsRequest) -> (OperatorsResponse)
        cancel_operator(CancelOperatorRequest) -> (CancelOperatorResponse)
        map_faults(MapFaultsRequest) -> (MapFaultsResponse)
        hold_snapshots(HoldSnapshotsRequest) -> (HoldSnapshotsResponse)
        gc_status(GcStatusRequest) -> (GcStatusResponse)
        scheduling(SchedulingRequest) -> (SchedulingResponse)
        retire_store(RetireStoreRequest) -> (RetireStoreResponse)
        set_store(SetStoreRequest) -> (SetStoreResponse)
        rules(RulesRequest) -> (RulesResponse)
        set_rule(SetRuleRequest) -> (SetRuleResponse)
        remove_rule(RemoveRuleRequest) -> (RemoveRuleResponse)
    }
};

const _: () = {
    use ::esker::client::proto::esker::raft_message::*;
    exhaustive! { Content {
        Prepared(proto::esker::MergePrepared),
        Consensus(proto::esker::Consensus),
        Gone(proto::esker::Gone),
        Question(proto::esker::MembershipQuestion),
        Beat(proto::esker::Beat),
        Checksum(proto::esker::ReplicaChecksum),
    } }
    generic! { fn Content::encode[](this: &Content, buf: &mut impl bytes::BufMut) -> () }
    generic! { fn Content::merge[](field: &mut Option<Content>, tag: u32, wire_type: prost::encoding::wire_type::WireType, buf: &mut impl bytes::Buf, ctx: prost::encoding::DecodeContext) -> Result<(), prost::DecodeError> }
    exact! { fn Content::encoded_len[](this: &Content) -> usize }
    implements! { Content: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::esker::scheduling_request::*;
    exhaustive! { Change { Pause(proto::esker::PauseSchedulers), Resume(String), Set(proto::esker::ChangeSetting), Store(proto::esker::ChangeStore) } }
    generic! { fn Change::encode[](this: &Change, buf: &mut impl bytes::BufMut) -> () }
    generic! { fn Change::merge[](field: &mut Option<Change>, tag: u32, wire_type: prost::encoding::wire_type::WireType, buf: &mut impl bytes::Buf, ctx: prost::encoding::DecodeContext) -> Result<(), prost::DecodeError> }
    exact! { fn Change::encoded_len[](this: &Change) -> usize }
    implements! { Change: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::esker::snapshot_chunk::*;
    exhaustive! { Part { Head(proto::esker::SnapshotHead), Block(proto::esker::SnapshotBlock), Tail(proto::esker::SnapshotTail) } }
    generic! { fn Part::encode[](this: &Part, buf: &mut impl bytes::BufMut) -> () }
    generic! { fn Part::merge[](field: &mut Option<Part>, tag: u32, wire_type: prost::encoding::wire_type::WireType, buf: &mut impl bytes::Buf, ctx: prost::encoding::DecodeContext) -> Result<(), prost::DecodeError> }
    exact! { fn Part::encoded_len[](this: &Part) -> usize }
    implements! { Part: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::esker::*;
    service! { transport_client::TransportClient, transport_server::TransportServer, transport_server::Transport;
        raft[RaftBatch] -> (RaftDone)
        snapshot[SnapshotChunk] -> (SnapshotDone)
    }
};

const _: () = {
    use ::esker::client::proto::etcdserverpb::*;
    literal! { Member { id: u64, name: String, peer_ur_ls: Vec<String>, client_ur_ls: Vec<String>, is_learner: bool } }
    literal! { MemberListRequest { linearizable: bool } }
    literal! { MemberListResponse { header: Option<ResponseHeader>, members: Vec<Member> } }
    literal! { PutRequest { key: esker::Bytes, value: esker::Bytes, lease: i64 } }
    literal! { PutResponse { header: Option<ResponseHeader> } }
    literal! { RangeRequest { key: esker::Bytes, range_end: esker::Bytes, limit: i64, revision: i64, serializable: bool, keys_only: bool, count_only: bool } }
    literal! { RangeResponse { header: Option<ResponseHeader>, kvs: Vec<proto::mvccpb::KeyValue>, more: bool, count: i64 } }
    literal! { RequestOp { request: Option<proto::etcdserverpb::request_op::Request> } }
    literal! { ResponseHeader { cluster_id: u64, member_id: u64, revision: i64, raft_term: u64 } }
    literal! { StatusRequest {  } }
    literal! { StatusResponse { header: Option<ResponseHeader>, version: String, db_size: i64, leader: u64 } }
    literal! { TxnRequest { success: Vec<RequestOp> } }
    literal! { TxnResponse { header: Option<ResponseHeader>, succeeded: bool } }
    implements! { Member, PutRequest, RangeRequest, RequestOp, StatusResponse: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { MemberListRequest, PutResponse, ResponseHeader, StatusRequest, TxnResponse: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { MemberListResponse, RangeResponse, TxnRequest: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
};

const _: () = {
    use ::esker::client::proto::etcdserverpb::*;
    service! { cluster_client::ClusterClient, cluster_server::ClusterServer, cluster_server::Cluster;
        member_list(MemberListRequest) -> (MemberListResponse)
    }
};

const _: () = {
    use ::esker::client::proto::etcdserverpb::*;
    service! { kv_client::KvClient, kv_server::KvServer, kv_server::Kv;
        range(RangeRequest) -> (RangeResponse)
        put(PutRequest) -> (PutResponse)
        txn(TxnRequest) -> (TxnResponse)
    }
};

const _: () = {
    use ::esker::client::proto::etcdserverpb::*;
    service! { maintenance_client::MaintenanceClient, maintenance_server::MaintenanceServer, maintenance_server::Maintenance;
        status(StatusRequest) -> (StatusResponse)
    }
};

const _: () = {
    use ::esker::client::proto::etcdserverpb::request_op::*;
    exhaustive! { Request { RequestRange(proto::etcdserverpb::RangeRequest), RequestPut(proto::etcdserverpb::PutRequest) } }
    generic! { fn Request::encode[](this: &Request, buf: &mut impl bytes::BufMut) -> () }
    generic! { fn Request::merge[](field: &mut Option<Request>, tag: u32, wire_type: prost::encoding::wire_type::WireType, buf: &mut impl bytes::Buf, ctx: prost::encoding::DecodeContext) -> Result<(), prost::DecodeError> }
    exact! { fn Request::encoded_len[](this: &Request) -> usize }
    implements! { Request: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::grpc::health::v1::*;
    literal! { HealthCheckRequest { service: String } }
    literal! { HealthCheckResponse { status: i32 } }
    exact! { fn HealthCheckResponse::status[](this: &HealthCheckResponse) -> proto::grpc::health::v1::health_check_response::ServingStatus }
    exact! { fn HealthCheckResponse::set_status[](this: &mut HealthCheckResponse, value: proto::grpc::health::v1::health_check_response::ServingStatus) -> () }
    implements! { HealthCheckRequest: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { HealthCheckResponse: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
};

const _: () = {
    use ::esker::client::proto::grpc::health::v1::health_check_response::*;
    exhaustive! { ServingStatus { Unknown = 0, Serving = 1, NotServing = 2, ServiceUnknown = 3 } }
    exact! { const ServingStatus::is_valid[](value: i32) -> bool }
    exact! { fn ServingStatus::from_i32[](value: i32) -> Option<ServingStatus> }
    exact! { fn ServingStatus::as_str_name[](this: &ServingStatus) -> &'static str }
    exact! { fn ServingStatus::from_str_name[](value: &str) -> Option<ServingStatus> }
    implements! { ServingStatus: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { i32: From<ServingStatus> }
};

const _: () = {
    use ::esker::client::proto::grpc::health::v1::*;
    service! { health_client::HealthClient, health_server::HealthServer, health_server::Health;
        check(HealthCheckRequest) -> (HealthCheckResponse)
        watch(HealthCheckRequest) -> [HealthCheckResponse]
    }
};

const _: () = {
    use ::esker::client::proto::keyspacepb::*;
    literal! { GetAllKeyspacesRequest { header: Option<proto::pdpb::RequestHeader>, start_id: Option<u32>, limit: u32 } }
    exact! { fn GetAllKeyspacesRequest::start_id[](this: &GetAllKeyspacesRequest) -> u32 }
    literal! { GetAllKeyspacesResponse { header: Option<proto::pdpb::ResponseHeader>, keyspaces: Vec<KeyspaceMeta> } }
    literal! { KeyspaceMeta { id: Option<u32>, name: String, state: i32, created_at: i64, state_changed_at: i64, config: std::collections::HashMap<String, String> } }
    exact! { fn KeyspaceMeta::id[](this: &KeyspaceMeta) -> u32 }
    exact! { fn KeyspaceMeta::state[](this: &KeyspaceMeta) -> KeyspaceState }
    exact! { fn KeyspaceMeta::set_state[](this: &mut KeyspaceMeta, value: KeyspaceState) -> () }
    exhaustive! { KeyspaceState { Enabled = 0, Disabled = 1, Archived = 2, Tombstone = 3 } }
    exact! { const KeyspaceState::is_valid[](value: i32) -> bool }
    exact! { fn KeyspaceState::from_i32[](value: i32) -> Option<KeyspaceState> }
    exact! { fn KeyspaceState::as_str_name[](this: &KeyspaceState) -> &'static str }
    exact! { fn KeyspaceState::from_str_name[](value: &str) -> Option<KeyspaceState> }
    literal! { LoadKeyspaceByIdRequest { header: Option<proto::pdpb::RequestHeader>, id: Option<u32> } }
    exact! { fn LoadKeyspaceByIdRequest::id[](this: &LoadKeyspaceByIdRequest) -> u32 }
    literal! { LoadKeyspaceRequest { header: Option<proto::pdpb::RequestHeader>, name: String } }
    literal! { LoadKeyspaceResponse { header: Option<proto::pdpb::ResponseHeader>, keyspace: Option<KeyspaceMeta> } }
    literal! { LookupKeyspaceRequest { header: Option<proto::pdpb::RequestHeader>, name: String } }
    literal! { LookupKeyspaceResponse { header: Option<proto::pdpb::ResponseHeader>, keyspaces: Vec<KeyspaceMeta> } }
    literal! { UpdateKeyspaceStateRequest { header: Option<proto::pdpb::RequestHeader>, id: Option<u32>, state: i32 } }
    exact! { fn UpdateKeyspaceStateRequest::id[](this: &UpdateKeyspaceStateRequest) -> u32 }
    exact! { fn UpdateKeyspaceStateRequest::state[](this: &UpdateKeyspaceStateRequest) -> KeyspaceState }
    exact! { fn UpdateKeyspaceStateRequest::set_state[](this: &mut UpdateKeyspaceStateRequest, value: KeyspaceState) -> () }
    literal! { UpdateKeyspaceStateResponse { header: Option<proto::pdpb::ResponseHeader>, keyspace: Option<KeyspaceMeta> } }
    literal! { WatchKeyspacesRequest { header: Option<proto::pdpb::RequestHeader> } }
    literal! { WatchKeyspacesResponse { header: Option<proto::pdpb::ResponseHeader>, keyspaces: Vec<KeyspaceMeta> } }
    implements! { GetAllKeyspacesRequest, LoadKeyspaceByIdRequest, LoadKeyspaceRequest, LookupKeyspaceRequest, UpdateKeyspaceStateRequest, WatchKeyspacesRequest: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { GetAllKeyspacesResponse, KeyspaceMeta, LoadKeyspaceResponse, LookupKeyspaceResponse, UpdateKeyspaceStateResponse, WatchKeyspacesResponse: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { KeyspaceState: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { i32: From<KeyspaceState> }
};

const _: () = {
    use ::esker::client::proto::keyspacepb::*;
    service! { keyspace_client::KeyspaceClient, keyspace_server::KeyspaceServer, keyspace_server::Keyspace;
        load_keyspace(LoadKeyspaceRequest) -> (LoadKeyspaceResponse)
        lookup_keyspace(LookupKeyspaceRequest) -> (LookupKeyspaceResponse)
        load_keyspace_by_id(LoadKeyspaceByIdRequest) -> (LoadKeyspaceResponse)
        watch_keyspaces(WatchKeyspacesRequest) -> [WatchKeyspacesResponse]
        update_keyspace_state(UpdateKeyspaceStateRequest) -> (UpdateKeyspaceStateResponse)
        get_all_keyspaces(GetAllKeyspacesRequest) -> (GetAllKeyspacesResponse)
    }
};

const _: () = {
    use ::esker::client::proto::kvrpcpb::*;
    exhaustive! { Action { NoAction = 0, TtlExpireRollback = 1, LockNotExistRollback = 2, MinCommitTsPushed = 3, TtlExpirePessimisticRollback = 4, LockNotExistDoNothing = 5 } }
    exact! { const Action::is_valid[](value: i32) -> bool }
    exact! { fn Action::from_i32[](value: i32) -> Option<Action> }
    exact! { fn Action::as_str_name[](this: &Action) -> &'static str }
    exact! { fn Action::from_str_name[](value: &str) -> Option<Action> }
    literal! { AlreadyExist { key: esker::Bytes } }
    exhaustive! { ApiVersion { V1 = 0, V1ttl = 1, V2 = 2, V3 = 3 } }
    exact! { const ApiVersion::is_valid[](value: i32) -> bool }
    exact! { fn ApiVersion::from_i32[](value: i32) -> Option<ApiVersion> }
    exact! { fn ApiVersion::as_str_name[](this: &ApiVersion) -> &'static str }
    exact! { fn ApiVersion::from_str_name[](value: &str) -> Option<ApiVersion> }
    exhaustive! { Assertion { None = 0, Exist = 1, NotExist = 2 } }
    exact! { const Assertion::is_valid[](value: i32) -> bool }
    exact! { fn Assertion::from_i32[](value: i32) -> Option<Assertion> }
    exact! { fn Assertion::as_str_name[](this: &Assertion) -> &'static str }
    exact! { fn Assertion::from_str_name[](value: &str) -> Option<Assertion> }
    literal! { AssertionFailed { start_ts: u64, key: esker::Bytes, assertion: i32, existing_start_ts: u64, existing_commit_ts: u64 } }
    exact! { fn AssertionFailed::assertion[](this: &AssertionFailed) -> Assertion }
    exact! { fn AssertionFailed::set_assertion[](this: &mut AssertionFailed, value: Assertion) -> () }
    exhaustive! { AssertionLevel { Off = 0, Fast = 1, Strict = 2 } }
    exact! { const AssertionLevel::is_valid[](value: i32) -> bool }
    exact! { fn AssertionLevel::from_i32[](value: i32) -> Option<AssertionLevel> }
    exact! { fn AssertionLevel::as_str_name[](this: &AssertionLevel) -> &'static str }
    exact! { fn AssertionLevel::from_str_name[](value: &str) -> Option<AssertionLevel> }
    literal! { BatchGetRequest { context: Option<Context>, keys: Vec<esker::Bytes>, version: u64, need_commit_ts: bool } }
    literal! { BatchGetResponse { region_error: Option<Box<proto::errorpb::Error>>, pairs: Vec<KvPair>, error: Option<Box<KeyError>> } }
    literal! { BatchRollbackRequest { context: Option<Context>, start_version: u64, keys: Vec<esker::Bytes> } }
    literal! { BatchRollbackResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>> } }
    literal! { CheckSecondaryLocksRequest { context: Option<Context>, keys: Vec<esker::Bytes>, start_version: u64 } }
    literal! { CheckSecondaryLocksResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>>, locks: Vec<LockInfo>, commit_ts: u64 } }
    literal! { CheckTxnStatusRequest { context: Option<Context>, primary_key: esker::Bytes, lock_ts: u64, caller_start_ts: u64, current_ts: u64, rollback_if_not_exist: bool, force_sync_commit: bool, resolving_pessimistic_lock: bool, verify_is_primary: bool } }
    literal! { CheckTxnStatusResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>>, lock_ttl: u64, commit_version: u64, action: i32, lock_info: Option<Box<LockInfo>> } }
    exact! { fn CheckTxnStatusResponse::action[](this: &CheckTxnStatusResponse) -> Action }
    exact! { fn CheckTxnStatusResponse::set_action[](this: &mut CheckTxnStatusResponse, value: Action) -> () }
    exhaustive! { ChecksumAlgorithm { Crc64Xor = 0 } }
    exact! { const ChecksumAlgorithm::is_valid[](value: i32) -> bool }
    exact! { fn ChecksumAlgorithm::from_i32[](value: i32) -> Option<ChecksumAlgorithm> }
    exact! { fn ChecksumAlgorithm::as_str_name[](this: &ChecksumAlgorithm) -> &'static str }
    exact! { fn ChecksumAlgorithm::from_str_name[](value: &str) -> Option<ChecksumAlgorithm> }
    literal! { CleanupRequest { context: Option<Context>, key: esker::Bytes, start_version: u64, current_ts: u64 } }
    literal! { CleanupResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>>, commit_version: u64 } }
    literal! { ClosedRegion { region_id: u64, version: u64, index: u64 } }
    literal! { ClosedTimestampsRequest { context: Option<Context>, store_id: u64, known_ts: u64 } }
    literal! { ClosedTimestampsResponse { region_error: Option<Box<proto::errorpb::Error>>, closed_ts: u64, is_whole: bool, regions: Vec<ClosedRegion> } }
    exhaustive! { CommandPri { Normal = 0, Low = 1, High = 2 } }
    exact! { const CommandPri::is_valid[](value: i32) -> bool }
    exact! { fn CommandPri::from_i32[](value: i32) -> Option<CommandPri> }
    exact! { fn CommandPri::as_str_name[](this: &CommandPri) -> &'static str }
    exact! { fn CommandPri::from_str_name[](value: &str) -> Option<CommandPri> }
    literal! { CommitRequest { context: Option<Context>, start_version: u64, keys: Vec<esker::Bytes>, commit_version: u64, commit_role: i32, primary_key: esker::Bytes, use_async_commit: bool } }
    exact! { fn CommitRequest::commit_role[](this: &CommitRequest) -> CommitRole }
    exact! { fn CommitRequest::set_commit_role[](this: &mut CommitRequest, value: CommitRole) -> () }
    literal! { CommitResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>>, commit_version: u64 } }
    exhaustive! { CommitRole { Unknown = 0, Primary = 1, Secondary = 2 } }
    exact! { const CommitRole::is_valid[](value: i32) -> bool }
    exact! { fn CommitRole::from_i32[](value: i32) -> Option<CommitRole> }
    exact! { fn CommitRole::as_str_name[](this: &CommitRole) -> &'static str }
    exact! { fn CommitRole::from_str_name[](value: &str) -> Option<CommitRole> }
    literal! { CommitTsExpired { start_ts: u64, attempted_commit_ts: u64, key: esker::Bytes, min_commit_ts: u64 } }
    literal! { CommitTsTooLarge { commit_ts: u64 } }
    literal! { Context { region_id: u64, region_epoch: Option<proto::metapb::RegionEpoch>, peer: Option<proto::metapb::Peer>, term: u64, priority: i32, isolation_level: i32, not_fill_cache: bool, replica_read: bool, resolved_locks: Vec<u64>, max_execution_duration_ms: u64, stale_read: bool, disk_full_opt: i32, is_retry_request: bool, api_version: i32, committed_locks: Vec<u64>, request_source: String, busy_threshold_ms: u32, keyspace_id: Option<u32>, cluster_id: u64, write_tag: Option<WriteTag> } }
    exact! { fn Context::priority[](this: &Context) -> CommandPri }
    exact! { fn Context::set_priority[](this: &mut Context, value: CommandPri) -> () }
    exact! { fn Context::isolation_level[](this: &Context) -> IsolationLevel }
    exact! { fn Context::set_isolation_level[](this: &mut Context, value: IsolationLevel) -> () }
    exact! { fn Context::disk_full_opt[](this: &Context) -> DiskFullOpt }
    exact! { fn Context::set_disk_full_opt[](this: &mut Context, value: DiskFullOpt) -> () }
    exact! { fn Context::api_version[](this: &Context) -> ApiVersion }
    exact! { fn Context::set_api_version[](this: &mut Context, value: ApiVersion) -> () }
    exact! { fn Context::keyspace_id[](this: &Context) -> u32 }
    literal! { Deadlock { lock_ts: u64, lock_key: esker::Bytes, deadlock_key_hash: u64, wait_chain: Vec<proto::deadlock::WaitForEntry>, deadlock_key: esker::Bytes } }
    literal! { DeleteRangeRequest { context: Option<Context>, start_key: esker::Bytes, end_key: esker::Bytes, notify_only: bool } }
    literal! { DeleteRangeResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String } }
    exhaustive! { DiskFullOpt { NotAllowedOnFull = 0, AllowedOnAlmostFull = 1, AllowedOnAlreadyFull = 2 } }
    exact! { const DiskFullOpt::is_valid[](value: i32) -> bool }
    exact! { fn DiskFullOpt::from_i32[](value: i32) -> Option<DiskFullOpt> }
    exact! { fn DiskFullOpt::as_str_name[](this: &DiskFullOpt) -> &'static str }
    exact! { fn DiskFullOpt::from_str_name[](value: &str) -> Option<DiskFullOpt> }
    literal! { GcRequest { context: Option<Context>, safe_point: u64 } }
    literal! { GcResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>> } }
    literal! { GetHealthFeedbackRequest { context: Option<Context> } }
    literal! { GetHealthFeedbackResponse { region_error: Option<Box<proto::errorpb::Error>>, health_feedback: Option<HealthFeedback> } }
    literal! { GetLockWaitInfoRequest { context: Option<Context> } }
    literal! { GetLockWaitInfoResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, entries: Vec<proto::deadlock::WaitForEntry> } }
    literal! { GetRequest { context: Option<Context>, key: esker::Bytes, version: u64, need_commit_ts: bool } }
    literal! { GetResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>>, value: esker::Bytes, not_found: bool, commit_ts: u64 } }
    literal! { HealthFeedback { store_id: u64, feedback_seq_no: u64, slow_score: i32 } }
    exhaustive! { IsolationLevel { Si = 0, Rc = 1, RcCheckTs = 2 } }
    exact! { const IsolationLevel::is_valid[](value: i32) -> bool }
    exact! { fn IsolationLevel::from_i32[](value: i32) -> Option<IsolationLevel> }
    exact! { fn IsolationLevel::as_str_name[](this: &IsolationLevel) -> &'static str }
    exact! { fn IsolationLevel::from_str_name[](value: &str) -> Option<IsolationLevel> }
    literal! { KeyError { locked: Option<Box<LockInfo>>, retryable: String, abort: String, conflict: Option<WriteConflict>, already_exist: Option<AlreadyExist>, deadlock: Option<Deadlock>, commit_ts_expired: Option<CommitTsExpired>, txn_not_found: Option<TxnNotFound>, commit_ts_too_large: Option<CommitTsTooLarge>, assertion_failed: Option<AssertionFailed>, primary_mismatch: Option<PrimaryMismatch>, txn_lock_not_found: Option<TxnLockNotFound>, lock_upgrade_conflict: Option<LockUpgradeConflict>, shared_lock_lost: Option<SharedLockLost> } }
    literal! { KeyRange { start_key: esker::Bytes, end_key: esker::Bytes } }
    literal! { KvPair { error: Option<Box<KeyError>>, key: esker::Bytes, value: esker::Bytes, commit_ts: u64 } }
    literal! { LockInfo { primary_lock: esker::Bytes, lock_version: u64, key: esker::Bytes, lock_ttl: u64, txn_size: u64, lock_type: i32, lock_for_update_ts: u64, use_async_commit: bool, min_commit_ts: u64, secondaries: Vec<esker::Bytes>, duration_to_last_update_ms: u64, shared_lock_infos: Vec<LockInfo> } }
    exact! { fn LockInfo::lock_type[](this: &LockInfo) -> Op }
    exact! { fn LockInfo::set_lock_type[](this: &mut LockInfo, value: Op) -> () }
    literal! { LockUpgradeConflict { key: esker::Bytes, start_ts: u64, owner_start_ts: u64, reason: i32 } }
    exact! { fn LockUpgradeConflict::reason[](this: &LockUpgradeConflict) -> proto::kvrpcpb::lock_upgrade_conflict::Reason }
    exact! { fn LockUpgradeConflict::set_reason[](this: &mut LockUpgradeConflict, value: proto::kvrpcpb::lock_upgrade_conflict::Reason) -> () }
    literal! { Mutation { op: i32, key: esker::Bytes, value: esker::Bytes, assertion: i32 } }
    exact! { fn Mutation::op[](this: &Mutation) -> Op }
    exact! { fn Mutation::set_op[](this: &mut Mutation, value: Op) -> () }
    exact! { fn Mutation::assertion[](this: &Mutation) -> Assertion }
    exact! { fn Mutation::set_assertion[](this: &mut Mutation, value: Assertion) -> () }
    literal! { MvccGetByKeyRequest { context: Option<Context>, key: esker::Bytes } }
    literal! { MvccGetByKeyResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, info: Option<MvccInfo> } }
    literal! { MvccGetByStartTsRequest { context: Option<Context>, start_ts: u64 } }
    literal! { MvccGetByStartTsResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, key: esker::Bytes, info: Option<MvccInfo> } }
    literal! { MvccInfo { lock: Option<MvccLock>, writes: Vec<MvccWrite>, values: Vec<MvccValue> } }
    literal! { MvccLock { r#type: i32, start_ts: u64, primary: esker::Bytes, short_value: esker::Bytes, ttl: u64, for_update_ts: u64, txn_size: u64, use_async_commit: bool, secondaries: Vec<esker::Bytes>, rollback_ts: Vec<u64>, last_change_ts: u64, versions_to_last_change: u64 } }
    exact! { fn MvccLock::r#type[](this: &MvccLock) -> Op }
    exact! { fn MvccLock::set_type[](this: &mut MvccLock, value: Op) -> () }
    literal! { MvccValue { start_ts: u64, value: esker::Bytes } }
    literal! { MvccWrite { r#type: i32, start_ts: u64, commit_ts: u64, short_value: esker::Bytes, has_overlapped_rollback: bool, has_gc_fence: bool, gc_fence: u64, last_change_ts: u64, versions_to_last_change: u64 } }
    exact! { fn MvccWrite::r#type[](this: &MvccWrite) -> Op }
    exact! { fn MvccWrite::set_type[](this: &mut MvccWrite, value: Op) -> () }
    exhaustive! { Op { Put = 0, Del = 1, Lock = 2, Rollback = 3, Insert = 4, PessimisticLock = 5, CheckNotExists = 6, SharedLock = 7, SharedPessimisticLock = 8 } }
    exact! { const Op::is_valid[](value: i32) -> bool }
    exact! { fn Op::from_i32[](value: i32) -> Option<Op> }
    exact! { fn Op::as_str_name[](this: &Op) -> &'static str }
    exact! { fn Op::from_str_name[](value: &str) -> Option<Op> }
    literal! { PessimisticLockKeyResult { r#type: i32, value: esker::Bytes, existence: bool, locked_with_conflict_ts: u64, skip_resolving_lock: bool } }
    exact! { fn PessimisticLockKeyResult::r#type[](this: &PessimisticLockKeyResult) -> PessimisticLockKeyResultType }
    exact! { fn PessimisticLockKeyResult::set_type[](this: &mut PessimisticLockKeyResult, value: PessimisticLockKeyResultType) -> () }
    exhaustive! { PessimisticLockKeyResultType { LockResultNormal = 0, LockResultLockedWithConflict = 1, LockResultFailed = 2 } }
    exact! { const PessimisticLockKeyResultType::is_valid[](value: i32) -> bool }
    exact! { fn PessimisticLockKeyResultType::from_i32[](value: i32) -> Option<PessimisticLockKeyResultType> }
    exact! { fn PessimisticLockKeyResultType::as_str_name[](this: &PessimisticLockKeyResultType) -> &'static str }
    exact! { fn PessimisticLockKeyResultType::from_str_name[](value: &str) -> Option<PessimisticLockKeyResultType> }
    literal! { PessimisticLockRequest { context: Option<Context>, mutations: Vec<Mutation>, primary_lock: esker::Bytes, start_version: u64, lock_ttl: u64, for_update_ts: u64, is_first_lock: bool, wait_timeout: i64, force: bool, return_values: bool, min_commit_ts: u64, check_existence: bool, lock_only_if_exists: bool, wake_up_mode: i32 } }
    exact! { fn PessimisticLockRequest::wake_up_mode[](this: &PessimisticLockRequest) -> PessimisticLockWakeUpMode }
    exact! { fn PessimisticLockRequest::set_wake_up_mode[](this: &mut PessimisticLockRequest, value: PessimisticLockWakeUpMode) -> () }
    literal! { PessimisticLockResponse { region_error: Option<Box<proto::errorpb::Error>>, errors: Vec<KeyError>, commit_ts: u64, value: esker::Bytes, values: Vec<esker::Bytes>, not_founds: Vec<bool>, results: Vec<PessimisticLockKeyResult> } }
    exhaustive! { PessimisticLockWakeUpMode { WakeUpModeNormal = 0, WakeUpModeForceLock = 1 } }
    exact! { const PessimisticLockWakeUpMode::is_valid[](value: i32) -> bool }
    exact! { fn PessimisticLockWakeUpMode::from_i32[](value: i32) -> Option<PessimisticLockWakeUpMode> }
    exact! { fn PessimisticLockWakeUpMode::as_str_name[](this: &PessimisticLockWakeUpMode) -> &'static str }
    exact! { fn PessimisticLockWakeUpMode::from_str_name[](value: &str) -> Option<PessimisticLockWakeUpMode> }
    literal! { PessimisticRollbackRequest { context: Option<Context>, start_version: u64, for_update_ts: u64, keys: Vec<esker::Bytes> } }
    literal! { PessimisticRollbackResponse { region_error: Option<Box<proto::errorpb::Error>>, errors: Vec<KeyError> } }
    literal! { PrewriteRequest { context: Option<Context>, mutations: Vec<Mutation>, primary_lock: esker::Bytes, start_version: u64, lock_ttl: u64, skip_constraint_check: bool, pessimistic_actions: Vec<i32>, txn_size: u64, for_update_ts: u64, min_commit_ts: u64, use_async_commit: bool, secondaries: Vec<esker::Bytes>, try_one_pc: bool, max_commit_ts: u64, assertion_level: i32, for_update_ts_constraints: Vec<proto::kvrpcpb::prewrite_request::ForUpdateTsConstraint> } }
    exact! { fn PrewriteRequest::pessimistic_actions['s](this: &'s PrewriteRequest) -> std::iter::FilterMap<std::iter::Cloned<std::slice::Iter<'s, i32>>, fn(i32) -> Option<proto::kvrpcpb::prewrite_request::PessimisticAction>> }
    exact! { fn PrewriteRequest::push_pessimistic_actions[](this: &mut PrewriteRequest, value: proto::kvrpcpb::prewrite_request::PessimisticAction) -> () }
    exact! { fn PrewriteRequest::assertion_level[](this: &PrewriteRequest) -> AssertionLevel }
    exact! { fn PrewriteRequest::set_assertion_level[](this: &mut PrewriteRequest, value: AssertionLevel) -> () }
    literal! { PrewriteResponse { region_error: Option<Box<proto::errorpb::Error>>, errors: Vec<KeyError>, min_commit_ts: u64, one_pc_commit_ts: u64 } }
    literal! { PrimaryMismatch { lock_info: Option<Box<LockInfo>> } }
    literal! { RawBatchDeleteRequest { context: Option<Context>, keys: Vec<esker::Bytes>, cf: String, for_cas: bool } }
    literal! { RawBatchDeleteResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, applied_index: u64 } }
    literal! { RawBatchGetRequest { context: Option<Context>, keys: Vec<esker::Bytes>, cf: String } }
    literal! { RawBatchGetResponse { region_error: Option<Box<proto::errorpb::Error>>, pairs: Vec<KvPair> } }
    literal! { RawBatchPutRequest { context: Option<Context>, pairs: Vec<KvPair>, cf: String, ttl: u64, for_cas: bool, ttls: Vec<u64> } }
    literal! { RawBatchPutResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, applied_index: u64 } }
    literal! { RawBatchScanRequest { context: Option<Context>, ranges: Vec<KeyRange>, each_limit: u32, key_only: bool, cf: String, reverse: bool } }
    literal! { RawBatchScanResponse { region_error: Option<Box<proto::errorpb::Error>>, kvs: Vec<KvPair> } }
    literal! { RawCasRequest { context: Option<Context>, key: esker::Bytes, value: esker::Bytes, previous_not_exist: bool, previous_value: esker::Bytes, cf: String, ttl: u64, delete: bool } }
    literal! { RawCasResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, succeed: bool, previous_not_exist: bool, previous_value: esker::Bytes } }
    literal! { RawChecksumRequest { context: Option<Context>, algorithm: i32, ranges: Vec<KeyRange> } }
    exact! { fn RawChecksumRequest::algorithm[](this: &RawChecksumRequest) -> ChecksumAlgorithm }
    exact! { fn RawChecksumRequest::set_algorithm[](this: &mut RawChecksumRequest, value: ChecksumAlgorithm) -> () }
    literal! { RawChecksumResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, checksum: u64, total_kvs: u64, total_bytes: u64 } }
    literal! { RawDeleteRangeRequest { context: Option<Context>, start_key: esker::Bytes, end_key: esker::Bytes, cf: String } }
    literal! { RawDeleteRangeResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, applied_index: u64 } }
    literal! { RawDeleteRequest { context: Option<Context>, key: esker::Bytes, cf: String, for_cas: bool } }
    literal! { RawDeleteResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, applied_index: u64 } }
    literal! { RawGetKeyTtlRequest { context: Option<Context>, key: esker::Bytes, cf: String } }
    literal! { RawGetKeyTtlResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, ttl: u64, not_found: bool } }
    literal! { RawGetRequest { context: Option<Context>, key: esker::Bytes, cf: String } }
    literal! { RawGetResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, value: esker::Bytes, not_found: bool } }
    literal! { RawPutRequest { context: Option<Context>, key: esker::Bytes, value: esker::Bytes, cf: String, ttl: u64, for_cas: bool } }
    literal! { RawPutResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, applied_index: u64 } }
    literal! { RawScanRequest { context: Option<Context>, start_key: esker::Bytes, limit: u32, key_only: bool, cf: String, reverse: bool, end_key: esker::Bytes } }
    literal! { RawScanResponse { region_error: Option<Box<proto::errorpb::Error>>, kvs: Vec<KvPair> } }
    literal! { ReadIndexRequest { context: Option<Context>, start_ts: u64, ranges: Vec<KeyRange> } }
    literal! { ReadIndexResponse { region_error: Option<Box<proto::errorpb::Error>>, read_index: u64, locked: Option<Box<LockInfo>> } }
    literal! { ResolveLockRequest { context: Option<Context>, start_version: u64, commit_version: u64, txn_infos: Vec<TxnInfo>, keys: Vec<esker::Bytes>, is_async: bool } }
    literal! { ResolveLockResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>> } }
    literal! { ScanLockRequest { context: Option<Context>, max_version: u64, start_key: esker::Bytes, limit: u32, end_key: esker::Bytes } }
    literal! { ScanLockResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>>, locks: Vec<LockInfo> } }
    literal! { ScanRequest { context: Option<Context>, start_key: esker::Bytes, limit: u32, version: u64, key_only: bool, reverse: bool, end_key: esker::Bytes, sample_step: u32 } }
    literal! { ScanResponse { region_error: Option<Box<proto::errorpb::Error>>, pairs: Vec<KvPair>, error: Option<Box<KeyError>> } }
    literal! { SharedLockLost { key: esker::Bytes, start_ts: u64 } }
    literal! { SplitRegionRequest { context: Option<Context>, split_key: esker::Bytes, split_keys: Vec<esker::Bytes>, is_raw_kv: bool } }
    literal! { SplitRegionResponse { region_error: Option<Box<proto::errorpb::Error>>, left: Option<Box<proto::metapb::Region>>, right: Option<Box<proto::metapb::Region>>, regions: Vec<proto::metapb::Region>, errors: Vec<KeyError> } }
    literal! { StoreSafeTsRequest { key_range: Option<KeyRange>, context: Option<Context> } }
    literal! { StoreSafeTsResponse { safe_ts: u64, region_error: Option<Box<proto::errorpb::Error>> } }
    literal! { TxnHeartBeatRequest { context: Option<Context>, primary_lock: esker::Bytes, start_version: u64, advise_lock_ttl: u64, min_commit_ts: u64 } }
    literal! { TxnHeartBeatResponse { region_error: Option<Box<proto::errorpb::Error>>, error: Option<Box<KeyError>>, lock_ttl: u64 } }
    literal! { TxnInfo { txn: u64, status: u64 } }
    literal! { TxnLockNotFound { key: esker::Bytes } }
    literal! { TxnNotFound { start_ts: u64, primary_key: esker::Bytes } }
    literal! { UnsafeDestroyRangeRequest { context: Option<Context>, start_key: esker::Bytes, end_key: esker::Bytes } }
    literal! { UnsafeDestroyRangeResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String } }
    literal! { WriteConflict { start_ts: u64, conflict_ts: u64, key: esker::Bytes, primary: esker::Bytes, conflict_commit_ts: u64, reason: i32 } }
    exact! { fn WriteConflict::reason[](this: &WriteConflict) -> proto::kvrpcpb::write_conflict::Reason }
    exact! { fn WriteConflict::set_reason[](this: &mut WriteConflict, value: proto::kvrpcpb::write_conflict::Reason) -> () }
    literal! { WriteTag { client: u64, sequence: u64, horizon: u64 } }
    implements! { Action, ApiVersion, Assertion, AssertionLevel, ChecksumAlgorithm, CommandPri, CommitRole, DiskFullOpt, IsolationLevel, Op, PessimisticLockKeyResultType, PessimisticLockWakeUpMode: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { AlreadyExist, AssertionFailed, BatchGetRequest, BatchRollbackRequest, CheckSecondaryLocksRequest, CheckTxnStatusRequest, CleanupRequest, ClosedTimestampsRequest, CommitRequest, CommitTsExpired, Context, DeleteRangeRequest, GcRequest, GetHealthFeedbackRequest, GetLockWaitInfoRequest, GetRequest, KeyRange, LockUpgradeConflict, Mutation, MvccGetByKeyRequest, MvccGetByStartTsRequest, MvccLock, MvccValue, MvccWrite, PessimisticLockKeyResult, PessimisticRollbackRequest, RawBatchDeleteRequest, RawBatchGetRequest, RawCasRequest, RawDeleteRangeRequest, RawDeleteRequest, RawGetKeyTtlRequest, RawGetRequest, RawPutRequest, RawScanRequest, ScanLockRequest, ScanRequest, SharedLockLost, SplitRegionRequest, StoreSafeTsRequest, TxnHeartBeatRequest, TxnLockNotFound, TxnNotFound, UnsafeDestroyRangeRequest, WriteConflict: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { BatchGetResponse, BatchRollbackResponse, CheckSecondaryLocksResponse, CheckTxnStatusResponse, CleanupResponse, ClosedTimestampsResponse, CommitResponse, Deadlock, DeleteRangeResponse, GcResponse, GetHealthFeedbackResponse, GetLockWaitInfoResponse, GetResponse, KeyError, KvPair, LockInfo, MvccGetByKeyResponse, MvccGetByStartTsResponse, MvccInfo, PessimisticLockRequest, PessimisticLockResponse, PessimisticRollbackResponse, PrewriteRequest, PrewriteResponse, PrimaryMismatch, RawBatchDeleteResponse, RawBatchGetResponse, RawBatchPutRequest, RawBatchPutResponse, RawBatchScanRequest, RawBatchScanResponse, RawCasResponse, RawChecksumRequest, RawChecksumResponse, RawDeleteRangeResponse, RawDeleteResponse, RawGetKeyTtlResponse, RawGetResponse, RawPutResponse, RawScanResponse, ReadIndexRequest, ReadIndexResponse, ResolveLockRequest, ResolveLockResponse, ScanLockResponse, ScanResponse, SplitRegionResponse, StoreSafeTsResponse, TxnHeartBeatResponse, UnsafeDestroyRangeResponse: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { ClosedRegion, CommitTsTooLarge, HealthFeedback, TxnInfo, WriteTag: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { i32: From<Action> + From<ApiVersion> + From<Assertion> + From<AssertionLevel> + From<ChecksumAlgorithm> + From<CommandPri> + From<CommitRole> + From<DiskFullOpt> + From<IsolationLevel> + From<Op> + From<PessimisticLockKeyResultType> + From<PessimisticLockWakeUpMode> }
};

const _: () = {
    use ::esker::client::proto::kvrpcpb::lock_upgrade_conflict::*;
    exhaustive! { Reason { Unknown = 0, DuplicateInFlight = 1, SecondUpgrader = 2 } }
    exact! { const Reason::is_valid[](value: i32) -> bool }
    exact! { fn Reason::from_i32[](value: i32) -> Option<Reason> }
    exact! { fn Reason::as_str_name[](this: &Reason) -> &'static str }
    exact! { fn Reason::from_str_name[](value: &str) -> Option<Reason> }
    implements! { Reason: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { i32: From<Reason> }
};

const _: () = {
    use ::esker::client::proto::kvrpcpb::prewrite_request::*;
    literal! { ForUpdateTsConstraint { index: u32, expected_for_update_ts: u64 } }
    exhaustive! { PessimisticAction { SkipPessimisticCheck = 0, DoPessimisticCheck = 1, DoConstraintCheck = 2 } }
    exact! { const PessimisticAction::is_valid[](value: i32) -> bool }
    exact! { fn PessimisticAction::from_i32[](value: i32) -> Option<PessimisticAction> }
    exact! { fn PessimisticAction::as_str_name[](this: &PessimisticAction) -> &'static str }
    exact! { fn PessimisticAction::from_str_name[](value: &str) -> Option<PessimisticAction> }
    implements! { ForUpdateTsConstraint: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { PessimisticAction: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { i32: From<PessimisticAction> }
};

const _: () = {
    use ::esker::client::proto::kvrpcpb::write_conflict::*;
    exhaustive! { Reason { Unknown = 0, Optimistic = 1, PessimisticRetry = 2, SelfRolledBack = 3, RcCheckTs = 4, LazyUniquenessCheck = 5, NotLockedKeyConflict = 6 } }
    exact! { const Reason::is_valid[](value: i32) -> bool }
    exact! { fn Reason::from_i32[](value: i32) -> Option<Reason> }
    exact! { fn Reason::as_str_name[](this: &Reason) -> &'static str }
    exact! { fn Reason::from_str_name[](value: &str) -> Option<Reason> }
    implements! { Reason: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { i32: From<Reason> }
};

const _: () = {
    use ::esker::client::proto::metapb::*;
    literal! { Cluster { id: u64, max_peer_count: u32 } }
    exhaustive! { NodeState { Preparing = 0, Serving = 1, Removing = 2, Removed = 3 } }
    exact! { const NodeState::is_valid[](value: i32) -> bool }
    exact! { fn NodeState::from_i32[](value: i32) -> Option<NodeState> }
    exact! { fn NodeState::as_str_name[](this: &NodeState) -> &'static str }
    exact! { fn NodeState::from_str_name[](value: &str) -> Option<NodeState> }
    literal! { Peer { id: u64, store_id: u64, role: i32, is_witness: bool } }
    exact! { fn Peer::role[](this: &Peer) -> PeerRole }
    exact! { fn Peer::set_role[](this: &mut Peer, value: PeerRole) -> () }
    exhaustive! { PeerRole { Voter = 0, Learner = 1, IncomingVoter = 2, DemotingVoter = 3 } }
    exact! { const PeerRole::is_valid[](value: i32) -> bool }
    exact! { fn PeerRole::from_i32[](value: i32) -> Option<PeerRole> }
    exact! { fn PeerRole::as_str_name[](this: &PeerRole) -> &'static str }
    exact! { fn PeerRole::from_str_name[](value: &str) -> Option<PeerRole> }
    literal! { Region { id: u64, start_key: esker::Bytes, end_key: esker::Bytes, region_epoch: Option<RegionEpoch>, peers: Vec<Peer> } }
    literal! { RegionEpoch { conf_ver: u64, version: u64 } }
    literal! { Store { id: u64, address: String, state: i32, labels: Vec<StoreLabel>, version: String, peer_address: String, status_address: String, git_hash: String, start_timestamp: i64, deploy_path: String, last_heartbeat: i64, physically_destroyed: bool, node_state: i32, esker_memory: Option<StoreMemory> } }
    exact! { fn Store::state[](this: &Store) -> StoreState }
    exact! { fn Store::set_state[](this: &mut Store, value: StoreState) -> () }
    exact! { fn Store::node_state[](this: &Store) -> NodeState }
    exact! { fn Store::set_node_state[](this: &mut Store, value: NodeState) -> () }
    literal! { StoreLabel { key: String, value: String } }
    literal! { StoreMemory { lineage: u64, generation: u64, log_sequence: u64, start: u64 } }
    exhaustive! { StoreState { Up = 0, Offline = 1, Tombstone = 2 } }
    exact! { const StoreState::is_valid[](value: i32) -> bool }
    exact! { fn StoreState::from_i32[](value: i32) -> Option<StoreState> }
    exact! { fn StoreState::as_str_name[](this: &StoreState) -> &'static str }
    exact! { fn StoreState::from_str_name[](value: &str) -> Option<StoreState> }
    implements! { Cluster, StoreMemory: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { NodeState, StoreState: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { Peer: Clone + Copy + Debug + Default + Eq + From<&'static model::Peer> + From<model::Peer> + From<model::PeerLocation> + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { PeerRole: Clone + Copy + Debug + Default + Eq + From<model::Role> + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { Region: Clone + Debug + Default + From<&'static model::Region> + From<model::Region> + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { RegionEpoch: Clone + Copy + Debug + Default + Eq + From<model::Epoch> + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { Store: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { StoreLabel: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { i32: From<NodeState> + From<PeerRole> + From<StoreState> }
};

const _: () = {
    use ::esker::client::proto::mvccpb::*;
    literal! { KeyValue { key: esker::Bytes, create_revision: i64, mod_revision: i64, version: i64, value: esker::Bytes, lease: i64 } }
    implements! { KeyValue: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
};

const _: () = {
    use ::esker::client::proto::pdpb::*;
    literal! { AdvanceGcSafePointRequest { header: Option<RequestHeader>, keyspace_scope: Option<KeyspaceScope>, target: u64 } }
    literal! { AdvanceGcSafePointResponse { header: Option<ResponseHeader>, old_gc_safe_point: u64, new_gc_safe_point: u64 } }
    literal! { AdvanceTxnSafePointRequest { header: Option<RequestHeader>, keyspace_scope: Option<KeyspaceScope>, target: u64 } }
    literal! { AdvanceTxnSafePointResponse { header: Option<ResponseHeader>, old_txn_safe_point: u64, new_txn_safe_point: u64, blocker_description: String } }
    literal! { AllocIdRequest { header: Option<RequestHeader>, count: u32 } }
    literal! { AllocIdResponse { header: Option<ResponseHeader>, id: u64, count: u32 } }
    literal! { AskBatchSplitRequest { header: Option<RequestHeader>, region: Option<proto::metapb::Region>, split_count: u32, reason: i32 } }
    exact! { fn AskBatchSplitRequest::reason[](this: &AskBatchSplitRequest) -> SplitReason }
    exact! { fn AskBatchSplitRequest::set_reason[](this: &mut AskBatchSplitRequest, value: SplitReason) -> () }
    literal! { AskBatchSplitResponse { header: Option<ResponseHeader>, ids: Vec<SplitId> } }
    literal! { AskSplitRequest { header: Option<RequestHeader>, region: Option<proto::metapb::Region> } }
    literal! { AskSplitResponse { header: Option<ResponseHeader>, new_region_id: u64, new_peer_ids: Vec<u64> } }
    literal! { BatchScanRegionsRequest { header: Option<RequestHeader>, need_buckets: bool, ranges: Vec<KeyRange>, limit: i32, contain_all_key_range: bool } }
    literal! { BatchScanRegionsResponse { header: Option<ResponseHeader>, regions: Vec<Region> } }
    literal! { BootstrapRequest { header: Option<RequestHeader>, store: Option<proto::metapb::Store>, region: Option<proto::metapb::Region> } }
    literal! { BootstrapResponse { header: Option<ResponseHeader> } }
    literal! { ChangePeer { peer: Option<proto::metapb::Peer>, change_type: i32 } }
    exact! { fn ChangePeer::change_type[](this: &ChangePeer) -> proto::eraftpb::ConfChangeType }
    exact! { fn ChangePeer::set_change_type[](this: &mut ChangePeer, value: proto::eraftpb::ConfChangeType) -> () }
    literal! { ChangePeerV2 { changes: Vec<ChangePeer> } }
    exhaustive! { CheckPolicy { Scan = 0, Approximate = 1, Usekey = 2 } }
    exact! { const CheckPolicy::is_valid[](value: i32) -> bool }
    exact! { fn CheckPolicy::from_i32[](value: i32) -> Option<CheckPolicy> }
    exact! { fn CheckPolicy::as_str_name[](this: &CheckPolicy) -> &'static str }
    exact! { fn CheckPolicy::from_str_name[](value: &str) -> Option<CheckPolicy> }
    literal! { DeleteGcBarrierRequest { header: Option<RequestHeader>, keyspace_scope: Option<KeyspaceScope>, barrier_id: String } }
    literal! { DeleteGcBarrierResponse { header: Option<ResponseHeader>, deleted_barrier_info: Option<GcBarrierInfo> } }
    literal! { Error { r#type: i32, message: String } }
    exact! { fn Error::r#type[](this: &Error) -> ErrorType }
    exact! { fn Error::set_type[](this: &mut Error, value: ErrorType) -> () }
    exhaustive! { ErrorType {
        Ok = 0,
        Unknown = 1,
        NotBootstrapped = 2,
        StoreTombstone = 3,
        AlreadyBootstrapped = 4,
        IncompatibleVersion = 5,
        RegionNotFound = 6,
        GlobalConfigNotFound = 7,
        DuplicatedEntry = 8,
        EntryNotFound = 9,
        InvalidValue = 10,
        DataCompacted = 11,
        RegionsNotContainAllKeyRange = 12,
    } }
    exact! { const ErrorType::is_valid[](value: i32) -> bool }
    exact! { fn ErrorType::from_i32[](value: i32) -> Option<ErrorType> }
    exact! { fn ErrorType::as_str_name[](this: &ErrorType) -> &'static str }
    exact! { fn ErrorType::from_str_name[](value: &str) -> Option<ErrorType> }
    exhaustive! { EventType { Put = 0, Delete = 1 } }
    exact! { const EventType::is_valid[](value: i32) -> bool }
    exact! { fn EventType::from_i32[](value: i32) -> Option<EventType> }
    exact! { fn EventType::as_str_name[](this: &EventType) -> &'static str }
    exact! { fn EventType::from_str_name[](value: &str) -> Option<EventType> }
    literal! { GcBarrierInfo { barrier_id: String, barrier_ts: u64, ttl_seconds: i64 } }
    literal! { GcState { keyspace_scope: Option<KeyspaceScope>, is_keyspace_level_gc: bool, txn_safe_point: u64, gc_safe_point: u64, gc_barriers: Vec<GcBarrierInfo> } }
    literal! { GetAllStoresRequest { header: Option<RequestHeader>, exclude_tombstone_stores: bool } }
    literal! { GetAllStoresResponse { header: Option<ResponseHeader>, stores: Vec<proto::metapb::Store> } }
    literal! { GetClusterConfigRequest { header: Option<RequestHeader> } }
    literal! { GetClusterConfigResponse { header: Option<ResponseHeader>, cluster: Option<proto::metapb::Cluster> } }
    literal! { GetClusterInfoRequest { header: Option<ResponseHeader> } }
    literal! { GetClusterInfoResponse { header: Option<ResponseHeader>, service_modes: Vec<i32>, tso_urls: Vec<String> } }
    exact! { fn GetClusterInfoResponse::service_modes['s](this: &'s GetClusterInfoResponse) -> std::iter::FilterMap<std::iter::Cloned<std::slice::Iter<'s, i32>>, fn(i32) -> Option<ServiceMode>> }
    exact! { fn GetClusterInfoResponse::push_service_modes[](this: &mut GetClusterInfoResponse, value: ServiceMode) -> () }
    literal! { GetExternalTimestampRequest { header: Option<RequestHeader> } }
    literal! { GetExternalTimestampResponse { header: Option<ResponseHeader>, timestamp: u64 } }
    literal! { GetGcSafePointRequest { header: Option<RequestHeader> } }
    literal! { GetGcSafePointResponse { header: Option<ResponseHeader>, safe_point: u64 } }
    literal! { GetGcStateRequest { header: Option<RequestHeader>, keyspace_scope: Option<KeyspaceScope>, exclude_gc_barriers: bool } }
    literal! { GetGcStateResponse { header: Option<ResponseHeader>, gc_state: Option<GcState> } }
    literal! { GetMembersRequest { header: Option<RequestHeader> } }
    literal! { GetMembersResponse { header: Option<ResponseHeader>, members: Vec<Member>, leader: Option<Member>, etcd_leader: Option<Member>, tso_allocator_leaders: std::collections::HashMap<String, Member> } }
    literal! { GetMinTsRequest { header: Option<RequestHeader> } }
    literal! { GetMinTsResponse { header: Option<ResponseHeader>, timestamp: Option<Timestamp> } }
    literal! { GetOperatorRequest { header: Option<RequestHeader>, region_id: u64 } }
    literal! { GetOperatorResponse { header: Option<ResponseHeader>, region_id: u64, desc: esker::Bytes, status: i32, kind: esker::Bytes } }
    exact! { fn GetOperatorResponse::status[](this: &GetOperatorResponse) -> OperatorStatus }
    exact! { fn GetOperatorResponse::set_status[](this: &mut GetOperatorResponse, value: OperatorStatus) -> () }
    literal! { GetRegionByIdRequest { header: Option<RequestHeader>, region_id: u64, need_buckets: bool } }
    literal! { GetRegionRequest { header: Option<RequestHeader>, region_key: esker::Bytes, need_buckets: bool } }
    literal! { GetRegionResponse { header: Option<ResponseHeader>, region: Option<proto::metapb::Region>, leader: Option<proto::metapb::Peer>, down_peers: Vec<PeerStats>, pending_peers: Vec<proto::metapb::Peer> } }
    literal! { GetStoreRequest { header: Option<RequestHeader>, store_id: u64 } }
    literal! { GetStoreResponse { header: Option<ResponseHeader>, store: Option<proto::metapb::Store>, stats: Option<StoreStats> } }
    literal! { GlobalConfigItem { name: String, value: String, error: Option<Error>, kind: i32, payload: esker::Bytes } }
    exact! { fn GlobalConfigItem::kind[](this: &GlobalConfigItem) -> EventType }
    exact! { fn GlobalConfigItem::set_kind[](this: &mut GlobalConfigItem, value: EventType) -> () }
    literal! { IsBootstrappedRequest { header: Option<RequestHeader> } }
    literal! { IsBootstrappedResponse { header: Option<ResponseHeader>, bootstrapped: bool } }
    literal! { KeyRange { start_key: esker::Bytes, end_key: esker::Bytes } }
    literal! { KeyspaceScope { keyspace_id: Option<u32> } }
    exact! { fn KeyspaceScope::keyspace_id[](this: &KeyspaceScope) -> u32 }
    literal! { LoadGlobalConfigRequest { names: Vec<String>, config_path: String } }
    literal! { LoadGlobalConfigResponse { items: Vec<GlobalConfigItem>, revision: i64 } }
    literal! { Member { name: String, member_id: u64, peer_urls: Vec<String>, client_urls: Vec<String>, leader_priority: i32, deploy_path: String, binary_version: String, git_hash: String, dc_location: String } }
    literal! { Merge { target: Option<proto::metapb::Region> } }
    exhaustive! { OperatorStatus { Success = 0, Timeout = 1, Cancel = 2, Replace = 3, Running = 4 } }
    exact! { const OperatorStatus::is_valid[](value: i32) -> bool }
    exact! { fn OperatorStatus::from_i32[](value: i32) -> Option<OperatorStatus> }
    exact! { fn OperatorStatus::as_str_name[](this: &OperatorStatus) -> &'static str }
    exact! { fn OperatorStatus::from_str_name[](value: &str) -> Option<OperatorStatus> }
    literal! { PeerStats { peer: Option<proto::metapb::Peer>, down_seconds: u64 } }
    literal! { PutClusterConfigRequest { header: Option<RequestHeader>, cluster: Option<proto::metapb::Cluster> } }
    literal! { PutClusterConfigResponse { header: Option<ResponseHeader> } }
    literal! { PutStoreRequest { header: Option<RequestHeader>, store: Option<proto::metapb::Store>, esker_replace: bool } }
    literal! { PutStoreResponse { header: Option<ResponseHeader> } }
    literal! { QueryRegionRequest { header: Option<RequestHeader>, need_buckets: bool, ids: Vec<u64>, keys: Vec<esker::Bytes>, prev_keys: Vec<esker::Bytes> } }
    literal! { QueryRegionResponse { header: Option<ResponseHeader>, key_id_map: Vec<u64>, prev_key_id_map: Vec<u64>, regions_by_id: std::collections::HashMap<u64, RegionResponse> } }
    literal! { Region { region: Option<proto::metapb::Region>, leader: Option<proto::metapb::Peer>, down_peers: Vec<PeerStats>, pending_peers: Vec<proto::metapb::Peer> } }
    literal! { RegionHeartbeatRequest { header: Option<RequestHeader>, region: Option<proto::metapb::Region>, leader: Option<proto::metapb::Peer>, down_peers: Vec<PeerStats>, pending_peers: Vec<proto::metapb::Peer>, bytes_written: u64, bytes_read: u64, keys_written: u64, keys_read: u64, approximate_size: u64, interval: Option<TimeInterval>, approximate_keys: u64, term: u64, cpu_usage: u64, approximate_kv_size: u64, esker_requests_per_second: Option<u64>, esker_absorbed: Vec<u64>, esker_rests: bool } }
    exact! { fn RegionHeartbeatRequest::esker_requests_per_second[](this: &RegionHeartbeatRequest) -> u64 }
    literal! { RegionHeartbeatResponse { header: Option<ResponseHeader>, change_peer: Option<ChangePeer>, transfer_leader: Option<TransferLeader>, region_id: u64, region_epoch: Option<proto::metapb::RegionEpoch>, target_peer: Option<proto::metapb::Peer>, merge: Option<Merge>, split_region: Option<SplitRegion>, change_peer_v2: Option<ChangePeerV2> } }
    literal! { RegionResponse { region: Option<proto::metapb::Region>, leader: Option<proto::metapb::Peer>, down_peers: Vec<PeerStats>, pending_peers: Vec<proto::metapb::Peer> } }
    literal! { ReportBatchSplitRequest { header: Option<RequestHeader>, regions: Vec<proto::metapb::Region> } }
    literal! { ReportBatchSplitResponse { header: Option<ResponseHeader> } }
    literal! { RequestHeader { cluster_id: u64, sender_id: u64, caller_id: String, caller_component: String } }
    literal! { ResponseHeader { cluster_id: u64, error: Option<Error> } }
    literal! { ScanRegionsRequest { header: Option<RequestHeader>, start_key: esker::Bytes, limit: i32, end_key: esker::Bytes } }
    literal! { ScanRegionsResponse { header: Option<ResponseHeader>, region_metas: Vec<proto::metapb::Region>, leaders: Vec<proto::metapb::Peer>, regions: Vec<Region> } }
    literal! { ScatterRegionRequest { header: Option<RequestHeader>, region_id: u64, region: Option<proto::metapb::Region>, leader: Option<proto::metapb::Peer>, group: String, regions_id: Vec<u64>, retry_limit: u64, skip_store_limit: bool } }
    literal! { ScatterRegionResponse { header: Option<ResponseHeader>, finished_percentage: u64, failed_regions_id: Vec<u64> } }
    exhaustive! { ServiceMode { UnknownSvcMode = 0, PdSvcMode = 1, ApiSvcMode = 2 } }
    exact! { const ServiceMode::is_valid[](value: i32) -> bool }
    exact! { fn ServiceMode::from_i32[](value: i32) -> Option<ServiceMode> }
    exact! { fn ServiceMode::as_str_name[](this: &ServiceMode) -> &'static str }
    exact! { fn ServiceMode::from_str_name[](value: &str) -> Option<ServiceMode> }
    literal! { SetExternalTimestampRequest { header: Option<RequestHeader>, timestamp: u64 } }
    literal! { SetExternalTimestampResponse { header: Option<ResponseHeader> } }
    literal! { SetGcBarrierRequest { header: Option<RequestHeader>, keyspace_scope: Option<KeyspaceScope>, barrier_id: String, barrier_ts: u64, ttl_seconds: i64 } }
    literal! { SetGcBarrierResponse { header: Option<ResponseHeader>, new_barrier_info: Option<GcBarrierInfo> } }
    literal! { SplitAndScatterRegionsRequest { header: Option<RequestHeader>, split_keys: Vec<esker::Bytes>, group: String, retry_limit: u64 } }
    literal! { SplitAndScatterRegionsResponse { header: Option<ResponseHeader>, split_finished_percentage: u64, scatter_finished_percentage: u64, regions_id: Vec<u64> } }
    literal! { SplitId { new_region_id: u64, new_peer_ids: Vec<u64> } }
    exhaustive! { SplitReason { Admin = 0, Size = 1, Load = 2 } }
    exact! { const SplitReason::is_valid[](value: i32) -> bool }
    exact! { fn SplitReason::from_i32[](value: i32) -> Option<SplitReason> }
    exact! { fn SplitReason::as_str_name[](this: &SplitReason) -> &'static str }
    exact! { fn SplitReason::from_str_name[](value: &str) -> Option<SplitReason> }
    literal! { SplitRegion { policy: i32, keys: Vec<esker::Bytes> } }
    exact! { fn SplitRegion::policy[](this: &SplitRegion) -> CheckPolicy }
    exact! { fn SplitRegion::set_policy[](this: &mut SplitRegion, value: CheckPolicy) -> () }
    literal! { SplitRegionsRequest { header: Option<RequestHeader>, split_keys: Vec<esker::Bytes>, retry_limit: u64 } }
    literal! { SplitRegionsResponse { header: Option<ResponseHeader>, finished_percentage: u64, regions_id: Vec<u64> } }
    literal! { StoreGlobalConfigRequest { changes: Vec<GlobalConfigItem>, config_path: String } }
    literal! { StoreGlobalConfigResponse { error: Option<Error> } }
    literal! { StoreHeartbeatRequest { header: Option<RequestHeader>, stats: Option<StoreStats> } }
    literal! { StoreHeartbeatResponse { header: Option<ResponseHeader>, state: i32 } }
    exact! { fn StoreHeartbeatResponse::state[](this: &StoreHeartbeatResponse) -> proto::metapb::NodeState }
    exact! { fn StoreHeartbeatResponse::set_state[](this: &mut StoreHeartbeatResponse, value: proto::metapb::NodeState) -> () }
    literal! { StoreStats { store_id: u64, capacity: u64, available: u64, region_count: u32, sending_snap_count: u32, receiving_snap_count: u32, start_time: u32, applying_snap_count: u32, is_busy: bool, used_size: u64, bytes_written: u64, keys_written: u64, bytes_read: u64, keys_read: u64, interval: Option<TimeInterval>, slow_score: u64, damaged_regions_id: Vec<u64>, is_apply_busy: bool, is_grpc_paused: bool, total_memory: u64, used_memory: u64, esker_log_sequence: u64, esker_damage: String, esker_start: u64, esker_generation: u64, esker_log_write_us: u64, is_stopping: bool } }
    literal! { TimeInterval { start_timestamp: u64, end_timestamp: u64 } }
    literal! { Timestamp { physical: i64, logical: i64, suffix_bits: u32 } }
    literal! { TransferLeader { peer: Option<proto::metapb::Peer>, peers: Vec<proto::metapb::Peer> } }
    literal! { TsoRequest { header: Option<RequestHeader>, count: u32, dc_location: String } }
    literal! { TsoResponse { header: Option<ResponseHeader>, count: u32, timestamp: Option<Timestamp> } }
    literal! { UpdateGcSafePointRequest { header: Option<RequestHeader>, safe_point: u64 } }
    literal! { UpdateGcSafePointResponse { header: Option<ResponseHeader>, new_safe_point: u64 } }
    literal! { UpdateServiceGcSafePointRequest { header: Option<RequestHeader>, service_id: esker::Bytes, ttl: i64, safe_point: u64 } }
    literal! { UpdateServiceGcSafePointResponse { header: Option<ResponseHeader>, service_id: esker::Bytes, ttl: i64, min_safe_point: u64 } }
    literal! { WatchGlobalConfigRequest { config_path: String, revision: i64 } }
    literal! { WatchGlobalConfigResponse { changes: Vec<GlobalConfigItem>, revision: i64, header: Option<ResponseHeader> } }
    implements! { AdvanceGcSafePointRequest, AdvanceGcSafePointResponse, AdvanceTxnSafePointRequest, AdvanceTxnSafePointResponse, AllocIdRequest, AllocIdResponse, AskSplitResponse, BootstrapResponse, DeleteGcBarrierRequest, DeleteGcBarrierResponse, Error, GcBarrierInfo, GetAllStoresRequest, GetClusterConfigRequest, GetClusterConfigResponse, GetClusterInfoRequest, GetClusterInfoResponse, GetExternalTimestampRequest, GetExternalTimestampResponse, GetGcSafePointRequest, GetGcSafePointResponse, GetGcStateRequest, GetMembersRequest, GetMinTsRequest, GetMinTsResponse, GetOperatorRequest, GetOperatorResponse, GetRegionByIdRequest, GetRegionRequest, GetStoreRequest, GlobalConfigItem, IsBootstrappedRequest, IsBootstrappedResponse, KeyRange, LoadGlobalConfigRequest, Member, PutClusterConfigRequest, PutClusterConfigResponse, PutStoreResponse, QueryRegionRequest, ReportBatchSplitResponse, RequestHeader, ResponseHeader, ScanRegionsRequest, ScatterRegionResponse, SetExternalTimestampRequest, SetExternalTimestampResponse, SetGcBarrierRequest, SetGcBarrierResponse, SplitAndScatterRegionsRequest, SplitAndScatterRegionsResponse, SplitId, SplitRegion, SplitRegionsRequest, SplitRegionsResponse, StoreGlobalConfigResponse, StoreHeartbeatRequest, StoreHeartbeatResponse, StoreStats, TsoRequest, TsoResponse, UpdateGcSafePointRequest, UpdateGcSafePointResponse, UpdateServiceGcSafePointRequest, UpdateServiceGcSafePointResponse, WatchGlobalConfigRequest: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { AskBatchSplitRequest, AskBatchSplitResponse, AskSplitRequest, BatchScanRegionsRequest, BatchScanRegionsResponse, BootstrapRequest, ChangePeerV2, GcState, GetAllStoresResponse, GetGcStateResponse, GetMembersResponse, GetRegionResponse, GetStoreResponse, LoadGlobalConfigResponse, Merge, PutStoreRequest, QueryRegionResponse, Region, RegionResponse, ReportBatchSplitRequest, ScanRegionsResponse, ScatterRegionRequest, StoreGlobalConfigRequest, TransferLeader, WatchGlobalConfigResponse: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { ChangePeer: Clone + Copy + Debug + Default + Eq + From<model::PeerChange> + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { CheckPolicy, ErrorType, EventType, OperatorStatus, ServiceMode, SplitReason: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<i32> + Unpin + UnwindSafe }
    implements! { KeyspaceScope, PeerStats, TimeInterval: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { RegionHeartbeatRequest: Clone + Debug + Default + From<model::RegionReport> + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { RegionHeartbeatResponse: Clone + Debug + Default + From<&'static model::SchedulingCommand> + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { Timestamp: Clone + Copy + Debug + Default + Eq + From<model::Timestamp> + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { i32: From<CheckPolicy> + From<ErrorType> + From<EventType> + From<OperatorStatus> + From<ServiceMode> + From<SplitReason> }
};

const _: () = {
    use ::esker::client::proto::pdpb::*;
    service! { pd_client::PdClient, pd_server::PdServer, pd_server::Pd;
        get_cluster_info(GetClusterInfoRequest) -> (GetClusterInfoResponse)
        get_members(GetMembersRequest) -> (GetMembersResponse)
        tso[TsoRequest] -> [TsoResponse]
        bootstrap(BootstrapRequest) -> (BootstrapResponse)
        is_bootstrapped(IsBootstrappedRequest) -> (IsBootstrappedResponse)
        alloc_id(AllocIdRequest) -> (AllocIdResponse)
        get_store(GetStoreRequest) -> (GetStoreResponse)
        put_store(PutStoreRequest) -> (PutStoreResponse)
        get_all_stores(GetAllStoresRequest) -> (GetAllStoresResponse)
        store_heartbeat(StoreHeartbeatRequest) -> (StoreHeartbeatResponse)
        region_heartbeat[RegionHeartbeatRequest] -> [RegionHeartbeatResponse]
        get_region(GetRegionRequest) -> (GetRegionResponse)
        get_prev_region(GetRegionRequest) -> (GetRegionResponse)
        get_region_by_id(GetRegionByIdRequest) -> (GetRegionResponse)
        query_region[QueryRegionRequest] -> [QueryRegionResponse]
        scan_regions(ScanRegionsRequest) -> (ScanRegionsResponse)
        batch_scan_regions(BatchScanRegionsRequest) -> (BatchScanRegionsResponse)
        ask_split(AskSplitRequest) -> (AskSplitResponse)
        ask_batch_split(AskBatchSplitRequest) -> (AskBatchSplitResponse)
        report_batch_split(ReportBatchSplitRequest) -> (ReportBatchSplitResponse)
        get_cluster_config(GetClusterConfigRequest) -> (GetClusterConfigResponse)
        put_cluster_config(PutClusterConfigRequest) -> (PutClusterConfigResponse)
        scatter_region(ScatterRegionRequest) -> (ScatterRegionResponse)
        get_gc_safe_point(GetGcSafePointRequest) -> (GetGcSafePointResponse)
        update_gc_safe_point(UpdateGcSafePointRequest) -> (UpdateGcSafePointResponse)
        update_service_gc_safe_point(UpdateServiceGcSafePointRequest) -> (UpdateServiceGcSafePointResponse)
        advance_gc_safe_point(AdvanceGcSafePointRequest) -> (AdvanceGcSafePointResponse)
        advance_txn_safe_point(AdvanceTxnSafePointRequest) -> (AdvanceTxnSafePointResponse)
        set_gc_barrier(SetGcBarrierRequest) -> (SetGcBarrierResponse)
        delete_gc_barrier(DeleteGcBarrierRequest) -> (DeleteGcBarrierResponse)
        get_gc_state(GetGcStateRequest) -> (GetGcStateResponse)
        get_operator(GetOperatorRequest) -> (GetOperatorResponse)
        split_regions(SplitRegionsRequest) -> (SplitRegionsResponse)
        split_and_scatter_regions(SplitAndScatterRegionsRequest) -> (SplitAndScatterRegionsResponse)
        store_global_config(StoreGlobalConfigRequest) -> (StoreGlobalConfigResponse)
        load_global_config(LoadGlobalConfigRequest) -> (LoadGlobalConfigResponse)
        watch_global_config(WatchGlobalConfigRequest) -> [WatchGlobalConfigResponse]
        set_external_timestamp(SetExternalTimestampRequest) -> (SetExternalTimestampResponse)
        get_external_timestamp(GetExternalTimestampRequest) -> (GetExternalTimestampResponse)
        get_min_ts(GetMinTsRequest) -> (GetMinTsResponse)
    }
};

const _: () = {
    use ::esker::client::proto::tikvpb::*;
    literal! { BatchCommandsEmptyRequest { test_id: u64, delay_time: u64 } }
    literal! { BatchCommandsEmptyResponse { test_id: u64, remembers_writes: bool } }
    literal! { BatchCommandsRequest { requests: Vec<proto::tikvpb::batch_commands_request::Request>, request_ids: Vec<u64>, client_send_time_ns: u64 } }
    literal! { BatchCommandsResponse { responses: Vec<proto::tikvpb::batch_commands_response::Response>, request_ids: Vec<u64>, transport_layer_load: u64, health_feedback: Option<proto::kvrpcpb::HealthFeedback>, tikv_send_time_ns: u64 } }
    implements! { BatchCommandsEmptyRequest, BatchCommandsEmptyResponse: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
    implements! { BatchCommandsRequest, BatchCommandsResponse: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
};

const _: () = {
    use ::esker::client::proto::tikvpb::batch_commands_request::*;
    literal! { Request { cmd: Option<proto::tikvpb::batch_commands_request::request::Cmd> } }
    implements! { Request: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
};

const _: () = {
    use ::esker::client::proto::tikvpb::batch_commands_request::request::*;
    exhaustive! { Cmd {
        Get(proto::kvrpcpb::GetRequest),
        Scan(proto::kvrpcpb::ScanRequest),
        Prewrite(proto::kvrpcpb::PrewriteRequest),
        Commit(proto::kvrpcpb::CommitRequest),
        Cleanup(proto::kvrpcpb::CleanupRequest),
        BatchGet(proto::kvrpcpb::BatchGetRequest),
        BatchRollback(proto::kvrpcpb::BatchRollbackRequest),
        ScanLock(proto::kvrpcpb::ScanLockRequest),
        ResolveLock(proto::kvrpcpb::ResolveLockRequest),
        Gc(proto::kvrpcpb::GcRequest),
        DeleteRange(proto::kvrpcpb::DeleteRangeRequest),
        RawGet(proto::kvrpcpb::RawGetRequest),
        RawBatchGet(proto::kvrpcpb::RawBatchGetRequest),
        RawPut(proto::kvrpcpb::RawPutRequest),
        RawBatchPut(proto::kvrpcpb::RawBatchPutRequest),
        RawDelete(proto::kvrpcpb::RawDeleteRequest),
        RawBatchDelete(proto::kvrpcpb::RawBatchDeleteRequest),
        RawScan(proto::kvrpcpb::RawScanRequest),
        RawDeleteRange(proto::kvrpcpb::RawDeleteRangeRequest),
        RawBatchScan(proto::kvrpcpb::RawBatchScanRequest),
        PessimisticLock(proto::kvrpcpb::PessimisticLockRequest),
        PessimisticRollback(proto::kvrpcpb::PessimisticRollbackRequest),
        CheckTxnStatus(proto::kvrpcpb::CheckTxnStatusRequest),
        TxnHeartBeat(proto::kvrpcpb::TxnHeartBeatRequest),
        CheckSecondaryLocks(proto::kvrpcpb::CheckSecondaryLocksRequest),
        GetHealthFeedback(proto::kvrpcpb::GetHealthFeedbackRequest),
        Empty(proto::tikvpb::BatchCommandsEmptyRequest),
    } }
    generic! { fn Cmd::encode[](this: &Cmd, buf: &mut impl bytes::BufMut) -> () }
    generic! { fn Cmd::merge[](field: &mut Option<Cmd>, tag: u32, wire_type: prost::encoding::wire_type::WireType, buf: &mut impl bytes::Buf, ctx: prost::encoding::DecodeContext) -> Result<(), prost::DecodeError> }
    exact! { fn Cmd::encoded_len[](this: &Cmd) -> usize }
    implements! { Cmd: Clone + Debug + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::tikvpb::batch_commands_response::*;
    literal! { Response { cmd: Option<proto::tikvpb::batch_commands_response::response::Cmd> } }
    implements! { Response: Clone + Debug + Default + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + prost::Message }
};

const _: () = {
    use ::esker::client::proto::tikvpb::batch_commands_response::response::*;
    exhaustive! { Cmd {
        Get(proto::kvrpcpb::GetResponse),
        Scan(proto::kvrpcpb::ScanResponse),
        Prewrite(proto::kvrpcpb::PrewriteResponse),
        Commit(proto::kvrpcpb::CommitResponse),
        Cleanup(proto::kvrpcpb::CleanupResponse),
        BatchGet(proto::kvrpcpb::BatchGetResponse),
        BatchRollback(proto::kvrpcpb::BatchRollbackResponse),
        ScanLock(proto::kvrpcpb::ScanLockResponse),
        ResolveLock(proto::kvrpcpb::ResolveLockResponse),
        Gc(proto::kvrpcpb::GcResponse),
        DeleteRange(proto::kvrpcpb::DeleteRangeResponse),
        RawGet(proto::kvrpcpb::RawGetResponse),
        RawBatchGet(proto::kvrpcpb::RawBatchGetResponse),
        RawPut(proto::kvrpcpb::RawPutResponse),
        RawBatchPut(proto::kvrpcpb::RawBatchPutResponse),
        RawDelete(proto::kvrpcpb::RawDeleteResponse),
        RawBatchDelete(proto::kvrpcpb::RawBatchDeleteResponse),
        RawScan(proto::kvrpcpb::RawScanResponse),
        RawDeleteRange(proto::kvrpcpb::RawDeleteRangeResponse),
        RawBatchScan(proto::kvrpcpb::RawBatchScanResponse),
        PessimisticLock(proto::kvrpcpb::PessimisticLockResponse),
        PessimisticRollback(proto::kvrpcpb::PessimisticRollbackResponse),
        CheckTxnStatus(proto::kvrpcpb::CheckTxnStatusResponse),
        TxnHeartBeat(proto::kvrpcpb::TxnHeartBeatResponse),
        CheckSecondaryLocks(proto::kvrpcpb::CheckSecondaryLocksResponse),
        GetHealthFeedback(proto::kvrpcpb::GetHealthFeedbackResponse),
        Empty(proto::tikvpb::BatchCommandsEmptyResponse),
    } }
    generic! { fn Cmd::encode[](this: &Cmd, buf: &mut impl bytes::BufMut) -> () }
    generic! { fn Cmd::merge[](field: &mut Option<Cmd>, tag: u32, wire_type: prost::encoding::wire_type::WireType, buf: &mut impl bytes::Buf, ctx: prost::encoding::DecodeContext) -> Result<(), prost::DecodeError> }
    exact! { fn Cmd::encoded_len[](this: &Cmd) -> usize }
    implements! { Cmd: Clone + Debug + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::client::proto::tikvpb::*;
    service! { tikv_client::TikvClient, tikv_server::TikvServer, tikv_server::Tikv;
        kv_get(proto::kvrpcpb::GetRequest) -> (proto::kvrpcpb::GetResponse)
        kv_scan(proto::kvrpcpb::ScanRequest) -> (proto::kvrpcpb::ScanResponse)
        kv_prewrite(proto::kvrpcpb::PrewriteRequest) -> (proto::kvrpcpb::PrewriteResponse)
        kv_pessimistic_lock(proto::kvrpcpb::PessimisticLockRequest) -> (proto::kvrpcpb::PessimisticLockResponse)
        kv_pessimistic_rollback(proto::kvrpcpb::PessimisticRollbackRequest) -> (proto::kvrpcpb::PessimisticRollbackResponse)
        kv_txn_heart_beat(proto::kvrpcpb::TxnHeartBeatRequest) -> (proto::kvrpcpb::TxnHeartBeatResponse)
        kv_check_txn_status(proto::kvrpcpb::CheckTxnStatusRequest) -> (proto::kvrpcpb::CheckTxnStatusResponse)
        kv_check_secondary_locks(proto::kvrpcpb::CheckSecondaryLocksRequest) -> (proto::kvrpcpb::CheckSecondaryLocksResponse)
        kv_commit(proto::kvrpcpb::CommitRequest) -> (proto::kvrpcpb::CommitResponse)
        kv_cleanup(proto::kvrpcpb::CleanupRequest) -> (proto::kvrpcpb::CleanupResponse)
        kv_batch_get(proto::kvrpcpb::BatchGetRequest) -> (proto::kvrpcpb::BatchGetResponse)
        kv_batch_rollback(proto::kvrpcpb::BatchRollbackRequest) -> (proto::kvrpcpb::BatchRollbackResponse)
        kv_scan_lock(proto::kvrpcpb::ScanLockRequest) -> (proto::kvrpcpb::ScanLockResponse)
        kv_resolve_lock(proto::kvrpcpb::ResolveLockRequest) -> (proto::kvrpcpb::ResolveLockResponse)
        kv_gc(proto::kvrpcpb::GcRequest) -> (proto::kvrpcpb::GcResponse)
        kv_delete_range(proto::kvrpcpb::DeleteRangeRequest) -> (proto::kvrpcpb::DeleteRangeResponse)
        raw_get(proto::kvrpcpb::RawGetRequest) -> (proto::kvrpcpb::RawGetResponse)
        raw_batch_get(proto::kvrpcpb::RawBatchGetRequest) -> (proto::kvrpcpb::RawBatchGetResponse)
        raw_put(proto::kvrpcpb::RawPutRequest) -> (proto::kvrpcpb::RawPutResponse)
        raw_batch_put(proto::kvrpcpb::RawBatchPutRequest) -> (proto::kvrpcpb::RawBatchPutResponse)
        raw_delete(proto::kvrpcpb::RawDeleteRequest) -> (proto::kvrpcpb::RawDeleteResponse)
        raw_batch_delete(proto::kvrpcpb::RawBatchDeleteRequest) -> (proto::kvrpcpb::RawBatchDeleteResponse)
        raw_scan(proto::kvrpcpb::RawScanRequest) -> (proto::kvrpcpb::RawScanResponse)
        raw_delete_range(proto::kvrpcpb::RawDeleteRangeRequest) -> (proto::kvrpcpb::RawDeleteRangeResponse)
        raw_batch_scan(proto::kvrpcpb::RawBatchScanRequest) -> (proto::kvrpcpb::RawBatchScanResponse)
        raw_get_key_ttl(proto::kvrpcpb::RawGetKeyTtlRequest) -> (proto::kvrpcpb::RawGetKeyTtlResponse)
        raw_compare_and_swap(proto::kvrpcpb::RawCasRequest) -> (proto::kvrpcpb::RawCasResponse)
        raw_checksum(proto::kvrpcpb::RawChecksumRequest) -> (proto::kvrpcpb::RawChecksumResponse)
        unsafe_destroy_range(proto::kvrpcpb::UnsafeDestroyRangeRequest) -> (proto::kvrpcpb::UnsafeDestroyRangeResponse)
        split_region(proto::kvrpcpb::SplitRegionRequest) -> (proto::kvrpcpb::SplitRegionResponse)
        read_index(proto::kvrpcpb::ReadIndexRequest) -> (proto::kvrpcpb::ReadIndexResponse)
        mvcc_get_by_key(proto::kvrpcpb::MvccGetByKeyRequest) -> (proto::kvrpcpb::MvccGetByKeyResponse)
        mvcc_get_by_start_ts(proto::kvrpcpb::MvccGetByStartTsRequest) -> (proto::kvrpcpb::MvccGetByStartTsResponse)
        batch_commands[BatchCommandsRequest] -> [BatchCommandsResponse]
        get_store_safe_ts(proto::kvrpcpb::StoreSafeTsRequest) -> (proto::kvrpcpb::StoreSafeTsResponse)
        get_lock_wait_info(proto::kvrpcpb::GetLockWaitInfoRequest) -> (proto::kvrpcpb::GetLockWaitInfoResponse)
        get_health_feedback(proto::kvrpcpb::GetHealthFeedbackRequest) -> (proto::kvrpcpb::GetHealthFeedbackResponse)
        get_closed_timestamps(proto::kvrpcpb::ClosedTimestampsRequest) -> (proto::kvrpcpb::ClosedTimestampsResponse)
        export(esker_rpc::proto::bulkpb::ExportRequest) -> (esker_rpc::proto::bulkpb::ExportResponse)
        ingest(esker_rpc::proto::bulkpb::IngestRequest) -> (esker_rpc::proto::bulkpb::IngestResponse)
        raw_export(esker_rpc::proto::bulkpb::RawExportRequest) -> (esker_rpc::proto::bulkpb::RawExportResponse)
        raw_ingest(esker_rpc::proto::bulkpb::RawIngestRequest) -> (esker_rpc::proto::bulkpb::RawIngestResponse)
        raw_pin(esker_rpc::proto::bulkpb::RawPinRequest) -> (esker_rpc::proto::bulkpb::RawPinResponse)
    }
};

const _: () = {
    use ::esker::client::txn::*;
    exhaustive! { Change { Put, Delete, Lock, Pessimistic, Rollback } }
    literal! { Collected { previous: model::Timestamp, safe_point: model::Timestamp, held_by: Option<String>, locks: Resolved } }
    literal! { History { lock: Option<Lock>, versions: Vec<Version> } }
    literal! { Lock { key: esker::Bytes, change: Change, start_ts: model::Timestamp, primary: esker::Bytes, ttl: std::time::Duration, async_commit: bool } }
    const _: usize = MAX_ASYNC_KEYS;
    const _: usize = MAX_ASYNC_KEY_BYTES;
    const _: usize = MAX_BACKGROUND;
    const _: std::time::Duration = MAX_LOCK_LIFE;
    literal! { Resolved { committed: usize, rolled_back: usize, alive: usize } }
    literal! { Version { change: Change, start_ts: model::Timestamp, commit_ts: model::Timestamp, value: Option<esker::Bytes> } }
    implements! { Change: Clone + Copy + Debug + Eq + From<proto::kvrpcpb::Op> + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Collected, Lock, Version: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { History: Clone + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Resolved: Clone + Copy + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::concurrency::*;
    generic! { fn Election::new[](placement: &esker::PlacementClient, name: impl AsRef<[u8]>) -> Election }
    generic! { async Election::campaign[](this: &Election, session: &Session, value: impl Into<esker::Bytes>) -> Result<Leadership, esker::ClientError> }
    exact! { async Election::leader[](this: &Election) -> Result<Option<Leader>, esker::ClientError> }
    exact! { async Election::changed[](this: &Election, known: Option<&Leader>) -> Result<Option<Leader>, esker::ClientError> }
    fields! { Leader { value: esker::Bytes, token: u64 } }
    exact! { fn Leadership::token[](this: &Leadership) -> u64 }
    exact! { async Leadership::lost[](this: &Leadership) -> () }
    generic! { async Leadership::proclaim[](this: &Leadership, value: impl Into<esker::Bytes>) -> Result<(), esker::ClientError> }
    exact! { async Leadership::resign[](this: Leadership) -> Result<(), esker::ClientError> }
    exact! { fn Lock::token[](this: &Lock) -> u64 }
    exact! { fn Lock::key['s](this: &'s Lock) -> &'s esker::Bytes }
    exact! { async Lock::lost[](this: &Lock) -> () }
    exact! { async Lock::unlock[](this: Lock) -> Result<(), esker::ClientError> }
    exact! { async Session::new[](placement: &esker::PlacementClient, ttl: std::time::Duration) -> Result<Session, esker::ClientError> }
    exact! { fn Session::lease[](this: &Session) -> i64 }
    exact! { fn Session::is_expired[](this: &Session) -> bool }
    exact! { async Session::expired[](this: &Session) -> () }
    exact! { async Session::close[](this: Session) -> Result<(), esker::ClientError> }
    generic! { async Session::lock[](this: &Session, name: impl AsRef<[u8]>) -> Result<Lock, esker::ClientError> }
    generic! { async Session::try_lock[](this: &Session, name: impl AsRef<[u8]>) -> Result<Option<Lock>, esker::ClientError> }
    implements! { Election, Session: Clone + Debug + Send + Sync + Unpin }
    implements! { Leader: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Leadership, Lock: Debug + Send + Sync + Unpin }
};

const _: () = {
    use ::esker::error::*;
    exhaustive! { AddressError { Empty, Scheme(String), NoPort, Port(String), NoHost, Host(String), Ipv4(String) } }
    exhaustive! { AddressesError {
        Malformed { option: &'static str, text: String, source: AddressError },
        Everywhere { listen: esker::node::Address },
        Nowhere { option: &'static str, address: esker::node::Address },
        Count { count: usize },
        Twice { address: esker::node::Address },
        Same { first: esker::node::Address, second: esker::node::Address },
        OtherSpelling { listed: esker::node::Address, option: &'static str, own: esker::node::Address },
        NotItsRole { address: esker::node::Address },
    } }
    fields! { Cause { kind: ErrorKind, message: String } }
    generic! { fn Cause::new[](kind: ErrorKind, message: impl Into<String>) -> Cause }
    exhaustive! { ConfigError {
        Unreadable { path: std::path::PathBuf, source: std::io::Error },
        Malformed { path: std::path::PathBuf, line: usize, reason: String },
        Unknown { path: std::path::PathBuf, line: usize, name: String },
        Value { path: std::path::PathBuf, line: usize, source: SettingError },
        Together { path: std::path::PathBuf, source: SettingError },
    } }
    exhaustive! { DirError {
        NotWhole { kind: esker_engine::Kind, owner: esker_engine::Ident, part: std::path::PathBuf, what: String },
        NoIdent { kind: esker_engine::Kind, path: std::path::PathBuf, part: std::path::PathBuf },
        Damaged { kind: esker_engine::Kind, owner: esker_engine::Ident, path: std::path::PathBuf, what: String },
        Engine(EngineError),
        Io { path: std::path::PathBuf, what: &'static str, source: std::io::Error },
        NotADirectory { path: std::path::PathBuf },
        NotWritable { path: std::path::PathBuf, source: std::io::Error },
        Locked { path: std::path::PathBuf },
        UnknownFormat { path: std::path::PathBuf, found: u64 },
        BadIdent { path: std::path::PathBuf, reason: String },
        OtherOwner { path: std::path::PathBuf, found: esker_engine::Ident, wanted: esker_engine::Ident },
    } }
    exact! { fn DirError::is_no_space[](this: &DirError) -> bool }
    exhaustive! { EngineError {
        Open { engine: esker_engine::EngineName, dir: std::path::PathBuf, reason: String },
        Corruption { engine: esker_engine::EngineName, dir: std::path::PathBuf, action: &'static str, reason: String },
        Storage { engine: esker_engine::EngineName, dir: std::path::PathBuf, action: &'static str, reason: String },
        Gap { group: u64, index: u64 },
        TooManyDeleted,
        Sst { action: &'static str, path: std::path::PathBuf, reason: String },
    } }
    exact! { fn EngineError::is_corruption[](this: &EngineError) -> bool }
    exact! { fn EngineError::is_no_space[](this: &EngineError) -> bool }
    exhaustive! { SettingError {
        OutOfRange { name: &'static str, value: String, low: u64, high: u64 },
        HeartbeatTooRare { heartbeat: u64, election: u64 },
        LagBelowThreshold { max_lag: u64, threshold: u64 },
        RegionMaxBelowSize { max: u64, target: u64 },
        TooLittleMemory { whole: u64, least: u64 },
    } }
    exhaustive! { StoreError { Engine(EngineError), Corrupt { what: String, why: String }, Format { what: String, found: u32, known: u32 }, Thread(std::io::Error) } }
    exact! { fn StoreError::is_no_space[](this: &StoreError) -> bool }
    implements! { AddressError, AddressesError, Cause, SettingError: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
    implements! { ConfigError: Debug + Send + Sync + Unpin + std::error::Error + std::fmt::Display }
    implements! { DirError, StoreError: Debug + From<EngineError> + Send + Sync + Unpin + std::error::Error + std::fmt::Display }
    implements! { EngineError: Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
};

const _: () = {
    use ::esker::model::*;
    exhaustive! { Action { ChangePeers(Vec<PeerChange>), TransferLeader(PeerLocation), Split(Vec<esker::Bytes>), Halve, Divide, Merge(RegionId) } }
    implement! { Clock {
        fn now(self: &Self) -> Time { loop {} }
        fn wall_ms(self: &Self) -> u64 { loop {} }
    } }
    implement! { Clock {
        fn now(self: &Self) -> Time { loop {} }
        fn awake(self: &Self) -> Time { loop {} }
        fn wall_ms(self: &Self) -> u64 { loop {} }
        fn wall_s(self: &Self) -> u64 { loop {} }
    } }
    const _: Option<&dyn Clock> = None;
    const _: ClusterVersion = ClusterVersion::V0_1;
    const _: ClusterVersion = ClusterVersion::V0_2;
    const _: ClusterVersion = ClusterVersion::LATEST;
    exact! { fn ClusterVersion::of_release[](release: &str) -> Option<ClusterVersion> }
    exact! { const ClusterVersion::to_bits[](this: ClusterVersion) -> u32 }
    exact! { fn ClusterVersion::from_bits[](bits: u32) -> ClusterVersion }
    literal! { DownPeer { peer: PeerId, seconds: u64 } }
    literal! { EmptyRange {  } }
    literal! { Epoch { conf_ver: u64, version: u64 } }
    const _: Epoch = Epoch::FIRST;
    exact! { fn Epoch::is_same_range[](this: Epoch, other: Epoch) -> bool }
    variants! { Feature { RoundedBoundaries, RawColumnFamilies, AutomaticGc, AbsentLabelConstraints, ZeroStoreWeights, PeerStreams, BulkTransfer } }
    exact! { const Feature::since[](this: Feature) -> ClusterVersion }
    exact! { fn FeatureGate::new[](version: ClusterVersion) -> FeatureGate }
    exact! { fn FeatureGate::version[](this: &FeatureGate) -> ClusterVersion }
    exact! { fn FeatureGate::advance[](this: &FeatureGate, version: ClusterVersion) -> () }
    exact! { fn FeatureGate::allows[](this: &FeatureGate, feature: Feature) -> bool }
    exact! { fn FeatureGate::require[](this: &FeatureGate, feature: Feature) -> Result<(), model::version::FeatureUnavailable> }
    exact! { const KeyRange::all[]() -> KeyRange }
    exact! { fn KeyRange::new[](start: esker::Bytes, end: Option<esker::Bytes>) -> Result<KeyRange, EmptyRange> }
    exact! { const KeyRange::from[](start: esker::Bytes) -> KeyRange }
    exact! { fn KeyRange::detached[](this: &KeyRange) -> KeyRange }
    exact! { fn KeyRange::start['s](this: &'s KeyRange) -> &'s esker::Bytes }
    exact! { fn KeyRange::end['s](this: &'s KeyRange) -> Option<&'s esker::Bytes> }
    exact! { fn KeyRange::contains[](this: &KeyRange, key: &[u8]) -> bool }
    exact! { fn KeyRange::is_above[](this: &KeyRange, key: &[u8]) -> bool }
    exact! { fn KeyRange::contains_below[](this: &KeyRange, bound: Option<&[u8]>) -> bool }
    exact! { fn KeyRange::contains_range[](this: &KeyRange, other: &KeyRange) -> bool }
    exact! { fn KeyRange::overlaps[](this: &KeyRange, other: &KeyRange) -> bool }
    exact! { fn KeyRange::intersection[](this: &KeyRange, other: &KeyRange) -> Option<KeyRange> }
    exact! { fn KeyRange::spanning[](this: &KeyRange, other: &KeyRange) -> KeyRange }
    exact! { fn KeyRange::split_at[](this: &KeyRange, keys: &[esker::Bytes]) -> Option<Vec<KeyRange>> }
    literal! { LogIndex { 0: u64 } }
    const _: LogIndex = LogIndex::MAX;
    exact! { fn LogIndex::next[](this: LogIndex) -> LogIndex }
    exact! { fn LogIndex::prev[](this: LogIndex) -> LogIndex }
    literal! { MemberId { 0: u64 } }
    literal! { NewRegion { id: RegionId, peers: Vec<PeerId> } }
    literal! { NewReplica { store: StoreId, kind: ReplicaKind } }
    same! { Order, SchedulingCommand }
    literal! { Peer { id: PeerId, store: StoreId, role: Role, witness: bool } }
    exact! { fn Peer::voter[](id: PeerId, store: StoreId) -> Peer }
    exact! { fn Peer::learner[](id: PeerId, store: StoreId) -> Peer }
    exact! { fn Peer::witness[](id: PeerId, store: StoreId) -> Peer }
    exhaustive! { PeerChange { AddVoter(PeerLocation), AddLearner(PeerLocation), AddWitness(PeerLocation), Remove(PeerLocation) } }
    exact! { fn PeerChange::location[](this: PeerChange) -> PeerLocation }
    exact! { fn PeerChange::seat[](this: PeerChange) -> PeerLocation }
    fields! { PeerFields { store_id: u64, is_witness: bool } }
    literal! { PeerId { 0: u64 } }
    literal! { PeerLocation { peer: PeerId, store: StoreId } }
    exact! { fn PeerLocation::with[](this: PeerLocation, role: Role) -> Peer }
    const _: u64 = QUIESCENT_REPORT_TTL_MS;
    const _: u64 = RESTING_CLAIM_MS;
    literal! { Region { id: RegionId, range: KeyRange, epoch: Epoch, peers: Vec<Peer> } }
    exact! { fn Region::uninitialized[](id: RegionId) -> Region }
    exact! { fn Region::is_initialized[](this: &Region) -> bool }
    exact! { fn Region::contains[](this: &Region, key: &[u8]) -> bool }
    exact! { fn Region::peer['s](this: &'s Region, id: PeerId) -> Option<&'s Peer> }
    exact! { fn Region::peer_on['s](this: &'s Region, store: StoreId) -> Option<&'s Peer> }
    exact! { fn Region::has_witness_on[](this: &Region, store: StoreId) -> bool }
    exact! { fn Region::in_joint[](this: &Region) -> bool }
    fields! { RegionFields { start_key: esker::Bytes, end_key: esker::Bytes } }
    literal! { RegionId { 0: u64 } }
    literal! { RegionReport { region: Region, leader: Peer, term: Option<Term>, down: Vec<DownPeer>, pending: Vec<PeerId>, traffic: Traffic, approximate_size: u64, approximate_keys: u64, absorbed: Vec<RegionId>, rests: bool } }
    exact! { fn RegionReport::is_caught_up[](this: &RegionReport, peer: PeerId) -> bool }
    literal! { ReplicaChanges { added: Vec<NewReplica>, removed: Vec<StoreId>, moved: Vec<(StoreId, StoreId)>, leader: Option<StoreId>, force: bool } }
    literal! { ReplicaCounts { voters: usize, learners: usize, witnesses: usize } }
    exact! { fn ReplicaCounts::votes[](this: ReplicaCounts) -> usize }
    exact! { fn ReplicaCounts::of[](this: ReplicaCounts, kind: ReplicaKind) -> usize }
    exhaustive! { ReplicaKind { Voter, Learner, Witness } }
    exact! { fn ReplicaKind::name[](this: ReplicaKind) -> &'static str }
    exact! { fn ReplicaKind::counted[](this: ReplicaKind, count: usize) -> String }
    exhaustive! { Role { Voter, Learner, IncomingVoter, DemotingVoter } }
    exact! { fn Role::is_joint[](this: Role) -> bool }
    exact! { fn Role::name[](this: Role) -> &'static str }
    literal! { SchedulingCommand { region: RegionId, epoch: Epoch, leader: Peer, action: Action } }
    same! { Seat, PeerLocation }
    literal! { StoreId { 0: u64 } }
    exact! { fn SystemClock::new[]() -> SystemClock }
    literal! { Term { 0: u64 } }
    const _: Term = Term::MAX;
    exact! { fn Term::next[](this: Term) -> Term }
    exact! { fn Term::prev[](this: Term) -> Term }
    literal! { Time { 0: u64 } }
    exact! { const Time::from_millis[](millis: u64) -> Time }
    exact! { const Time::millis_since[](this: Time, earlier: Time) -> u64 }
    exact! { const Time::plus_millis[](this: Time, millis: u64) -> Time }
    literal! { Timestamp { 0: u64 } }
    const _: Timestamp = Timestamp::ZERO;
    const _: Timestamp = Timestamp::MAX;
    exact! { fn Timestamp::next[](this: Timestamp) -> Timestamp }
    exact! { fn Timestamp::previous[](this: Timestamp) -> Timestamp }
    exact! { fn Timestamp::new[](physical: u64, logical: u64) -> Timestamp }
    exact! { fn Timestamp::physical[](this: Timestamp) -> u64 }
    exact! { fn Timestamp::logical[](this: Timestamp) -> u64 }
    literal! { Traffic { bytes_written: u64, bytes_read: u64, keys_written: u64, keys_read: u64, requests_per_second: Option<u64> } }
    exact! { fn Traffic::is_below[](this: &Traffic, requests_per_second: u64) -> bool }
    exact! { fn may_follow[](known: &Region, newer: &Region) -> bool }
    implements! { Action, SchedulingCommand: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { ClusterVersion: Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::fmt::Display }
    implements! { DownPeer: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { EmptyRange: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
    implements! { Epoch: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::metapb::RegionEpoch> + Unpin + UnwindSafe + std::fmt::Display }
    implements! { Feature: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::fmt::Display }
    implements! { FeatureGate: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { KeyRange: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { LogIndex, MemberId, PeerId, RegionId, StoreId, Term: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::fmt::Display }
    implements! { NewRegion: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::pdpb::SplitId> + Unpin + UnwindSafe }
    implements! { NewReplica: Clone + Copy + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::esker::NewReplica> + Unpin + UnwindSafe }
    implements! { Peer: Clone + Copy + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::metapb::Peer> + Unpin + UnwindSafe + std::fmt::Display + std::ops::Deref }
    implements! { PeerChange: Clone + Copy + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::pdpb::ChangePeer> + Unpin + UnwindSafe }
    implements! { PeerFields: RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { PeerLocation: Clone + Copy + Debug + Eq + From<&'static Peer> + From<Peer> + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::fmt::Display }
    implements! { Region: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::metapb::Region> + Unpin + UnwindSafe + std::ops::Deref }
    implements! { RegionFields: Clone + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { RegionReport: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::pdpb::RegionHeartbeatRequest> + Unpin + UnwindSafe }
    implements! { ReplicaChanges: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::esker::ReplicaChanges> + Unpin + UnwindSafe }
    implements! { ReplicaCounts: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::esker::ReplicaCounts> + Unpin + UnwindSafe + std::fmt::Display + std::iter::FromIterator<ReplicaKind> }
    implements! { ReplicaKind: Clone + Copy + Debug + Eq + From<&'static Peer> + From<proto::esker::ReplicaKind> + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::fmt::Display }
    implements! { Role: Clone + Copy + Debug + Default + Eq + From<proto::metapb::PeerRole> + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { SystemClock: Clock + Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Time: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::ops::Add<std::time::Duration> + std::ops::Sub }
    implements! { Timestamp: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + TryFrom<proto::pdpb::Timestamp> + Unpin + UnwindSafe + std::fmt::Display }
    implements! { Traffic: Clone + Copy + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::model::labels::*;
    literal! { Constraint { key: String, test: Test } }
    generic! { fn Constraint::absent[](key: impl Into<String>) -> Constraint }
    exact! { fn Constraint::is_absent[](this: &Constraint) -> bool }
    exact! { fn Constraint::is_met[](this: &Constraint, value: Option<&str>) -> bool }
    exact! { fn Constraint::parse_all[](text: &str) -> Result<Vec<Constraint>, MalformedConstraint> }
    exact! { fn Constraint::list[](constraints: &[Constraint]) -> String }
    exhaustive! { Test { In(Vec<String>), NotIn(Vec<String>), Exists } }
    exact! { fn canonical_key[](key: &str) -> String }
    exact! { fn is_same[](one: &str, other: &str) -> bool }
    exact! { fn parse_label[](text: &str) -> Option<(&str, &str)> }
    implements! { Constraint: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + TryFrom<proto::esker::LabelConstraint> + Unpin + UnwindSafe + std::fmt::Display }
    implements! { MalformedConstraint: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
    implements! { Test: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::model::limits::*;
    const _: fn() -> &'static [u8; 9234] = || &KEYS_TOP;
    const _: usize = MAX_BOUND_BYTES;
    const _: usize = MAX_COMMAND_BYTES;
    const _: u64 = MAX_EPOCH;
    const _: u64 = MAX_EPOCH_JUMP;
    const _: u64 = MAX_EPOCH_LEAP;
    const _: u64 = MAX_ID;
    const _: usize = MAX_KEY_BYTES;
    const _: usize = MAX_LABEL_BYTES;
    const _: usize = MAX_PEERS;
    const _: usize = MAX_SPLIT_KEYS;
    const _: usize = MAX_SPLIT_REQUEST_KEYS;
    const _: usize = MAX_STORED_KEY_BYTES;
};

const _: () = {
    use ::esker::model::memcomparable::*;
    exact! { fn ceiling[](bound: &[u8]) -> esker::Bytes }
    exact! { fn decode[](stored: &[u8]) -> Option<Vec<u8>> }
    exact! { fn decode_into[](stored: &[u8], key: &mut Vec<u8>) -> bool }
    exact! { fn encode[](key: &[u8]) -> esker::Bytes }
    exact! { fn first_key_from[](bound: &[u8]) -> esker::Bytes }
    exact! { fn is_encoded[](stored: &[u8]) -> bool }
    exact! { fn length[](stored: &[u8]) -> Option<usize> }
};

const _: () = {
    use ::esker::model::mix::*;
    exact! { const fibonacci[](number: u64) -> u64 }
    exact! { const scramble[](number: u64) -> u64 }
    exact! { const splitmix64[](seed: u64) -> u64 }
};

const _: () = {
    use ::esker::model::timestamp::*;
    const _: u32 = LOGICAL_BITS;
    const _: u64 = LOGICAL_LIMIT;
    const _: u64 = MAX_PHYSICAL;
};

const _: () = {
    use ::esker::model::version::*;
    fields! { FeatureUnavailable { feature: Feature, version: ClusterVersion } }
    implements! { FeatureUnavailable: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::error::Error + std::fmt::Display }
};

const _: () = {
    use ::esker::node::*;
    exact! { fn Address::is_any_port[](this: &Address) -> bool }
    exact! { fn Address::is_unspecified[](this: &Address) -> bool }
    literal! { NodeOptions { data_dir: std::path::PathBuf, listen: String, join: Vec<String>, roles: Option<Roles>, labels: Vec<(String, String)>, config: Option<std::path::PathBuf> } }
    const _: &[Setting] = SETTINGS;
    literal! { Setting { name: &'static str, default: u64, range: std::ops::RangeInclusive<u64>, meaning: &'static str } }
    exact! { fn run[](options: NodeOptions) -> Result<(), esker::Error> }
    implements! { Address: Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + std::fmt::Display + std::str::FromStr }
    implements! { NodeOptions: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Setting: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { String: From<Address> }
};

const _: () = {
    use ::esker::playground::*;
    literal! { PlaygroundOptions { stores: u32, placements: u32, data_dir: Option<std::path::PathBuf>, port: u16 } }
    exact! { fn run[](options: PlaygroundOptions) -> Result<(), esker::Error> }
    implements! { PlaygroundOptions: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::watch::*;
    fields! { Change { kind: ChangeKind, key: esker::Bytes, value: Option<esker::Bytes>, previous: Option<esker::Bytes>, start_ts: Option<model::Timestamp>, commit_ts: Option<model::Timestamp>, expires_at: Option<u64> } }
    variants! { ChangeKind { Existing, Put, Delete, Expire } }
    fields! { Commit { start_ts: model::Timestamp, commit_ts: model::Timestamp, changes: Vec<Change> } }
    const _: usize = DEFAULT_BUFFER_BYTES;
    variants! { Event { Change(Change), Transaction(Commit), Resolved(model::Timestamp), RangeDeleted(model::KeyRange), Gap(model::KeyRange), Synced } }
    exact! { async Watch::next[](this: &mut Watch) -> Result<Event, esker::ClientError> }
    exact! { const WatchOptions::new[]() -> WatchOptions }
    exact! { const WatchOptions::since[](this: WatchOptions, at: model::Timestamp) -> WatchOptions }
    exact! { const WatchOptions::snapshot[](this: WatchOptions, snapshot: bool) -> WatchOptions }
    exact! { const WatchOptions::previous_values[](this: WatchOptions, previous: bool) -> WatchOptions }
    exact! { const WatchOptions::commit_order[](this: WatchOptions, commit_order: bool) -> WatchOptions }
    exact! { const WatchOptions::buffer_bytes[](this: WatchOptions, buffer_bytes: usize) -> WatchOptions }
    generic! { fn key[](a0: impl Into<esker::Bytes>) -> model::KeyRange }
    generic! { fn prefix[](a0: impl Into<esker::Bytes>) -> model::KeyRange }
    implements! { Change, Commit, Event: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { ChangeKind: Clone + Copy + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Watch: Debug + Send + Sync + Unpin + futures_util::Stream }
    implements! { WatchOptions: Clone + Copy + Debug + Default + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
};

const _: () = {
    use ::esker::ycsb::*;
    literal! { BareMemory { cache_bytes: usize, write_buffer_bytes: usize } }
    exact! { fn BareRocksDb::open[](directory: &std::path::Path, memory: BareMemory) -> Result<BareRocksDb, String> }
    exhaustive! { CutShort { Silent { seconds: u64 } } }
    implement! { Database {
        fn read(self: &Self, key: esker::Bytes) -> impl Future<Output = Result<Option<esker::Bytes>, DatabaseError>> + Send { std::future::pending() }
        fn write(self: &Self, key: esker::Bytes, value: esker::Bytes) -> impl Future<Output = Result<(), DatabaseError>> + Send { std::future::pending() }
        fn write_batch(self: &Self, records: Vec<(esker::Bytes, esker::Bytes)>) -> impl Future<Output = Result<(), DatabaseError>> + Send { std::future::pending() }
        fn scan(self: &Self, start: esker::Bytes, limit: u32) -> impl Future<Output = Result<Vec<(esker::Bytes, esker::Bytes)>, DatabaseError>> + Send { std::future::pending() }
    } }
    exhaustive! { DatabaseError {
        NotFound { key: esker::Bytes },
        Shape { key: esker::Bytes, expected: usize, found: usize },
        ScanLimit { key: esker::Bytes, limit: u64, found: usize },
        InsertsAhead,
        Silent,
        Request(Box<dyn std::error::Error + Send + Sync>),
    } }
    exact! { async EtcdClient::connect[](endpoints: &[String]) -> Result<EtcdClient, String> }
    exact! { async EtcdClient::connect_with_dialer[](dialer: &esker::client::Dialer, endpoints: &[String]) -> Result<EtcdClient, String> }
    exact! { fn EtcdClient::is_at_leader[](this: &EtcdClient) -> bool }
    const _: std::time::Duration = GIVE_UP_AFTER;
    exhaustive! { Kind { Read, Update, Insert, InsertBatch, Scan, ReadModifyWrite } }
    const _: [Kind; 6] = Kind::ALL;
    exact! { fn Kind::name[](this: Kind) -> &'static str }
    exhaustive! { Length { Operations(u64), Time(std::time::Duration) } }
    literal! { Mix { read: u32, update: u32, insert: u32, scan: u32, read_modify_write: u32 } }
    literal! { Options { workload: Workload, records: u64, length: Length, threads: usize, shape: RecordShape, seed: u64, warmup: Option<std::time::Duration>, batch: usize, give_up_after: std::time::Duration } }
    exhaustive! { Phase { Load, Run } }
    exact! { fn Phase::name[](this: Phase) -> &'static str }
    literal! { PhaseReport { phase: Phase, workload: &'static str, records: u64, threads: usize, seconds: f64, operations: u64, errors: u64, throughput: f64, first_error: Option<String>, cut_short: Option<String>, requests: Vec<RequestReport> } }
    exact! { fn Progress::ended[](this: &Progress) -> u64 }
    literal! { RecordShape { fields: usize, field_size: usize } }
    exact! { fn RecordShape::value_size[](this: &RecordShape) -> usize }
    generic! { fn RecordShape::fill[R: rand::Rng + ?Sized](this: &RecordShape, random: &mut R) -> esker::Bytes }
    generic! { fn RecordShape::replace_field[R: rand::Rng + ?Sized](this: &RecordShape, value: &[u8], random: &mut R) -> esker::Bytes }
    exact! { fn RecordShape::check[](this: &RecordShape, key: &esker::Bytes, value: &[u8]) -> Result<(), DatabaseError> }
    literal! { RequestReport { kind: Kind, count: u64, errors: u64, throughput: f64, mean_us: f64, p50_us: u64, p95_us: u64, p99_us: u64, p999_us: u64, max_us: u64 } }
    exhaustive! { Workload { A, B, C, D, E, F, U } }
    exact! { fn Workload::letter[](this: Workload) -> &'static str }
    exact! { fn Workload::mix[](this: Workload) -> Mix }
    generic! { async load[D: Database](database: &std::sync::Arc<D>, options: &Options, progress: &std::sync::Arc<Progress>) -> PhaseReport }
    exact! { fn record_key[](number: u64) -> esker::Bytes }
    generic! { async run[D: Database](database: &std::sync::Arc<D>, options: &Options, progress: &std::sync::Arc<Progress>) -> PhaseReport }
    implements! { BareMemory: Clone + Copy + Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { BareRocksDb, EtcdClient: Database + Send + Sync + Unpin }
    implements! { CutShort: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + serde::Serialize + std::fmt::Display }
    implements! { DatabaseError: Debug + Send + Sync + Unpin + std::error::Error + std::fmt::Display }
    implements! { Kind, Phase: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + serde::Serialize }
    implements! { Length, Mix, RecordShape: Clone + Copy + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Options: Clone + Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { PhaseReport, RequestReport: Debug + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + serde::Serialize }
    implements! { Progress: Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe }
    implements! { Workload: Clone + Copy + Debug + Eq + Ord + PartialEq + PartialOrd + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe + clap::ValueEnum }
};

// Types that a program gets from the items above, and cannot name.
fields! { esker_rpc::proto::bulkpb::Bypass { range: Option<proto::esker::KeyBounds>, began_ts: u64, ended_ts: u64, newest_lost_ts: u64, is_open: bool } }
fields! { esker_rpc::service::Caller { scans: esker_rpc::service::ScanQuirk, connection: Option<std::sync::Arc<esker_rpc::admission::responses::ConnectionQuota>> } }
fields! { esker_rpc::proto::feedpb::FeedRequest { cluster_id: u64, store_id: u64, session: u64, is_raw: bool, start_key: esker::Bytes, end_key: esker::Bytes, step: Option<esker_rpc::proto::feedpb::feed_request::Step> } }
fields! { esker_rpc::proto::bulkpb::ExportRequest { context: Option<proto::kvrpcpb::Context>, start_key: esker::Bytes, end_key: esker::Bytes, until_ts: u64, after_ts: Option<u64>, resume_ts: u64, max_bytes: u32, passed: Vec<esker_rpc::proto::bulkpb::TxnId> } }
fields! { esker_rpc::proto::bulkpb::ExportResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, entries: Vec<esker_rpc::proto::bulkpb::Entry>, next_key: Option<esker::Bytes>, resume_ts: u64, locks: Vec<proto::kvrpcpb::LockInfo>, safe_point: u64 } }
fields! { esker_rpc::proto::bulkpb::IngestRequest { context: Option<proto::kvrpcpb::Context>, entries: Vec<esker_rpc::proto::bulkpb::Entry>, start_ts: u64, ignores_key_modes: bool } }
fields! { esker_rpc::proto::bulkpb::IngestResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, locks: Vec<proto::kvrpcpb::LockInfo>, safe_point: u64 } }
fields! { esker_rpc::proto::bulkpb::RawExportRequest { context: Option<proto::kvrpcpb::Context>, range: Option<proto::esker::KeyBounds>, pin: u64, is_first: bool, family: i32, from_key: esker::Bytes, max_bytes: u32 } }
fields! { esker_rpc::proto::bulkpb::RawExportResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, entries: Vec<esker_rpc::proto::bulkpb::Entry>, next_family: Option<i32>, next_key: esker::Bytes, end_key: esker::Bytes, pin: u64, is_lost: bool } }
fields! { esker_rpc::proto::bulkpb::RawIngestRequest { context: Option<proto::kvrpcpb::Context>, entries: Vec<esker_rpc::proto::bulkpb::Entry>, family: i32, ignores_key_modes: bool } }
fields! { esker_rpc::proto::bulkpb::RawIngestResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, applied_index: u64 } }
fields! { esker_rpc::proto::bulkpb::RawPinRequest { context: Option<proto::kvrpcpb::Context>, pin: u64, step: i32, range: Option<proto::esker::KeyBounds> } }
fields! { esker_rpc::proto::bulkpb::RawPinResponse { region_error: Option<Box<proto::errorpb::Error>>, error: String, ranges: Vec<proto::esker::KeyBounds>, is_lost: bool } }
fields! { esker_engine::Ident { cluster_id: u64, store_id: u64 } }
fields! { esker_rpc::proto::bulkpb::TxnId { start_ts: u64, primary: esker::Bytes } }
fields! { esker_rpc::proto::bulkpb::Entry { key: esker::Bytes, value: esker::Bytes, is_deleted: bool, commit_ts: u64, expires_at_s: u64 } }

// Re-exports, and types without public members.
same! { esker::client::AdminClient, esker::AdminClient }
same! { esker::client::admin::AdminClient, esker::AdminClient }
same! { esker::Bytes, Bytes }
same! { esker::client::ClientError, esker::ClientError }
same! { esker::error::ClientError, esker::ClientError }
same! { esker::client::error::ClientError, esker::ClientError }
same! { esker::client::Credentials, esker::Credentials }
same! { esker::error::Error, esker::Error }
same! { esker::backup::ErrorKind, esker::ErrorKind }
same! { esker::client::ErrorKind, esker::ErrorKind }
same! { esker::error::ErrorKind, esker::ErrorKind }
same! { esker::client::error::ErrorKind, esker::ErrorKind }
same! { esker::client::KvClient, esker::KvClient }
same! { esker::client::kv::KvClient, esker::KvClient }
same! { esker::node::Node, esker::Node }
same! { esker::node::NodeBuilder, esker::NodeBuilder }
same! { esker::node::NodeConfig, esker::NodeConfig }
same! { esker::node::NodeSettings, esker::NodeSettings }
same! { esker::client::PlacementClient, esker::PlacementClient }
same! { esker::client::placement::PlacementClient, esker::PlacementClient }
same! { esker::node::Roles, esker::Roles }
same! { esker::client::Snapshot, esker::Snapshot }
same! { esker::client::txn::Snapshot, esker::Snapshot }
same! { esker::client::Tls, esker::Tls }
same! { esker::client::TlsError, esker::TlsError }
same! { esker::client::Transaction, esker::Transaction }
same! { esker::client::txn::Transaction, esker::Transaction }
same! { esker::client::TxnClient, esker::TxnClient }
same! { esker::client::txn::TxnClient, esker::TxnClient }
same! { esker::client::TxnOptions, esker::TxnOptions }
same! { esker::client::txn::TxnOptions, esker::TxnOptions }
use esker::client::watch as _;
use esker::backup::object_store as _;
use esker::client::placement::LocalOracle as _;
same! { esker::client::placement::RegionInfo, esker::client::RegionInfo }
same! { esker::node::AddressError, esker::error::AddressError }
same! { esker::node::AddressesError, esker::error::AddressesError }
same! { esker::client::error::Cause, esker::error::Cause }
same! { esker::node::ConfigError, esker::error::ConfigError }
same! { esker::node::SettingError, esker::error::SettingError }
same! { esker::model::order::Action, esker::model::Action }
same! { esker::model::scheduling::Action, esker::model::Action }
use esker::model::clock::Clock as _;
same! { esker::model::version::ClusterVersion, esker::model::ClusterVersion }
same! { esker::model::report::DownPeer, esker::model::DownPeer }
same! { esker::model::key::EmptyRange, esker::model::EmptyRange }
same! { esker::model::region::Epoch, esker::model::Epoch }
same! { esker::model::version::Feature, esker::model::Feature }
same! { esker::model::version::FeatureGate, esker::model::FeatureGate }
same! { esker::model::key::KeyRange, esker::model::KeyRange }
same! { esker::model::id::MemberId, esker::model::MemberId }
same! { esker::model::region::NewRegion, esker::model::NewRegion }
same! { esker::model::replicas::NewReplica, esker::model::NewReplica }
use esker::model::order::Order as _;
same! { esker::model::region::Peer, esker::model::Peer }
same! { esker::model::order::PeerChange, esker::model::PeerChange }
same! { esker::model::scheduling::PeerChange, esker::model::PeerChange }
same! { esker::model::scheduling::PeerLocation, esker::model::PeerLocation }
use esker::model::report::QUIESCENT_REPORT_TTL_MS as _;
use esker::model::report::RESTING_CLAIM_MS as _;
same! { esker::model::region::Region, esker::model::Region }
same! { esker::model::id::RegionId, esker::model::RegionId }
same! { esker::model::report::RegionReport, esker::model::RegionReport }
same! { esker::model::replicas::ReplicaChanges, esker::model::ReplicaChanges }
same! { esker::model::replicas::ReplicaCounts, esker::model::ReplicaCounts }
same! { esker::model::replicas::ReplicaKind, esker::model::ReplicaKind }
same! { esker::model::region::Role, esker::model::Role }
same! { esker::model::scheduling::SchedulingCommand, esker::model::SchedulingCommand }
use esker::model::order::Seat as _;
same! { esker::model::id::StoreId, esker::model::StoreId }
same! { esker::model::clock::SystemClock, esker::model::SystemClock }
same! { esker::model::timestamp::Timestamp, esker::model::Timestamp }
same! { esker::model::report::Traffic, esker::model::Traffic }
use esker::model::region::may_follow as _;
same! { esker::client::watch::Change, esker::watch::Change }
same! { esker::client::watch::ChangeKind, esker::watch::ChangeKind }
same! { esker::client::watch::Commit, esker::watch::Commit }
use esker::client::watch::DEFAULT_BUFFER_BYTES as _;
same! { esker::client::watch::Event, esker::watch::Event }
same! { esker::client::watch::Watch, esker::watch::Watch }
same! { esker::client::watch::WatchOptions, esker::watch::WatchOptions }
use esker::client::watch::key as _;
use esker::client::watch::prefix as _;
