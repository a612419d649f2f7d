//! Stale-directory detection. Placement members record one another's directory stamps, so that none
//! comes back with less durable state.
//!
//! An older copy of a member's directory looks consistent, so only the other members can tell that
//! it is stale. A member that ran on it would have forgotten votes and acknowledged entries. Each
//! member therefore reports its stamp to the others, at its start and then every minute, and they
//! keep the stamps in the file `PEERS`. A starting member of a larger group checks with the others
//! before it sends Raft messages. It waits for enough responses to form a majority with itself,
//! which the group needs anyway.
//!
//! An older copy goes undetected if it lacks only the last minute, or if the members that saw its
//! later state are down. Raft's own checks may still notice it later. A member that learns that it
//! was declared lost records this in the file `LOST`, and never starts again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use esker_common::repeat::Repeated;
use esker_common::text::Printable;
use esker_engine::{DataDir, replace_file};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::{GroupMember, MemberMemory, MemberStage};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::bootstrap::{PROBE_BACKOFF, probe};
use super::join::MemberSlot;
use super::registry::MemberRegistry;
use crate::{Error, ErrorKind};

const FILE: &str = "PEERS";
const FORMAT: u32 = 1;
/// Marks a member that was declared lost, and names the member that said so. Without this file, the
/// lost members could revive the old cluster whenever the survivor is down.
const LOST_FILE: &str = "LOST";

/// How often a member reports its stamp to the others.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The most members whose stamps are kept, including replaced ones. The newest are kept.
const MAX_TRACKED_MEMBERS: usize = 64;

/// The latest known stamp of one member's directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SeenStamp {
    member: u64,
    lineage: u64,
    generation: u64,
    log_sequence: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Peers {
    format: u32,
    /// The group whose members these are.
    group: u64,
    members: Vec<SeenStamp>,
}

/// The directory stamps that this node's member has seen of the others.
pub struct SeenStamps {
    directory: PathBuf,
    peers: Mutex<Peers>,
}

/// Whether `now` continues the state `known`: it has the same lineage, and has not gone back.
fn may_advance_to(known: &MemberMemory, now: &MemberMemory) -> bool {
    known.lineage == 0
        || known.lineage == now.lineage
            && known.generation <= now.generation
            && known.log_sequence <= now.log_sequence
}

impl SeenStamps {
    /// Reads the file.
    ///
    /// # Errors
    /// When the file is corrupt.
    pub fn open(data: &DataDir) -> Result<Self, Error> {
        let directory = data.path().to_owned();
        let peers = match data.read_record(FILE)? {
            None => Peers::default(),
            Some(record) => match toml::from_slice::<Peers>(&record) {
                Ok(peers) if peers.format == FORMAT => peers,
                Ok(Peers { format, .. }) => {
                    let reason = format!("it has format {format}, this version reads {FORMAT}");
                    return Err(Error::unusable_record(directory.join(FILE), reason));
                }
                Err(error) => {
                    let (path, reason) = (directory.join(FILE), error.message().to_owned());
                    return Err(Error::corrupt(path, reason));
                }
            },
        };
        Ok(SeenStamps { directory, peers: Mutex::new(peers) })
    }

    /// Tracks only the members of this group from now on.
    pub fn set_group(&self, group: u64) {
        let mut peers = self.peers.lock();
        if peers.group != group {
            *peers = Peers { format: FORMAT, group, members: Vec::new() };
        }
    }

    /// Records a member's reported stamp, and returns the previously known one. It writes a file,
    /// so call it on a thread that may block.
    pub fn observe(&self, reported: &MemberMemory) -> MemberMemory {
        let mut peers = self.peers.lock();
        if reported.group == 0 || reported.group != peers.group {
            return MemberMemory::default();
        }
        let group = reported.group;
        let index = peers.members.iter().position(|known| known.member == reported.member);
        let before = index.map(|index| peers.members[index]).map(
            |SeenStamp { member, lineage, generation, log_sequence }| MemberMemory {
                group,
                member,
                lineage,
                generation,
                log_sequence,
            },
        );
        let before = before.unwrap_or_default();
        if before != *reported && may_advance_to(&before, reported) {
            let &MemberMemory { member, lineage, generation, log_sequence, .. } = reported;
            let known = SeenStamp { member, lineage, generation, log_sequence };
            match index {
                Some(index) => peers.members[index] = known,
                None => peers.members.push(known),
            }
            // Ids grow, so the lowest was replaced longest ago.
            if peers.members.len() > MAX_TRACKED_MEMBERS {
                peers.members.sort_by_key(|known| known.member);
                peers.members.remove(0);
            }
            self.persist(&peers);
        }
        before
    }

    fn persist(&self, peers: &Peers) {
        static FAULTS: Mutex<Repeated> = Mutex::new(Repeated::new());
        let persisted = toml::to_string(peers)
            .map_err(std::io::Error::other)
            .and_then(|text| replace_file(&self.directory, FILE, text.as_bytes()));
        if let Err(error) = persisted
            && let Some(times) = FAULTS.lock().failed(std::time::Instant::now())
        {
            let path = self.directory.join(FILE);
            tracing::error!(times, %error, path = %path.display(), "cannot persist the other members' stamps");
        }
    }
}

/// Reports `durable_state` to these addresses, and returns the responses of the group's other
/// members by name. `name` is this member's name.
async fn report_to(
    dialer: &Dialer,
    name: &str,
    addresses: &BTreeSet<String>,
    durable_state: &MemberMemory,
) -> BTreeMap<String, MemberStage> {
    let responses = addresses.iter().map(|address| probe(dialer, address, Some(*durable_state)));
    // A node that is not in the group has seen none of its stamps.
    let is_other = |response: &MemberStage| {
        response.name != name
            && response.group.as_ref().is_some_and(|group| group.id == durable_state.group)
    };
    let responses = join_all(responses).await.into_iter().flatten().filter(is_other);
    responses.map(|response| (response.name.clone(), response)).collect()
}

/// The members that the responses list.
fn named_in(responses: BTreeMap<String, MemberStage>) -> impl Iterator<Item = GroupMember> {
    responses.into_values().filter_map(|response| response.group).flat_map(|group| group.members)
}

/// Waits until `needed` other members confirm that they have seen no later stamp than
/// `durable_state`, or until an operator declares the others lost. It asks at `addresses`, and then
/// also asks the members that the responses list.
///
/// # Errors
/// When a member has seen a later stamp, so that the directory is an older copy; or when this
/// member was declared lost. The second refusal is recorded in the directory.
pub async fn check(
    member: &MemberSlot,
    mut addresses: BTreeSet<String>,
    durable_state: &MemberMemory,
    directory: &Path,
    needed: usize,
) -> Result<(), Error> {
    let (dialer, name) = (&member.dialer, &member.name());
    let given_up = |told_by: &str| {
        let message = format!(
            "the directory {} is that of placement member {name}, which was declared lost: {told_by} \
             has gone on without it; empty the directory, start again, and run `esker placement \
             replace {name}`",
            directory.display()
        );
        Error::new(ErrorKind::Removed, message)
    };
    let marker = directory.join(LOST_FILE);
    match std::fs::read(&marker) {
        Ok(told_by) => return Err(given_up(&Printable(&told_by).to_string())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(source) => return Err(Error::file("cannot read", marker, source)),
    }
    let mut waiting = Repeated::new();
    let mut backoff = PROBE_BACKOFF;
    loop {
        let responses = report_to(dialer, name, &addresses, durable_state).await;
        for (told_by, response) in &responses {
            if response.given_up {
                if let Err(error) = replace_file(directory, LOST_FILE, told_by.as_bytes()) {
                    tracing::error!(%error, path = %marker.display(), "cannot persist the refusal");
                }
                return Err(given_up(told_by));
            }
            if !response.known.as_ref().is_none_or(|known| may_advance_to(known, durable_state)) {
                let message = format!(
                    "the directory {} of placement member {name} is an older copy: {told_by} has \
                     seen a later state of it; put the newest back; if it is permanently lost, empty the \
                     directory, start again, and run `esker placement replace {name}`",
                    directory.display()
                );
                return Err(Error::new(ErrorKind::DataLoss, message));
            }
        }
        // A former member that still runs has seen no recent stamps, so it does not count.
        let confirmed = responses.values().filter(|it| member.is_other_member(it)).count();
        if confirmed >= needed || member.is_last() {
            return Ok(());
        }
        // The first rounds are not logged, because the others are starting, too.
        if backoff.is_at_max()
            && let Some(times) = waiting.failed(Instant::now().into_std())
        {
            tracing::warn!(
                times,
                "this placement member waits for {needed} others to confirm that its directory is \
                 up to date; {confirmed} have responded; if the members have changed, name the present ones \
                 in --join; if most are permanently lost, see `esker placement recover --help`"
            );
        }
        let named = named_in(responses).filter(|it| it.name != *name && !it.address.is_empty());
        addresses.extend(named.map(|member| member.address));
        tokio::time::sleep(backoff.step_exact()).await;
    }
}

/// Reports this member's stamp to the others, until `durable_state` returns `None`. The responses
/// also tell a member that has missed membership changes where the current members are.
pub async fn report_periodically(
    dialer: Dialer,
    registry: Arc<MemberRegistry>,
    durable_state: impl Fn() -> Option<MemberMemory>,
) {
    let mut ticks = tokio::time::interval(REPORT_INTERVAL);
    loop {
        ticks.tick().await;
        let Some(durable_state) = durable_state() else { return };
        let addresses = registry.listed().addresses_with(registry.others());
        let responses = report_to(&dialer, &registry.me().1, &addresses, &durable_state).await;
        registry.set_reported(named_in(responses).collect());
    }
}

#[cfg(test)]
mod tests {
    use esker_engine::Kind;

    use super::*;

    fn durable_state(member: u64, generation: u64, log_sequence: u64) -> MemberMemory {
        MemberMemory { group: 9, member, lineage: 5, generation, log_sequence }
    }

    #[test]
    fn a_seen_stamp_is_durable_and_never_lowered() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let folder = root.path().join("placement");
        let data = DataDir::open(&folder, Kind::Member).expect("an empty directory");
        let seen_stamps = SeenStamps::open(&data).expect("nothing is there");
        assert_eq!(
            seen_stamps.observe(&durable_state(2, 1, 1)),
            MemberMemory::default(),
            "of no group yet"
        );
        seen_stamps.set_group(9);
        assert_eq!(seen_stamps.observe(&durable_state(2, 3, 70)), MemberMemory::default());
        for older in [
            durable_state(2, 2, 80),
            durable_state(2, 3, 69),
            MemberMemory { lineage: 6, ..durable_state(2, 9, 90) },
        ] {
            let known = seen_stamps.observe(&older);
            assert_eq!(known, durable_state(2, 3, 70));
            assert!(!may_advance_to(&known, &older), "{older:?}");
        }
        assert_eq!(seen_stamps.observe(&durable_state(2, 4, 70)), durable_state(2, 3, 70));
        let again = SeenStamps::open(&data).expect("it can be read");
        again.set_group(9);
        assert_eq!(
            again.observe(&durable_state(2, 4, 71)),
            durable_state(2, 4, 70),
            "it was durable"
        );
        assert_eq!(
            again.observe(&MemberMemory { group: 8, ..durable_state(2, 1, 1) }),
            MemberMemory::default()
        );
        for member in 10..200 {
            again.observe(&durable_state(member, 1, 1));
        }
        assert_eq!(again.peers.lock().members.len(), MAX_TRACKED_MEMBERS);
        assert_eq!(again.observe(&durable_state(199, 1, 1)), durable_state(199, 1, 1));
        again.set_group(8);
        assert_eq!(
            again.observe(&MemberMemory { group: 8, ..durable_state(199, 1, 1) }),
            MemberMemory::default()
        );
    }
}
