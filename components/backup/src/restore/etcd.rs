//! etcd's part of a restore. Its keys go through the sequencer, which merges them with the keys that it serves,
//! fences them meanwhile, and raises the revision. `docs/design/etcd.md` has the design.

use esker_client::bulk::{Entry, Space};
use esker_client::{ErrorKind, PlacementClient};
use esker_common::text::display_key;
use esker_etcd::backup::{Pages, RestoreClient, RowSource, rows_of};
use esker_etcd::proto::etcdrestorepb::Page;
use esker_etcd::proto::mvccpb::KeyValue;
use esker_model::{KeyRange, Timestamp};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use prost::Message as _;

use super::choose::Target;
use super::piece::Piece;
use super::{find_mark, split};
use crate::chain::Merged;
use crate::scan::Session;
use crate::tasks::Attempts;
use crate::{Error, KeyKind, Result, Totals};

/// The etcd keys of one restore.
pub(super) struct EtcdPart<'a> {
    session: &'a Session,
    target: &'a Target,
    keys: KeyRange,
    client: RestoreClient,
    /// An estimate of their bytes.
    weight: u64,
}

impl<'a> EtcdPart<'a> {
    /// Checks the backup's files, and that the cluster can take the keys. Changes nothing. `None` if the restore has
    /// nothing to do with etcd's API.
    pub async fn check(
        session: &'a Session,
        target: &'a Target,
        is_resumed: bool,
    ) -> Result<Option<EtcdPart<'a>>> {
        let Some(keys) = target.scope.etcd_range() else { return Ok(None) };
        let mut weight = 0;
        for rows in rows_of(&keys) {
            let pieces = split::pieces_of(target, KeyKind::Txn, rows).await?;
            weight += pieces.iter().map(Piece::weight).sum::<u64>();
        }
        let was_used = Pages::open(target, &keys).await?.has_head;
        // Raise the revision even if the backup has no etcd keys, because the source cluster may have
        // issued its first revisions after the backup.
        if !was_used && target.newest().header.cluster_id == session.client.placement().cluster_id()
        {
            return Ok(None);
        }
        let client = client(session);
        match client.first_key(&keys).await {
            Err(error) if error.kind() == ErrorKind::IncompatibleVersion && !was_used => Ok(None),
            Err(error) => Err(error.into()),
            Ok(Some(key)) if !is_resumed => Err(not_empty(&key)),
            Ok(_) => Ok(Some(EtcdPart { session, target, keys, client, weight })),
        }
    }

    /// Restores the keys, and lets them be served once the `others` are restored too. The cluster must
    /// be marked, and its clock must be past the backup's.
    pub async fn restore_with(
        &self,
        others: impl Future<Output = Result<Totals>>,
    ) -> Result<Totals> {
        let Some(mark) = find_mark(self.session, self.target).await? else {
            let message = "another command has removed the restore's mark";
            return Err(Error::new(ErrorKind::NotFound, message));
        };
        let totals = self.write(mark.began).await? + others.await?;
        self.client.finish(mark.began).await?;
        Ok(totals)
    }

    /// Fences the keys, loads them and reads them back.
    async fn write(&self, id: Timestamp) -> Result<Totals> {
        let begun = self.client.begin(id, &self.keys).await?;
        if let Some(key) = begun.existing_key {
            return Err(not_empty(&key));
        }
        let progress = &self.session.progress;
        progress.begin("writing etcd's keys", Some(self.weight));
        let mut pages = Pages::open(self.target, &self.keys).await?;
        let (mut written, mut counted) = (Digest::default(), 0);
        while let Some(page) = pages.next().await? {
            let added = written.add(&page);
            if !begun.is_finished {
                self.session.rate.acquire(added.bytes).await;
                self.client.load(id, page).await?;
            }
            progress.add(added.txn_records, added.bytes);
            let units = added.bytes.min(self.weight - counted);
            progress.advance(units);
            counted += units;
        }
        progress.advance(self.weight - counted);

        // After the fence is lifted, clients may have changed the keys.
        if !begun.is_finished && self.read_back().await? != written {
            let message = "the restored etcd keys are not as in the backup: run the restore again";
            return Err(Error::new(ErrorKind::Corruption, message));
        }
        Ok(written.totals)
    }

    async fn read_back(&self) -> Result<Digest> {
        let mut attempts = Attempts::default();
        loop {
            if let Some(digest) = attempts.settle(self.read_back_once().await).await? {
                return Ok(digest);
            }
        }
    }

    async fn read_back_once(&self) -> Result<Digest> {
        let live = self.session.live_rows().await?;
        let (mut pages, mut found) = (Pages::open(&live, &self.keys).await?, Digest::default());
        while let Some(page) = pages.next().await? {
            found.add(&page);
        }
        Ok(found)
    }
}

/// A note for the user if the backup lacks the etcd keys that its selection names.
pub(super) fn omission(target: &Target) -> Option<String> {
    let header = &target.newest().header;
    let names_keys =
        target.scope.keyspace().is_none() && target.scope.range(KeyKind::Txn).is_some();
    (names_keys && header.scope.etcd_range().is_none()).then(|| {
        format!("release {} left etcd's keys out of a backup of selected keys", header.release)
    })
}

/// Deletes the etcd keys of an unfinished restore, if it has fenced any.
pub(super) async fn delete(session: &Session, id: Timestamp) -> Result<Totals> {
    let (client, mut totals) = (client(session), Totals::default());
    loop {
        match client.clear(id).await {
            Ok(step) if step.deleted_keys > 0 => {
                totals = totals + Totals::of(KeyKind::Txn, step.deleted_keys, step.deleted_bytes);
            }
            Err(error) if error.kind() != ErrorKind::IncompatibleVersion => {
                return Err(error.into());
            }
            _ => return Ok(totals),
        }
    }
}

/// Lifts the fence of a restore that is aborted, if it has one.
pub(super) async fn release(placement: &PlacementClient, id: Timestamp) -> Result<()> {
    match RestoreClient::new(placement.clone()).give_up(id).await {
        Err(error) if error.kind() != ErrorKind::IncompatibleVersion => Err(error.into()),
        _ => Ok(()),
    }
}

fn client(session: &Session) -> RestoreClient {
    RestoreClient::new(session.client.placement().clone())
}

fn not_empty(key: &[u8]) -> Error {
    let message = format!(
        "the target holds data, such as the etcd key `{}`: delete the selected etcd keys with \
         `etcdctl del`, or choose empty keys with --prefix, or --from and --to",
        display_key(key)
    );
    Error::new(ErrorKind::AlreadyExists, message)
}

/// A checksum of a set of pairs, in any order. It leaves out `mod_revision`, which a restore may renew.
#[derive(Default, PartialEq, Eq)]
struct Digest {
    totals: Totals,
    sum: u64,
}

impl Digest {
    /// Returns the page's own totals.
    fn add(&mut self, page: &Page) -> Totals {
        let mut bytes = 0;
        for pair in &page.pairs {
            let mut digest = crc64fast::Digest::new();
            digest.write(&KeyValue { mod_revision: 0, ..pair.clone() }.encode_to_vec());
            self.sum = self.sum.wrapping_add(digest.sum64());
            bytes += (pair.key.len() + pair.value.len()) as u64;
        }
        let added = Totals::of(KeyKind::Txn, page.pairs.len() as u64, bytes);
        self.totals = self.totals + added;
        added
    }
}

impl RowSource for Target {
    type Error = Error;

    fn read(&self, range: KeyRange) -> BoxStream<'static, Result<Vec<Entry>>> {
        let next = |mut values: Merged| async move {
            Result::<_>::Ok(values.next_batch().await?.map(|batch| (batch, values)))
        };
        stream::try_unfold(self.chain.read(Space::Txn, &range, self.at), next).boxed()
    }
}
