//! Cluster bootstrap: the protocol by which placement members form their group once, and never a
//! second time.
//!
//! A member with an empty directory cannot tell whether its cluster is new, or whether it has lost
//! its durable state. It must not vote, because it could help to elect a leader that lacks
//! acknowledged entries. So it asks the other members.
//!
//! - The member draws a random **nonce** that identifies its empty directory, and writes it to the
//!   file `FOUNDING` before it tells any other member.
//! - When **all** listed members respond that they are empty and have the same member list, each
//!   knows the same names and nonces. From these, each derives the same group and group id, and
//!   starts with the group's initial state. A slower member may instead hear of a group that was
//!   bootstrapped with its name and nonce. It has not sent any Raft message yet, so it can start
//!   with the initial state too.
//! - A member that knows that it has lost its durable state takes part in no bootstrap. It knows
//!   this if the store on its node is in use, or if a request for an existing cluster reaches its
//!   address within the first [`BOOTSTRAP_LISTEN_TIME`]. Such requests are frequent: stores that
//!   have lost placement look for it every half second, and the leader of a group that has outgrown
//!   the member's list connects every second. The member does not announce itself until it has
//!   listened that long, and `FOUNDING` keeps what it heard for later starts.
//! - A member that hears of a group without its nonce must join that group. It waits until an
//!   operator runs `esker placement replace NAME` or `esker placement add NAME ADDRESS`. The leader
//!   then records the nonce under a new id, and adds that id to the group. The member starts empty
//!   under the id, and receives the data. A directory that is emptied again gets a new nonce, and
//!   must join again.
//! - A node that is not in its own member list never bootstraps a group. It can only be added.
//!
//! `FOUNDING` is removed before the member sends its first message. The file `MEMBERS` keeps what
//! the initial members agreed on.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_engine::{DataDir, replace_file};
use esker_placement::{MemberId, MemberInfo};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::founding_client::FoundingClient;
use esker_rpc::proto::esker::{GroupMember, MemberMemory, MemberStage, MemberStageRequest};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::transport::Endpoint;

use super::members::Members;
use crate::Error;

const NONCE_FILE: &str = "FOUNDING";
pub(super) const MEMBERS: &str = "MEMBERS";
const FORMAT: u32 = 1;

/// How long one member may take to respond with its stage.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The backoff between two rounds of probes.
pub(super) const PROBE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The nodes of a cluster start one after another, so waiting this long for the others is logged
/// without a warning.
pub const USUAL_START_TIME: Duration = Duration::from_secs(60);

/// How long a node with a known address listens for requests to an earlier group before it helps to
/// bootstrap a new one. It is a few times the longest interval between such requests.
pub const BOOTSTRAP_LISTEN_TIME: Duration = Duration::from_secs(2);
/// How often the log repeats what the member waits for.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A member as it was when this node's member entered the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownMember {
    pub id: u64,
    pub name: String,
    pub nonce: u64,
    /// `host:port`. It is empty if the address may change with each start, and in records of
    /// release 0.1.0.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
}

/// The group as it was bootstrapped. All initial members have the same record, and it never
/// changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord {
    format: u32,
    /// Distinguishes this group from every other.
    pub group: u64,
    /// Identifies the list of members that this node was started with.
    pub join: u64,
    #[serde(rename = "founders")]
    pub initial_members: Vec<KnownMember>,
    /// If this member joined later: all members that had joined by then, including this one. It
    /// needs their addresses before it has the group's state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub later: Vec<KnownMember>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Waiting {
    format: u32,
    nonce: u64,
    /// The id of a cluster that was requested at this member's address, which proves that the
    /// member has lost its state; or 0. It is stored because no such request may arrive at the next
    /// start.
    #[serde(default)]
    lost: u64,
}

/// A member's id, and the group that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    pub me: MemberId,
    pub record: GroupRecord,
}

impl GroupRecord {
    /// Whether the member took part in the bootstrap, as opposed to joining later.
    pub fn is_initial_member(&self, member: MemberId) -> bool {
        self.initial_members.iter().any(|initial| initial.id == member.0)
    }

    /// Whether the record lacks the address of an initial member other than `me`. If so, the node's
    /// original member list must supply it.
    pub fn needs_list(&self, me: MemberId) -> bool {
        self.initial_members.iter().any(|initial| initial.id != me.0 && initial.address.is_empty())
    }

    /// Fills in the initial members' addresses from the list that they were bootstrapped with.
    pub fn locate(&mut self, members: &Members) {
        for initial in &mut self.initial_members {
            if let Some(listed) = members.all.iter().find(|member| member.name == initial.name) {
                initial.address.clone_from(&listed.address);
            }
        }
    }

    /// Reads the record from a member's directory. An empty directory has none.
    pub fn read(data: &DataDir) -> Result<Option<GroupRecord>, Error> {
        let Some(record) = data.read_record(MEMBERS)? else { return Ok(None) };
        parse(data, MEMBERS, &record, |record: &GroupRecord| record.format).map(Some)
    }

    /// Writes the record. This must precede the directory's `IDENT`.
    pub fn write(&self, data: &DataDir) -> Result<(), Error> {
        Ok(data.write_record(MEMBERS, to_text(self)?.as_bytes())?)
    }
}

fn to_text<T: Serialize>(value: &T) -> Result<String, Error> {
    toml::to_string(value).map_err(Error::internal)
}

fn parse<T: for<'a> Deserialize<'a>>(
    data: &DataDir,
    name: &str,
    record: &[u8],
    format: impl Fn(&T) -> u32,
) -> Result<T, Error> {
    let corrupt = |reason: String| Error::unusable_record(data.path().join(name), reason);
    let value: T = toml::from_slice(record).map_err(|error| corrupt(error.message().to_owned()))?;
    match format(&value) {
        FORMAT => Ok(value),
        other => Err(corrupt(format!("it has format {other}, this version reads {FORMAT}"))),
    }
}

/// Returns the nonce of an empty directory, which is drawn once and made durable first. Also
/// returns the cluster that an earlier start found to be lost, if any.
pub fn nonce(data: &DataDir) -> Result<(u64, Option<u64>), Error> {
    if let Some(record) = data.read_record(NONCE_FILE)? {
        let waiting = parse(data, NONCE_FILE, &record, |waiting: &Waiting| waiting.format)?;
        return Ok((waiting.nonce, Some(waiting.lost).filter(|cluster| *cluster != 0)));
    }
    let waiting = Waiting { format: FORMAT, nonce: rand::random::<u64>().max(1), lost: 0 };
    data.write_record(NONCE_FILE, to_text(&waiting)?.as_bytes())?;
    Ok((waiting.nonce, None))
}

/// Records for later starts that the member has lost this cluster.
pub fn record_lost_cluster(folder: &Path, nonce: u64, lost: u64) -> Result<(), Error> {
    let text = to_text(&Waiting { format: FORMAT, nonce, lost })?;
    replace_file(folder, NONCE_FILE, text.as_bytes())
        .map_err(|source| Error::file("cannot write", folder.join(NONCE_FILE), source))
}

/// Removes the nonce. This must precede the member's first Raft message, so that the directory gets
/// a new nonce if it is ever emptied.
pub fn remove_nonce(data: &DataDir) -> Result<(), Error> {
    Ok(data.remove_record(NONCE_FILE)?)
}

/// The group that members with these names and nonces bootstrap. Every member computes the same
/// result.
pub fn initial_group(members: &Members, nonces: &BTreeMap<String, u64>) -> GroupRecord {
    let initial_members: Vec<KnownMember> = members
        .all
        .iter()
        .map(|member| KnownMember {
            id: member.id.0,
            name: member.name.clone(),
            nonce: nonces.get(&member.name).copied().unwrap_or_default(),
            address: if members.may_move { String::new() } else { member.address.clone() },
        })
        .collect();
    let text: Vec<String> = initial_members
        .iter()
        .map(|initial| format!("{}={}", initial.name, initial.nonce))
        .collect();
    GroupRecord {
        format: FORMAT,
        group: crate::node::tag_of(text.join(",")).max(1),
        join: members.tag,
        initial_members,
        later: Vec::new(),
    }
}

/// What the responses of all other members mean for a member whose directory is empty.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// The member is part of a group, under a known id.
    Join(MemberIdentity),
    /// All members are new, and this is their group.
    Bootstrap(MemberIdentity),
    /// There is a group, and this member is not in it.
    MustJoin { told_by: String },
    /// Some members have not confirmed that they are new, and `others` has the reason for each.
    /// `all_are_empty` is whether all have at least reported an empty directory, in which case
    /// there is no group to join.
    Wait { others: Vec<String>, all_are_empty: bool },
}

/// Decides from the other members' `responses`, which are keyed by name.
fn decide(
    members: &Members,
    name: &str,
    nonce: u64,
    responses: &BTreeMap<String, MemberStage>,
) -> Verdict {
    // Only the nonce identifies this member, because the operator who adds it chooses its name.
    let is_me = |member: &&GroupMember| member.nonce == nonce;
    let known = |member: &GroupMember| {
        let known = KnownMember::from(member);
        let address = if members.may_move { String::new() } else { known.address };
        KnownMember { address, ..known }
    };
    let mut excluded_by = None;
    for (told_by, response) in responses {
        let Some(group) = &response.group else { continue };
        match group.members.iter().find(is_me) {
            Some(me) => {
                let initial_members: Vec<KnownMember> = group.founders.iter().map(known).collect();
                let is_later = |member: &&GroupMember| {
                    initial_members.iter().all(|initial| initial.id != member.id)
                };
                let later = group.members.iter().filter(is_later).map(known).collect();
                let (group, join) = (group.id, members.tag);
                let record = GroupRecord { format: FORMAT, group, join, initial_members, later };
                return Verdict::Join(MemberIdentity { me: MemberId(me.id), record });
            }
            None => excluded_by = Some(told_by.clone()),
        }
    }
    if let Some(told_by) = excluded_by {
        return Verdict::MustJoin { told_by };
    }
    let mut nonces = BTreeMap::from([(name.to_owned(), nonce)]);
    let (mut missing, mut all_are_empty) = (Vec::new(), true);
    for other in members.all.iter().filter(|other| other.name != name) {
        let response = responses.get(&other.name);
        let why =
            match response.filter(|response| response.name == other.name && response.nonce != 0) {
                None => {
                    all_are_empty = false;
                    "has not responded yet"
                }
                Some(response) if response.join != members.tag => "was started with another --join",
                Some(response) if response.lost => "has lost its directory",
                Some(response) => {
                    nonces.insert(other.name.clone(), response.nonce);
                    continue;
                }
            };
        missing.push(format!("{} at {} {why}", other.name, other.address));
    }
    if !missing.is_empty() {
        return Verdict::Wait { others: missing, all_are_empty };
    }
    Verdict::Bootstrap(MemberIdentity { me: members.me, record: initial_group(members, &nonces) })
}

impl From<&GroupMember> for KnownMember {
    fn from(member: &GroupMember) -> Self {
        let GroupMember { id, name, nonce, address, .. } = member.clone();
        KnownMember { id, name, nonce, address }
    }
}

impl From<&KnownMember> for GroupMember {
    fn from(known: &KnownMember) -> Self {
        let KnownMember { id, name, nonce, address } = known.clone();
        GroupMember { id, name, nonce, address, stands_by: false }
    }
}

/// Asks one member for its stage, and returns `None` if it does not respond in time. The request
/// can also report the sender's `durable_state`.
pub async fn probe(
    dialer: &Dialer,
    address: &str,
    durable_state: Option<MemberMemory>,
) -> Option<MemberStage> {
    let asked = async {
        let with_timeouts =
            |endpoint: Endpoint| endpoint.connect_timeout(PROBE_TIMEOUT).timeout(PROBE_TIMEOUT);
        let channel = dialer.connect_as(address, with_timeouts).await.ok()?;
        let response = FoundingClient::new(channel)
            .stage(MemberStageRequest { memory: durable_state })
            .await
            .ok()?;
        Some(response.into_inner())
    };
    tokio::time::timeout(PROBE_TIMEOUT, asked).await.ok().flatten()
}

async fn probe_all(dialer: &Dialer, others: &[MemberInfo]) -> BTreeMap<String, MemberStage> {
    let responses = others.iter().map(|other| async {
        let response = probe(dialer, &other.address, None).await?;
        Some((other.name.clone(), response))
    });
    join_all(responses).await.into_iter().flatten().collect()
}

/// A member whose directory is empty, and that is searching for its group.
pub struct PendingMember<'a> {
    pub members: &'a Members,
    /// Connects to the other members.
    pub dialer: Dialer,
    pub nonce: u64,
    pub directory: &'a Path,
    /// The time until which it listens for requests to an earlier group.
    pub listen_until: Instant,
}

impl PendingMember<'_> {
    /// Probes the other members until this member's identity is known, however long that takes.
    /// `lost` returns the reason why the member cannot belong to a new group, once there is one.
    ///
    /// # Errors
    /// When this node is not new, and no other member knows of its group.
    pub async fn resolve(&self, lost: impl Fn() -> Option<Error>) -> Result<MemberIdentity, Error> {
        let (name, others) = (self.members.name(), self.members.others());
        let mut backoff = PROBE_BACKOFF;
        let mut logged_at: Option<Instant> = None;
        let started = Instant::now();
        loop {
            // Check this before probing the others. A later request may be for the very group that
            // they have bootstrapped in the meantime.
            let reason = lost();
            let responses = probe_all(&self.dialer, &others).await;
            let verdict = decide(self.members, name, self.nonce, &responses);
            if let Verdict::Bootstrap(_) | Verdict::Wait { all_are_empty: true, .. } = &verdict
                && let Some(error) = reason
            {
                if let Some(lost) = error.source_as::<super::join::ClusterLost>() {
                    record_lost_cluster(self.directory, self.nonce, lost.cluster)?;
                }
                return Err(error);
            }
            let must_join = matches!(verdict, Verdict::MustJoin { .. });
            let why = match verdict {
                Verdict::Join(identity) => return Ok(identity),
                Verdict::Bootstrap(identity)
                    if Instant::now() >= self.listen_until && lost().is_none() =>
                {
                    return Ok(identity);
                }
                Verdict::Bootstrap(_) => "listening for an earlier group".to_owned(),
                Verdict::MustJoin { told_by } if self.members.me.0 == 0 => format!(
                    "the placement group exists, as {told_by} says, and this node is to be a new \
                     member of it: run `esker placement add NAME {}`",
                    self.members.own_address()
                ),
                Verdict::MustJoin { told_by } => format!(
                    "the placement group exists, as {told_by} says, and does not know this \
                     member: its directory {} is empty; put the directory back, or, if it is \
                     permanently lost, run `esker placement replace {name}`; if this is a new member, run \
                     `esker placement add NAME {}`",
                    self.directory.display(),
                    self.members.own_address()
                ),
                Verdict::Wait { others, .. } => format!(
                    "the directory of this placement member is empty; waiting for all members, \
                     to bootstrap the group together or to hear of it: {}",
                    others.join(", ")
                ),
            };
            // The first rounds are not logged, because the others are starting, too.
            if backoff.is_at_max()
                && logged_at.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL)
            {
                logged_at = Some(Instant::now());
                if !must_join && started.elapsed() < USUAL_START_TIME {
                    tracing::info!("{why}");
                } else {
                    tracing::warn!("{why}");
                }
            }
            tokio::time::sleep(backoff.step_exact()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use esker_rpc::proto::esker::MemberGroup;

    use super::*;

    fn members(me: u64) -> Members {
        let all = (1..=3)
            .map(|id| MemberInfo {
                id: MemberId(id),
                name: format!("placement-{id}"),
                address: format!("127.0.0.1:{id}"),
            })
            .collect();
        Members { me: MemberId(me), all, tag: 7, may_move: false }
    }

    fn empty(id: u64, nonce: u64) -> (String, MemberStage) {
        let name = format!("placement-{id}");
        (name.clone(), MemberStage { name, nonce, join: 7, ..MemberStage::default() })
    }

    fn member(id: u64, group: &MemberGroup) -> (String, MemberStage) {
        let name = format!("placement-{id}");
        let group = Some(group.clone());
        (name.clone(), MemberStage { name, group, join: 7, ..MemberStage::default() })
    }

    fn verdict(me: u64, nonce: u64, responses: &[(String, MemberStage)]) -> Verdict {
        let responses = responses.iter().cloned().collect();
        decide(&members(me), &format!("placement-{me}"), nonce, &responses)
    }

    fn group_of(record: &GroupRecord) -> MemberGroup {
        let members: Vec<_> = record.initial_members.iter().map(GroupMember::from).collect();
        MemberGroup { id: record.group, founders: members.clone(), members }
    }

    fn identity_of(verdict: Verdict) -> MemberIdentity {
        match verdict {
            Verdict::Join(identity) | Verdict::Bootstrap(identity) => identity,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn all_members_bootstrap_the_same_group() {
        let one = identity_of(verdict(1, 11, &[empty(2, 22), empty(3, 33)]));
        let two = identity_of(verdict(2, 22, &[empty(1, 11), empty(3, 33)]));
        assert_eq!(one.record, two.record);
        assert_eq!((one.me, two.me), (MemberId(1), MemberId(2)));
        // A slower member hears of the group from the others.
        let three = verdict(3, 33, &[member(1, &group_of(&one.record)), empty(2, 22)]);
        assert_eq!(identity_of(three), MemberIdentity { me: MemberId(3), record: one.record });
    }

    #[test]
    fn bootstrap_waits_for_a_silent_member() {
        let others = vec!["placement-3 at 127.0.0.1:3 has not responded yet".to_owned()];
        let waits = Verdict::Wait { others, all_are_empty: false };
        assert_eq!(verdict(1, 11, &[empty(2, 22)]), waits);
        // A node that runs no member, or a different member, counts as silent.
        let wrong = (("placement-3").to_owned(), empty(2, 22).1);
        assert!(matches!(verdict(1, 11, &[empty(2, 22), wrong]), Verdict::Wait { .. }));
    }

    #[test]
    fn an_emptied_member_must_join_and_never_bootstraps_again() {
        let group = group_of(&identity_of(verdict(1, 11, &[empty(2, 22), empty(3, 33)])).record);
        let emptied = verdict(3, 34, &[member(1, &group), member(2, &group)]);
        assert_eq!(emptied, Verdict::MustJoin { told_by: "placement-2".to_owned() });
        // It must also join if only one other member responds, or if a second member was emptied.
        assert!(matches!(verdict(3, 34, &[member(1, &group)]), Verdict::MustJoin { .. }));
        let two_emptied = verdict(3, 34, &[member(1, &group), empty(2, 23)]);
        assert!(matches!(two_emptied, Verdict::MustJoin { .. }));
    }

    #[test]
    fn a_member_joins_under_the_id_recorded_for_its_nonce() {
        let record = identity_of(verdict(1, 11, &[empty(2, 22), empty(3, 33)])).record;
        let mut group = group_of(&record);
        let address = "127.0.0.1:4".to_owned();
        let joining = KnownMember { id: 4, name: "placement-3".to_owned(), nonce: 34, address };
        group.members[2] = GroupMember::from(&joining);
        let joined = identity_of(verdict(3, 34, &[member(1, &group)]));
        assert_eq!((joined.me, &joined.record.later[..]), (MemberId(4), &[joining][..]));
        assert!(
            !joined.record.is_initial_member(joined.me)
                && joined.record.is_initial_member(MemberId(1))
        );
        // A directory that is emptied once more must join again.
        assert!(matches!(verdict(3, 35, &[member(1, &group)]), Verdict::MustJoin { .. }));
    }

    #[test]
    fn a_lost_directory_or_another_member_list_prevents_bootstrap() {
        for (stage, why) in [
            (MemberStage { lost: true, ..empty(3, 33).1 }, "has lost its directory"),
            (MemberStage { join: 8, ..empty(3, 33).1 }, "was started with another --join"),
        ] {
            let verdict = verdict(1, 11, &[empty(2, 22), (stage.name.clone(), stage)]);
            let others = vec![format!("placement-3 at 127.0.0.1:3 {why}")];
            assert_eq!(verdict, Verdict::Wait { others, all_are_empty: true });
        }
    }
}
