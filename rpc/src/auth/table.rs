//! The table of every gRPC method and HTTP route, with the right that it needs.
//!
//! With TLS, a call that is not in the table never reaches a handler. `tests/system/access` derives all
//! methods and routes from the sources, and fails for one that is missing here.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::grant::{Grant, Role};

/// The right that a call needs. Nodes have all rights, and admins all but [`Need::Node`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Need {
    /// Any role: health checks, and the lookup of regions and stores.
    Any,
    /// Reading the cluster's state and metrics.
    Monitor,
    /// Reading the lists of keyspaces and of global settings: any role, but no tenant.
    Metadata,
    /// Reading data. The handler checks tenants' keys, and anything more that a request needs.
    Read,
    /// Reading data that belongs to no tenant.
    ReadAll,
    /// Writing data. The handler checks tenants' keys.
    Write,
    /// Changing regions in preparation for a bulk load. Regions belong to no tenant.
    WriteAll,
    /// Moving the safe point, or holding it back.
    SafePoint,
    /// Changing the cluster, and bulk access to its data.
    Admin,
    /// The services between nodes.
    Node,
}

impl Need {
    /// Whether the holder of `grant` has this right.
    pub fn is_met_by(self, grant: &Grant) -> bool {
        let is_unconfined = grant.tenant().is_none();
        match (self, grant.role()) {
            (Need::Any, _) | (_, Role::Node) => true,
            (Need::Node, _) => false,
            (_, Role::Admin) => true,
            (Need::Admin, _) => false,
            (Need::Metadata, _) => is_unconfined,
            (Need::Monitor, role) => role == Role::Monitor,
            (_, Role::Monitor) => false,
            (Need::Read, _) => true,
            (Need::ReadAll, _) => is_unconfined,
            (Need::Write, role) => role == Role::Client,
            (Need::WriteAll, role) => role == Role::Client && is_unconfined,
            (Need::SafePoint, _) => grant.may_move_safe_point(),
        }
    }

    /// The holders of this right, as a refusal names them.
    pub(super) fn holders(self) -> &'static str {
        match self {
            Need::Any => "a certificate",
            Need::Metadata => "a certificate without a keyspace or prefix",
            Need::Monitor => "the role monitor or admin",
            Need::Read => "the role read-only, client or admin",
            Need::ReadAll => "the role read-only, client or admin, without a keyspace or prefix",
            Need::Write => "the role client or admin",
            Need::WriteAll => "the role client or admin, without a keyspace or prefix",
            Need::SafePoint => "the right to move the safe point",
            Need::Admin => "the role admin",
            Need::Node => "the role node",
        }
    }
}

/// Whether and how a call is written to the audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audit {
    Never,
    /// Always, with its parameters.
    Always,
    /// Only if it has parameters. Without any, it only reads.
    WithParameters,
    /// Always, but without its parameters, which contain values.
    Unquoted,
}

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    pub(super) need: Need,
    pub(super) audit: Audit,
}

impl Rule {
    /// The right that the call needs.
    pub fn need(self) -> Need {
        self.need
    }
}

const fn plain(need: Need) -> Rule {
    Rule { need, audit: Audit::Never }
}

const fn audited(need: Need) -> Rule {
    Rule { need, audit: Audit::Always }
}

/// Services, each with a rule and the methods that it is for.
#[rustfmt::skip]
const METHODS: &[(&str, Rule, &str)] = &[
    ("grpc.health.v1.Health", plain(Need::Any), "Check Watch"),

    // Each request to a store has a need of its own, also in a batch: see `requests`.
    ("tikvpb.Tikv", plain(Need::Read), "BatchCommands KvGet KvScan KvBatchGet KvScanLock ReadIndex
        KvCheckTxnStatus KvCleanup KvResolveLock MvccGetByKey MvccGetByStartTs GetLockWaitInfo
        GetStoreSafeTS GetHealthFeedback RawGet RawBatchGet RawScan RawBatchScan RawGetKeyTTL
        RawChecksum KvPrewrite KvCommit KvBatchRollback KvPessimisticLock KVPessimisticRollback
        KvTxnHeartBeat KvCheckSecondaryLocks KvDeleteRange KvGC SplitRegion RawPut RawBatchPut
        RawDelete RawBatchDelete RawDeleteRange RawCompareAndSwap KvValidate KvCall"),
    // These are refused in the form that their clients understand.
    ("tikvpb.Tikv", plain(Need::Read), "Coprocessor KvFlashbackToVersion
        KvPrepareFlashbackToVersion KvFlush KvBufferBatchGet BroadcastTxnStatus"),
    ("tikvpb.Tikv", plain(Need::Admin), "Export Ingest RawExport RawIngest RawPin"),
    ("tikvpb.Tikv", audited(Need::Admin), "UnsafeDestroyRange"),
    ("tikvpb.Tikv", plain(Need::Node), "GetClosedTimestamps SetOwnership"),
    ("feedpb.Feed", plain(Need::Read), "Step"),

    ("pdpb.PD", plain(Need::Any), "GetClusterInfo GetMembers IsBootstrapped GetClusterConfig GetStore
        GetAllStores GetRegion GetPrevRegion GetRegionByID QueryRegion ScanRegions BatchScanRegions
        GetOperator GetGCSafePoint GetGCState GetExternalTimestamp"),
    ("pdpb.PD", plain(Need::Read), "Tso GetMinTS"),
    ("pdpb.PD", plain(Need::Metadata), "LoadGlobalConfig WatchGlobalConfig"),
    ("pdpb.PD", plain(Need::WriteAll), "SplitRegions ScatterRegion SplitAndScatterRegions"),
    ("pdpb.PD", audited(Need::SafePoint), "UpdateGCSafePoint UpdateServiceGCSafePoint
        AdvanceGCSafePoint AdvanceTxnSafePoint SetGCBarrier DeleteGCBarrier"),
    ("pdpb.PD", plain(Need::Admin), "AllocID"),
    ("pdpb.PD", audited(Need::Admin), "PutClusterConfig SetExternalTimestamp"),
    ("pdpb.PD", Rule { need: Need::Admin, audit: Audit::Unquoted }, "StoreGlobalConfig"),
    ("pdpb.PD", plain(Need::Node), "StoreHeartbeat RegionHeartbeat AskSplit AskBatchSplit
        ReportBatchSplit"),
    ("pdpb.PD", audited(Need::Node), "Bootstrap PutStore"),

    ("keyspacepb.Keyspace", plain(Need::Read), "LoadKeyspace LookupKeyspace LoadKeyspaceByID"),
    ("keyspacepb.Keyspace", plain(Need::Metadata), "GetAllKeyspaces WatchKeyspaces"),
    ("keyspacepb.Keyspace", audited(Need::Admin), "CreateKeyspace UpdateKeyspaceState"),
    ("meta_storagepb.MetaStorage", plain(Need::Read), "Get"),
    ("meta_storagepb.MetaStorage", audited(Need::SafePoint), "Put"),

    // Their handlers check writes, and refuse them with etcd's own errors.
    ("etcdserverpb.KV", plain(Need::Read), "Range Put DeleteRange Txn Compact"),
    ("etcdserverpb.Watch", plain(Need::Read), "Watch"),
    ("etcdserverpb.Lease", plain(Need::Read), "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive
        LeaseLeases"),
    ("v3lockpb.Lock", plain(Need::Read), "Lock Unlock"),
    ("v3electionpb.Election", plain(Need::Read), "Campaign Proclaim Leader Observe Resign"),
    ("etcdforwardpb.Forward", plain(Need::Node), "Batch"),
    ("etcdrestorepb.Restore", plain(Need::Admin), "Step"),
    ("etcdserverpb.Cluster", plain(Need::Any), "MemberList"),
    ("etcdserverpb.Maintenance", plain(Need::Any), "Status Alarm"),

    ("esker.Members", plain(Need::Any), "MemberStatus"),
    ("esker.Transport", plain(Need::Node), "Raft Snapshot"),
    ("esker.Founding", plain(Need::Monitor), "Group"),
    ("esker.Founding", audited(Need::Admin), "Add Remove Replace Recover HandOver"),
    ("esker.Founding", plain(Need::Node), "Stage"),
    ("esker.Admin", plain(Need::Monitor), "RegionDetail StoreDetail Replicas LogTerm"),
    ("esker.Admin", plain(Need::Admin), "CheckRegion"),
    ("esker.Admin", audited(Need::Admin), "TransferLeader SplitRegion RecoverRegion RemoveWitnesses
        CreateRegion"),
    ("esker.PlacementAdmin", plain(Need::Read), "HoldSnapshots"),
    ("esker.PlacementAdmin", plain(Need::Any), "GcStatus"),
    ("esker.PlacementAdmin", plain(Need::Admin), "GetOwnership"),
    ("esker.PlacementAdmin", plain(Need::Monitor), "StoreStates MergeProgress Operators MapFaults Rules"),
    // Its handler lets only admins make changes.
    ("esker.PlacementAdmin", Rule { need: Need::Monitor, audit: Audit::WithParameters }, "Scheduling"),
    ("esker.PlacementAdmin", audited(Need::Admin), "RemoveStores MergeRegion ChangeReplicas PlanScatter
        CancelOperator RetireStore SetStore SetRule RemoveRule"),
    ("upgradepb.Upgrade", plain(Need::Any), "GetClusterVersion"),
    ("upgradepb.Upgrade", plain(Need::Node), "SyncStore SyncMember"),

    ("bulkpb.Backup", plain(Need::Monitor), "GetStatus"),
    ("bulkpb.Backup", plain(Need::Admin), "GetBypasses HoldMerges"),
    ("bulkpb.Backup", audited(Need::Admin), "GetMetadata RecordBackup MarkRestore AdvanceClock"),
    ("bulkpb.Backup", Rule { need: Need::Admin, audit: Audit::Unquoted }, "RestoreMetadata"),
    ("bulkpb.Backup", plain(Need::Node), "RecordBypass"),
];

/// HTTP methods, each with a rule and the routes that it is for. A route that does not begin with `/`
/// is under [`PD_API`]. `{}` stands for one segment.
#[rustfmt::skip]
const ROUTES: &[(&str, Rule, &str)] = &[
    ("GET", plain(Need::Any), "/healthz /readyz /version /pd/health /pd/ping /pd/api/v2/ready members
        leader health version status ping min-resolved-ts"),
    ("GET", plain(Need::Monitor), "/status /metrics / /console/{} /console/api/{}
        /pd/api/v2/keyspaces /pd/api/v2/keyspaces/{} /pd/api/v2/keyspaces/id/{}
        cluster cluster/status config config/schedule config/replicate config/pd-server
        config/replication-mode config/cluster-version config/region-label/rules
        config/rules config/rules/group/{} config/rules/region/{} config/rules/key/{} config/rule/{}/{}
        config/rule_groups config/rule_group/{} config/placement-rule config/placement-rule/{}
        gc/safepoint admin/cluster/markers/snapshot-recovering
        hotspot/regions/write hotspot/regions/read hotspot/stores hotspot/buckets
        regions regions/{} regions/store/{} regions/keyspace/id/{} regions/check/{} regions/sibling/{}
        region/id/{} region/key/{} stats/region operators operators/{}
        schedulers scheduler-config scheduler-config/{}/list
        stores stores/check stores/limit store/{} labels labels/stores"),
    ("POST", audited(Need::Admin), "/pd/api/v2/keyspaces config config/schedule config/replicate
        config/replication-mode config/rules config/rules/batch config/rule config/rule_group
        config/placement-rule config/placement-rule/{} admin/reset-ts admin/base-alloc-id
        admin/cluster/markers/snapshot-recovering leader/resign leader/transfer/{} operators
        regions/split regions/scatter schedulers schedulers/{} scheduler-config/{}/config
        stores/limit store/{}/state store/{}/label store/{}/weight store/{}/limit"),
    ("DELETE", audited(Need::Admin), "config/rule/{}/{} config/rule_group/{} config/placement-rule/{}
        gc/safepoint/{} admin/cluster/markers/snapshot-recovering members/name/{} members/id/{}
        operators operators/{} schedulers/{} scheduler-config/{}/delete/{} stores/remove-tombstone
        store/{} store/{}/label"),
    ("PATCH", audited(Need::Admin), "/pd/api/v2/keyspaces/{}/config"),
    ("PUT", audited(Need::Admin), "/pd/api/v2/keyspaces/{}/state"),
];

const PD_API: &str = "/pd/api/v1/";

static BY_PATH: LazyLock<HashMap<String, Rule>> = LazyLock::new(|| {
    let mut rules = HashMap::new();
    for (service, rule, methods) in METHODS {
        for method in methods.split_whitespace() {
            let earlier = rules.insert(format!("/{service}/{method}"), *rule);
            assert!(earlier.is_none(), "{service}/{method} has two rules");
        }
    }
    rules
});

/// The rule of the gRPC method with this path, such as `/pdpb.PD/Tso`.
pub fn method_rule(path: &str) -> Option<Rule> {
    BY_PATH.get(path).copied()
}

/// The rule of an HTTP request.
pub fn route_rule(method: &str, path: &str) -> Option<Rule> {
    let method = if method == "HEAD" { "GET" } else { method };
    routes_matching(path).find(|(known, _)| *known == method).map(|(_, rule)| rule)
}

/// The HTTP methods that `path` has, with their rules.
pub(super) fn routes_matching(path: &str) -> impl Iterator<Item = (&'static str, Rule)> {
    let is_match = move |route: &str| {
        let path = if route.starts_with('/') { Some(path) } else { path.strip_prefix(PD_API) };
        path.is_some_and(|path| {
            let (route, path) = (route.split('/'), path.split('/'));
            route.clone().count() == path.clone().count()
                && route.zip(path).all(|(one, other)| one == other || one == "{}")
        })
    };
    let rows = ROUTES.iter().filter(move |(_, _, routes)| routes.split_whitespace().any(is_match));
    rows.map(|(method, rule, _)| (*method, *rule))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_matches_by_whole_segments_and_by_its_method() {
        let need = |method, path| route_rule(method, path).map(Rule::need);
        assert_eq!(need("HEAD", "/healthz"), Some(Need::Any));
        assert_eq!(need("GET", "/pd/api/v1/store/7"), Some(Need::Monitor));
        assert_eq!(need("DELETE", "/pd/api/v1/store/7"), Some(Need::Admin));
        for path in
            ["/healthz/", "//healthz", "/healthz/../metrics", "members", "/pd/api/v1/store/7/x"]
        {
            assert_eq!(need("GET", path), None, "{path}");
        }
        assert_eq!(need("POST", "/healthz"), None);
    }
}
