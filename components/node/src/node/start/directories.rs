//! Migrates and locks the directories of a node's store and placement member.

use std::path::Path;

use esker_engine::{DataDir, Kind};

use crate::Error;
use crate::node::descriptors::Share;
use crate::node::migration::{self, Folder};
use crate::node::{PLACEMENT_FOLDER, STORE_FOLDER};
use crate::placement_member::members::Members;
use crate::placement_member::state::MemberDirectory;
use crate::store::divergence;

/// The locked directories of the roles that a node runs.
pub(super) struct Directories {
    pub store: Option<DataDir>,
    /// Why the store's directory cannot be used, if the member runs without the store.
    pub store_failure: Option<Error>,
    pub member: Option<MemberDirectory>,
    /// Whether the member keeps running if the store fails to start. It does if it is already in a
    /// group, or is one of several: the group may need it, and the store may be on another disk.
    pub member_continues: bool,
}

impl Directories {
    /// Locks both directories before anything is made in either. `typed_join` is `--join` as the
    /// operator spelled it, which the migration from format 1 needs.
    pub async fn open(
        directory: &Path,
        runs_store: bool,
        members: Option<&Members>,
        typed_join: Vec<String>,
        share: Share,
    ) -> Result<Directories, Error> {
        let store_path = directory.join(STORE_FOLDER);
        let member_path = directory.join(PLACEMENT_FOLDER);
        let store_folder = runs_store.then(|| Folder::Store(store_path.clone()));
        let member_folder = members.map(|members| Folder::Member {
            path: member_path.clone(),
            members: members.clone(),
            join: typed_join,
        });
        migration::run(store_folder.into_iter().chain(member_folder).collect()).await?;

        let store = runs_store.then(|| divergence::check(DataDir::open(&store_path, Kind::Store)?));
        let member = members
            .map(|members| MemberDirectory::open(&member_path, members, share))
            .transpose()?;
        let is_one_of_many = members.is_some_and(|members| members.all.len() > 1);
        let member_continues =
            member.as_ref().is_some_and(|member| is_one_of_many || member.identity().is_some());
        let (store, store_failure) = match store.transpose() {
            Ok(store) => (store, None),
            Err(error) if member_continues && error.concerns_one_store() => (None, Some(error)),
            Err(error) => return Err(error),
        };
        Ok(Directories { store, store_failure, member, member_continues })
    }

    /// Whether the store has belonged to a cluster, even if it is corrupt now. If so, an empty
    /// directory of the member beside it does not mean that the cluster is new.
    pub fn is_store_used(&self) -> bool {
        self.store_failure.is_some() || self.cluster().is_some()
    }

    /// The id of the cluster that the store belongs to.
    pub fn cluster(&self) -> Option<u64> {
        self.store.as_ref().and_then(DataDir::ident).map(|ident| ident.cluster_id)
    }
}
