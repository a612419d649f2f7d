//! The printed form of regions and stores: plain data, with keys as text. Serialized, these are the
//! JSON of the commands.

use std::fmt;

use esker_client::RegionInfo;
use esker_client::admin::{MemberInfo, MemberState};
use esker_common::text::Printable;
use esker_model::{Peer, Region, ReplicaCounts, Role};
use esker_rpc::convert::end_key;
use esker_rpc::proto::{esker as wire, metapb};
use serde::Serialize;

use super::key::Text;
use super::output::{Align, table};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RegionView {
    pub id: u64,
    pub start_key: Text,
    /// Exclusive. Empty when there is no upper bound.
    pub end_key: Text,
    pub epoch: EpochView,
    pub leader: Option<PeerView>,
    pub peers: Vec<PeerView>,
    /// Stores whose replica still has to catch up.
    pub pending: Vec<u64>,
    /// Stores whose replica the leader has not heard from.
    pub down: Vec<u64>,
    /// The number of replicas that an operator has chosen for the region, if any.
    pub chosen_replicas: Option<ChosenView>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct ChosenView {
    pub voters: usize,
    pub learners: usize,
    pub witnesses: usize,
}

impl From<ReplicaCounts> for ChosenView {
    fn from(counts: ReplicaCounts) -> Self {
        let ReplicaCounts { voters, learners, witnesses } = counts;
        ChosenView { voters, learners, witnesses }
    }
}

impl fmt::Display for ChosenView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ChosenView { voters, learners, witnesses } = *self;
        fmt::Display::fmt(&ReplicaCounts { voters, learners, witnesses }, f)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct EpochView {
    pub version: u64,
    pub conf_ver: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerView {
    pub id: u64,
    pub store: u64,
    pub role: &'static str,
}

impl RegionView {
    pub fn new(region: Region, leader: Option<&Peer>) -> Self {
        let mut peers: Vec<PeerView> = region.peers.iter().map(PeerView::new).collect();
        peers.sort_by_key(|peer| peer.store);
        RegionView {
            id: region.id.0,
            start_key: Text(region.range.start().clone()),
            end_key: Text(end_key(&region.range)),
            epoch: EpochView { version: region.epoch.version, conf_ver: region.epoch.conf_ver },
            leader: leader.map(PeerView::new),
            peers,
            pending: Vec::new(),
            down: Vec::new(),
            chosen_replicas: None,
        }
    }

    /// Notes how many replicas an operator has chosen for the region. `chosen` is in the order of
    /// its keys.
    pub fn note_chosen(&mut self, chosen: &[wire::ChosenRange]) {
        let start = &self.start_key.0;
        let begins = |range: &wire::ChosenRange| {
            range.keys.as_ref().is_none_or(|keys| keys.start_key <= *start)
        };
        let covers = |range: &&wire::ChosenRange| {
            let end = range.keys.as_ref().map(|keys| &keys.end_key);
            end.is_none_or(|end| end.is_empty() || start < end)
        };
        let last = chosen[..chosen.partition_point(begins)].last().filter(covers);
        let counts = last.and_then(|range| ReplicaCounts::try_from(range.counts?).ok());
        self.chosen_replicas = counts.map(ChosenView::from);
    }
}

/// The region as the placement driver knows it.
impl From<RegionInfo> for RegionView {
    fn from(info: RegionInfo) -> Self {
        let store = |id| info.region.peer(id).map(|peer| peer.store.0);
        RegionView {
            down: info.down.iter().filter_map(|down| store(down.peer)).collect(),
            pending: info.pending.iter().filter_map(|id| store(*id)).collect(),
            ..RegionView::new(info.region, info.leader.as_ref())
        }
    }
}

impl PeerView {
    pub fn new(peer: &Peer) -> Self {
        let role = match peer.role {
            Role::Voter if peer.witness => "witness",
            Role::IncomingVoter if peer.witness => "incoming witness",
            // A witness does not become a learner.
            Role::DemotingVoter if peer.witness => "leaving witness",
            role => role.name(),
        };
        PeerView { id: peer.id.0, store: peer.store.0, role }
    }
}

/// A table of regions.
pub fn region_table(regions: &[RegionView]) -> String {
    let headers = [
        ("REGION", Align::Right),
        ("START", Align::Left),
        ("END", Align::Left),
        ("EPOCH", Align::Left),
        ("LEADER", Align::Right),
        ("STORES", Align::Left),
    ];
    table(
        &headers,
        regions.iter().map(|region| {
            vec![
                region.id.to_string(),
                region.start_key.region_bound(),
                region.end_key.region_bound(),
                epoch(region.epoch),
                region.leader.as_ref().map_or("-".to_owned(), |peer| peer.store.to_string()),
                stores(region),
            ]
        }),
    )
}

/// The epoch as `version.conf_ver`.
pub fn epoch(epoch: EpochView) -> String {
    format!("{}.{}", epoch.version, epoch.conf_ver)
}

/// The stores of a region's peers, with a mark on each that is not a plain, live voter. The number
/// of replicas that an operator has chosen follows, if there is one.
fn stores(region: &RegionView) -> String {
    let name = |peer: &PeerView| {
        let role = (peer.role != "voter").then_some(peer.role);
        let down = region.down.contains(&peer.store).then_some("down");
        let pending = region.pending.contains(&peer.store).then_some("pending");
        let marks: Vec<_> = [role, down, pending].into_iter().flatten().collect();
        match marks[..] {
            [] => peer.store.to_string(),
            _ => format!("{} ({})", peer.store, marks.join(", ")),
        }
    };
    let stores = region.peers.iter().map(name).collect::<Vec<_>>().join(", ");
    match region.chosen_replicas {
        Some(chosen) => format!("{stores}; chosen: {chosen}"),
        None => stores,
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StoreView {
    pub id: u64,
    pub address: String,
    /// `up`, `disconnected` or `down`, by the store's heartbeats. `offline` while the store drains,
    /// and `tombstone` once it is removed.
    pub state: &'static str,
    /// Whether the store has been heard from, independent of what an operator wants.
    pub liveness: &'static str,
    /// The effective labels, and the overrides that a command has set. An override with an empty
    /// value removes a label.
    pub labels: Vec<LabelView>,
    pub set_labels: Vec<LabelView>,
    pub version: String,
    /// `None` if the store has reported no commit.
    pub commit: Option<String>,
    /// The replicas on this store, how many of them lead their region, and their approximate size.
    pub regions: u64,
    pub leaders: u64,
    pub bytes: u64,
    /// The store's share of leaders and of data, in percent of a default store's with a disk of the
    /// same size.
    pub leader_weight: u32,
    pub data_weight: u32,
    /// The limits on copies to and from this store. `None` if the cluster-wide limits apply.
    pub limits: Option<LimitsView>,
    /// The store that receives this one's replicas when it is drained.
    pub successor: Option<u64>,
    /// For a draining store: a region whose replica no other store can take.
    pub stranded_region: Option<u64>,
    /// Milliseconds since the store's last heartbeat. None if placement's leader has not had one.
    pub heartbeat_age_ms: Option<u64>,
    /// How many milliseconds the store has been silent, even if placement's current leader has had
    /// no heartbeat from it.
    pub silent_ms: u64,
    /// The corruption that the store found.
    pub damaged: Option<String>,
    /// Whether the store takes no more data, because its disk is full.
    pub disk_full: bool,
    /// Whether placement has found the store to be slow, and so evicts its leaders.
    pub slow: bool,
    /// Whether a user has evicted the store's leaders.
    pub leads_nothing: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LabelView {
    pub key: String,
    pub value: String,
}

/// The state of a store that has left the cluster.
const TOMBSTONE: &str = "tombstone";

/// The default store weight, in hundredths.
pub const DEFAULT_WEIGHT: u32 = 100;

/// The limits on copies to and from a store. Zero means that the cluster-wide limit applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LimitsView {
    /// Concurrent replica copies.
    pub incoming: u32,
    pub outgoing: u32,
    /// The average MiB per second.
    pub incoming_mib: u64,
    pub outgoing_mib: u64,
}

impl From<wire::CopyLimits> for LimitsView {
    fn from(limits: wire::CopyLimits) -> Self {
        let wire::CopyLimits { incoming, outgoing, bytes_in, bytes_out } = limits;
        LimitsView {
            incoming,
            outgoing,
            incoming_mib: bytes_in >> 20,
            outgoing_mib: bytes_out >> 20,
        }
    }
}

impl fmt::Display for LimitsView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            (u64::from(self.incoming), "incoming replicas"),
            (u64::from(self.outgoing), "outgoing replicas"),
            (self.incoming_mib, "MiB/s incoming"),
            (self.outgoing_mib, "MiB/s outgoing"),
        ];
        let given = parts.iter().filter(|(number, _)| *number != 0);
        let given: Vec<_> = given.map(|(number, what)| format!("{number} {what}")).collect();
        f.write_str(&given.join(", "))
    }
}

fn label_views(labels: Vec<metapb::StoreLabel>) -> Vec<LabelView> {
    let view = |label: metapb::StoreLabel| LabelView { key: label.key, value: label.value };
    labels.into_iter().map(view).collect()
}

impl StoreView {
    pub fn new(known: wire::StoreState) -> Self {
        let liveness = match known.liveness() {
            wire::StoreLiveness::Alive => "alive",
            wire::StoreLiveness::Disconnected => "disconnected",
            wire::StoreLiveness::Down => "down",
            wire::StoreLiveness::Unknown => "unknown",
        };
        let store = known.store.unwrap_or_default();
        let id = store.id;
        let settings = known.settings.unwrap_or_default();
        let policy = known.policy.unwrap_or(wire::StorePolicy {
            leader_weight: DEFAULT_WEIGHT,
            data_weight: DEFAULT_WEIGHT,
            ..Default::default()
        });
        let given = |number: u64| Some(number).filter(|number| *number != 0);
        StoreView {
            id,
            address: store.address,
            state: match metapb::StoreState::try_from(store.state) {
                Ok(metapb::StoreState::Up) if liveness == "alive" => "up",
                Ok(metapb::StoreState::Up) => liveness,
                Ok(metapb::StoreState::Offline) => "offline",
                Ok(metapb::StoreState::Tombstone) => TOMBSTONE,
                Err(_) => "unknown",
            },
            liveness,
            labels: label_views(store.labels),
            set_labels: label_views(settings.labels),
            version: store.version,
            commit: Some(store.git_hash).filter(|commit| !commit.is_empty()),
            regions: known.replicas,
            leaders: known.leaders,
            bytes: known.bytes,
            leader_weight: policy.leader_weight,
            data_weight: policy.data_weight,
            limits: policy.limits.map(LimitsView::from),
            successor: given(settings.successor_store_id),
            stranded_region: given(known.stranded_region_id),
            heartbeat_age_ms: known.is_heard.then_some(known.silent_ms),
            silent_ms: known.silent_ms,
            damaged: Some(known.damaged).filter(|damaged| !damaged.is_empty()),
            disk_full: known.disk_full,
            slow: policy.is_slow,
            leads_nothing: policy.leads_nothing,
        }
    }

    /// The human-readable state, with everything else that is wrong.
    pub fn state(&self) -> String {
        let silent = (self.state == "offline" && self.liveness != "alive").then_some(self.liveness);
        let damaged = self.damaged.is_some().then_some("damaged");
        let full = self.disk_full.then_some("disk full");
        let slow = self.slow.then_some("slow");
        let idle = self.leads_nothing.then_some("leads nothing");
        let marks = [silent, damaged, full, slow, idle];
        let marks: Vec<_> = marks.into_iter().flatten().collect();
        match marks[..] {
            [] => self.state.to_owned(),
            _ => format!("{} ({})", self.state, marks.join(", ")),
        }
    }

    /// Whether the store has left the cluster.
    pub fn is_tombstone(&self) -> bool {
        self.state == TOMBSTONE
    }

    pub fn heartbeat(&self) -> String {
        match self.heartbeat_age_ms {
            // A tombstone sends no heartbeats.
            _ if self.is_tombstone() => "-".to_owned(),
            Some(age) => format!("{} ago", duration(age)),
            None => format!("none for {}", duration(self.silent_ms)),
        }
    }
}

/// Labels as a user types them.
pub fn labels_text(labels: &[LabelView]) -> String {
    let labels: Vec<_> =
        labels.iter().map(|label| format!("{}={}", label.key, label.value)).collect();
    // Labels may be any text, so they are escaped.
    Printable(labels.join(",").as_bytes()).to_string()
}

/// A table of stores, followed by what is wrong with some of them.
pub fn store_table(stores: &[StoreView]) -> String {
    let headers = [
        ("STORE", Align::Right),
        ("ADDRESS", Align::Left),
        ("STATE", Align::Left),
        ("REGIONS", Align::Right),
        ("LEADERS", Align::Right),
        ("HEARTBEAT", Align::Right),
        ("LABELS", Align::Left),
        ("VERSION", Align::Left),
        ("COMMIT", Align::Left),
    ];
    // A store's report may be any text.
    let plain = |text: &str| Printable(text.as_bytes()).to_string();
    let mut text = table(
        &headers,
        stores.iter().map(|store| {
            vec![
                store.id.to_string(),
                plain(&store.address),
                store.state(),
                store.regions.to_string(),
                store.leaders.to_string(),
                store.heartbeat(),
                labels_text(&store.labels),
                plain(&store.version),
                plain(store.commit.as_deref().unwrap_or_default()),
            ]
        }),
    );
    for store in stores {
        if let Some(damaged) = &store.damaged {
            text += &format!("\n\nstore {} is corrupt: {}", store.id, plain(damaged));
        }
        if let Some(region) = store.stranded_region {
            text += &format!(
                "\n\nstore {} cannot be drained: its replica of region {region} can go nowhere; \
                 start another store, or see `esker rule check`",
                store.id
            );
        }
    }
    text
}

/// A duration in the largest unit that is precise enough.
pub fn duration(ms: u64) -> String {
    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    match ms {
        0..MINUTE => format!("{:.1} s", ms as f64 / 1e3),
        MINUTE..HOUR => format!("{} min", ms / MINUTE),
        HOUR..DAY => format!("{} h {} min", ms / HOUR, ms % HOUR / MINUTE),
        _ => format!("{} d {} h", ms / DAY, ms % DAY / HOUR),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberView {
    pub id: u64,
    pub name: String,
    pub addresses: Vec<String>,
    pub leader: bool,
    /// Whether it is a learner. JSON calls that `stands_by`.
    pub stands_by: bool,
    /// The member's own report of its state: `up`, `waiting` to be admitted, or `silent`.
    pub state: &'static str,
}

impl MemberView {
    /// The member's role in its group.
    pub fn role(&self) -> &'static str {
        match (self.leader, self.stands_by) {
            (true, _) => "leader",
            (false, false) => "follower",
            (false, true) => "stands by",
        }
    }
}

impl From<MemberInfo> for MemberView {
    fn from(info: MemberInfo) -> Self {
        let MemberInfo { member, leads, stands_by, state } = info;
        MemberView {
            id: member.member_id,
            name: member.name,
            // In the form that --placement takes.
            addresses: member
                .client_urls
                .iter()
                .map(|url| esker_rpc::channel::bare(url).to_owned())
                .collect(),
            leader: leads,
            stands_by,
            state: match state {
                MemberState::Up => "up",
                MemberState::Waiting => "waiting",
                MemberState::Silent => "silent",
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use esker_model::{DownPeer, Epoch, KeyRange, PeerId, RegionId, StoreId};

    use super::*;

    fn region() -> Region {
        let end = Some(Bytes::from_static(b"m\x00"));
        Region {
            id: RegionId(4),
            range: KeyRange::new(Bytes::new(), end).expect("a range"),
            epoch: Epoch { conf_ver: 5, version: 2 },
            peers: vec![Peer::voter(PeerId(5), StoreId(1)), Peer::learner(PeerId(6), StoreId(2))],
        }
    }

    #[test]
    fn a_region_prints_its_bounds_epoch_leader_and_stores() {
        let leader = Peer::voter(PeerId(5), StoreId(1));
        let regions = [RegionView::new(region(), Some(&leader)), RegionView::new(region(), None)];
        let text = region_table(&regions);
        let lines: Vec<Vec<_>> =
            text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[1], ["4", "\"\"", "m\\x00", "2.5", "1", "1,", "2", "(learner)"]);
        assert_eq!(lines[2][4], "-");
    }

    #[test]
    fn a_region_in_json_has_its_keys_as_text() {
        let json = serde_json::to_value(RegionView::new(region(), None)).expect("plain data");
        assert_eq!(json["end_key"], "m\\x00");
        assert_eq!(json["epoch"]["version"], 2);
        assert_eq!(json["leader"], serde_json::Value::Null);
        assert_eq!(json["peers"][1]["role"], "learner");
    }

    #[test]
    fn a_replica_that_is_down_or_behind_is_marked() {
        let info = RegionInfo {
            region: region(),
            leader: None,
            down: vec![DownPeer { peer: PeerId(6), seconds: 9 }],
            pending: vec![PeerId(5)],
        };
        let view = RegionView::from(info);
        assert_eq!((&view.down[..], &view.pending[..]), (&[2][..], &[1][..]));
        assert!(region_table(&[view]).ends_with("1 (pending), 2 (learner, down)"));
    }

    #[test]
    fn a_region_shows_the_manual_replica_count_of_its_range() {
        let chosen = |start: &'static str, end: &'static str, voters| wire::ChosenRange {
            keys: Some(wire::KeyBounds { start_key: start.into(), end_key: end.into() }),
            counts: Some(wire::ReplicaCounts { voters, ..Default::default() }),
        };
        let all = [chosen("", "c", 1), chosen("c", "g", 4), chosen("m", "", 5)];
        let of = |start: &'static str| {
            let mut view = RegionView::new(region(), None);
            view.start_key = Text(Bytes::from_static(start.as_bytes()));
            view.note_chosen(&all);
            view.chosen_replicas.map(|chosen| chosen.voters)
        };
        let found = ["", "b", "c", "g", "h", "m", "z"].map(of);
        assert_eq!(found, [Some(1), Some(1), Some(4), None, None, Some(5), Some(5)]);
        let mut view = RegionView::new(region(), None);
        view.note_chosen(&all);
        assert!(region_table(&[view]).ends_with("1, 2 (learner); chosen: 1 voter"));
    }

    #[test]
    fn a_witness_is_named_as_one_also_while_it_comes_or_goes() {
        let witness = |id, role| Peer { role, ..Peer::witness(PeerId(10 + id), StoreId(id)) };
        let mut region = region();
        region.peers = vec![
            Peer::voter(PeerId(11), StoreId(1)),
            witness(2, Role::Voter),
            witness(3, Role::DemotingVoter),
            witness(4, Role::IncomingVoter),
        ];
        let text = region_table(&[RegionView::new(region, None)]);
        let stores = "1, 2 (witness), 3 (leaving witness), 4 (incoming witness)";
        assert!(text.ends_with(stores), "{text}");
    }

    fn state(silent_ms: u64, liveness: wire::StoreLiveness) -> wire::StoreState {
        wire::StoreState {
            store: Some(metapb::Store { id: 1, ..metapb::Store::default() }),
            liveness: liveness.into(),
            silent_ms,
            is_heard: true,
            ..wire::StoreState::default()
        }
    }

    #[test]
    fn a_store_shows_replicas_leaders_and_heartbeat_age() {
        use wire::StoreLiveness::{Alive, Disconnected, Down};
        let view =
            StoreView::new(wire::StoreState { replicas: 7, leaders: 3, ..state(1_500, Alive) });
        assert_eq!((view.regions, view.leaders, view.heartbeat_age_ms), (7, 3, Some(1_500)));
        for (silent, liveness, shown, age) in [
            (1_500, Alive, "up", "1.5 s ago"),
            (20_000, Disconnected, "disconnected", "20.0 s ago"),
            (125_000, Disconnected, "disconnected", "2 min ago"),
            (4_000_000, Down, "down", "1 h 6 min ago"),
            (200_000_000, Down, "down", "2 d 7 h ago"),
        ] {
            let view = StoreView::new(state(silent, liveness));
            assert_eq!((view.state, view.silent_ms), (shown, silent));
            let text = store_table(&[view]);
            assert!(text.contains(shown) && text.contains(age), "{text}");
        }
        let unheard = wire::StoreState { is_heard: false, ..state(3_000, Alive) };
        let unheard = StoreView::new(unheard);
        assert_eq!(unheard.heartbeat_age_ms, None);
        assert!(store_table(&[unheard]).contains("none for 3.0 s"));
        let mut gone = state(3_000, Disconnected);
        if let Some(store) = &mut gone.store {
            store.state = metapb::StoreState::Tombstone.into();
        }
        let gone = StoreView::new(gone);
        assert_eq!((gone.is_tombstone(), gone.heartbeat().as_str()), (true, "-"));
    }

    #[test]
    fn draining_corrupt_full_and_slow_stores_are_marked() {
        let mut known = state(30_000, wire::StoreLiveness::Disconnected);
        if let Some(store) = &mut known.store {
            store.state = metapb::StoreState::Offline.into();
        }
        known.damaged = "block 7 of\n000042.sst".to_owned();
        let view = StoreView::new(known);
        assert_eq!((view.state, view.liveness), ("offline", "disconnected"));
        let text = store_table(&[view]);
        assert!(text.contains("offline (disconnected, damaged)"), "{text}");
        assert!(text.ends_with("store 1 is corrupt: block 7 of\\x0A000042.sst"), "{text}");
        let full = wire::StoreState { disk_full: true, ..state(1_000, wire::StoreLiveness::Alive) };
        let text = store_table(&[StoreView::new(full)]);
        assert!(text.contains("up (disk full)"), "{text}");
        let slow = state(1_000, wire::StoreLiveness::Alive);
        let policy = wire::StorePolicy { is_slow: true, leads_nothing: true, ..Default::default() };
        let slow = wire::StoreState { policy: Some(policy), ..slow };
        let text = store_table(&[StoreView::new(slow)]);
        assert!(text.contains("up (slow, leads nothing)"), "{text}");
        let stranded = wire::StoreState { stranded_region_id: 7, ..wire::StoreState::default() };
        let text = store_table(&[StoreView::new(stranded)]);
        assert!(text.contains("its replica of region 7 can go nowhere"), "{text}");
    }
}
