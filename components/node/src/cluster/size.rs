//! The persisted size of the cluster in a playground's directory.
//!
//! A cluster that restarts with fewer stores would wait for replicas that never come back, and one
//! with a different number of placement members would be a different group. So its size is written
//! beside the nodes' folders once the nodes run, and checked at each start. Additional stores are
//! allowed, and join the cluster.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use esker_engine::{IDENT, replace_file};
use serde::{Deserialize, Serialize};

use super::node_folder;
use super::readiness::REPLICAS;
use crate::node::{PLACEMENT_FOLDER, STORE_FOLDER};
use crate::{Error, ErrorKind};

pub(crate) const FILE: &str = "CLUSTER";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Size {
    pub(super) stores: u32,
    pub(super) placements: u32,
}

impl Size {
    /// Refuses a directory that holds a cluster with more stores or other placement members, or a single node.
    pub(super) fn check(self, directory: &Path) -> Result<(), Error> {
        if [STORE_FOLDER, PLACEMENT_FOLDER].iter().any(|part| directory.join(part).is_dir()) {
            let message = format!(
                "{0} is the data directory of a single node: start it with `esker start --data-dir \
                 {0}`, or choose another directory",
                directory.display()
            );
            return Err(Error::new(ErrorKind::IdentityMismatch, message));
        }
        let (found, is_exact) = match Size::written(directory)? {
            Some(found) => (found, true),
            None => (Size::counted(directory), false),
        };
        let differs = |found, wanted| found > wanted || is_exact && found != wanted;
        let other = |what: &str, option: &str, found: u32, wanted: u32| {
            let message = format!(
                "{} holds a cluster of {found} {what}, not of {wanted}: give {option} {found}, or \
                 another data directory",
                directory.display()
            );
            Err(Error::new(ErrorKind::IdentityMismatch, message))
        };
        // A start that added stores may have been killed before it recorded them.
        let stores = found.stores.max(Size::counted(directory).stores);
        if stores > self.stores {
            return other("stores", "--stores", stores, self.stores);
        }
        if differs(found.placements, self.placements) {
            let what = "placement members";
            return other(what, "--placements", found.placements, self.placements);
        }
        // The size was recorded when all nodes ran, so a missing directory has been lost. Only a
        // minority of the members may be missing, because the majority can replace them.
        if is_exact {
            let missing = |count: u32, part: &str| -> Vec<PathBuf> {
                let folders = (1..=count).map(|number| node_folder(directory, number as usize));
                folders
                    .map(|node| node.join(part))
                    .filter(|part| !part.join(IDENT).is_file())
                    .collect()
            };
            let members = missing(found.placements, PLACEMENT_FOLDER);
            let is_minority = members.len() * 2 < found.placements as usize;
            let members = members.into_iter().filter(|_| !is_minority);
            if let Some(path) =
                missing(found.stores, STORE_FOLDER).into_iter().chain(members).next()
            {
                let message = format!(
                    "{} is lost, although this playground was complete: put it back (is a disk not \
                     mounted?), or start with an empty --data-dir",
                    path.display()
                );
                return Err(Error::new(ErrorKind::DataLoss, message));
            }
        }
        Ok(())
    }

    /// Whether growing to this size gives the existing regions more replicas.
    pub(super) fn adds_replicas(self, directory: &Path) -> bool {
        let found = Size::written(directory).ok().flatten();
        found.is_some_and(|found| found.stores < self.stores.min(REPLICAS as u32))
    }

    /// Writes the size to a file, for the next start.
    pub(super) fn persist(self, directory: &Path) -> Result<(), Error> {
        let text = toml::to_string(&self).map_err(Error::internal)?;
        replace_file(directory, FILE, text.as_bytes())
            .map_err(|source| Error::file("cannot write", directory.join(FILE), source))
    }

    fn written(directory: &Path) -> Result<Option<Size>, Error> {
        let path = directory.join(FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            // The path is not a directory. The first node to start reports that.
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => return Ok(None),
            Err(source) => return Err(Error::file("cannot read", path, source)),
        };
        match toml::from_slice(&text) {
            Ok(size) => Ok(Some(size)),
            Err(error) => Err(Error::corrupt(path, error.message())),
        }
    }

    /// The size according to the node folders whose first start has completed, for when the
    /// recorded size is missing or outdated. The intended size may have been larger.
    fn counted(directory: &Path) -> Size {
        // A store's or member's folder has this file once it has an identity.
        let has = |part: &'static str| move |node: &PathBuf| node.join(part).join(IDENT).is_file();
        let nodes =
            || (1..).map(|number| node_folder(directory, number)).take_while(|node| node.is_dir());
        // Nodes start together, so a later one may be complete while an earlier one is not.
        let count = |part| {
            let complete = (1..).zip(nodes()).filter(|(_, node)| has(part)(node));
            complete.last().map_or(0, |(number, _)| number)
        };
        Size { stores: count(STORE_FOLDER), placements: count(PLACEMENT_FOLDER) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREE: Size = Size { stores: 3, placements: 1 };

    #[test]
    fn a_directory_keeps_its_placement_members_and_may_gain_stores() {
        let root = tempfile::tempdir().expect("a temporary directory");
        assert!(THREE.check(root.path()).is_ok(), "nothing is there yet");
        assert!(THREE.check(&root.path().join("missing")).is_ok());
        THREE.persist(root.path()).expect("it can be written");
        let lost = THREE.check(root.path()).expect_err("no node is there").to_string();
        assert!(lost.contains("node-1") && lost.contains("is lost"), "{lost}");
        for (node, part) in
            [(1, STORE_FOLDER), (2, STORE_FOLDER), (3, STORE_FOLDER), (1, PLACEMENT_FOLDER)]
        {
            let folder = node_folder(root.path(), node).join(part);
            fs::create_dir_all(&folder).expect("it can be made");
            fs::write(folder.join(IDENT), "").expect("it can be written");
        }
        assert!(THREE.check(root.path()).is_ok());
        assert!(Size { stores: 4, ..THREE }.check(root.path()).is_ok());
        for (size, option) in [
            (Size { stores: 1, ..THREE }, "--stores 3"),
            (Size { placements: 3, ..THREE }, "--placements 1"),
        ] {
            let refused = size.check(root.path()).expect_err("another size").to_string();
            assert!(refused.contains(option), "{refused}");
        }
        let added = node_folder(root.path(), 4).join(STORE_FOLDER);
        fs::create_dir_all(&added).expect("it can be made");
        fs::write(added.join(IDENT), "").expect("it can be written");
        let refused = THREE.check(root.path()).expect_err("a store was added").to_string();
        assert!(refused.contains("--stores 4"), "{refused}");
        fs::write(root.path().join(FILE), "stores = three\n").expect("it can be written");
        assert_eq!(THREE.check(root.path()).expect_err("no size").kind(), ErrorKind::Corruption);
    }

    #[test]
    fn the_directory_of_a_single_node_is_none_of_a_playground() {
        let root = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(root.path().join(STORE_FOLDER)).expect("it can be made");
        let refused = THREE.check(root.path()).expect_err("a single node");
        assert_eq!(refused.kind(), ErrorKind::IdentityMismatch);
        assert!(refused.to_string().contains("of a single node"), "{refused}");
    }

    #[test]
    fn without_a_written_size_the_nodes_are_counted_and_none_is_left_out() {
        let root = tempfile::tempdir().expect("a temporary directory");
        for node in 1..=3 {
            let store = node_folder(root.path(), node).join("store");
            fs::create_dir_all(&store).expect("it can be made");
            fs::write(store.join(IDENT), "").expect("it can be written");
        }
        let refused = Size { stores: 2, ..THREE }.check(root.path()).expect_err("a node too few");
        assert!(refused.to_string().contains("3 stores"), "{refused}");
        assert!(THREE.check(root.path()).is_ok());
        // The first start may have been killed before the other nodes were made.
        assert!(Size { stores: 5, ..THREE }.check(root.path()).is_ok());
    }
}
