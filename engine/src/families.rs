//! The open column families of the key-value engine.
//!
//! An [optional](Cf::is_optional) family is created by the first pair that is written to it. RocksDB
//! opens a database only for a program that names all of its families. An absent family reads as empty.

use std::ffi::{CString, c_char};
use std::path::Path;
use std::ptr;
use std::sync::{Arc, OnceLock};

use librocksdb_sys as ffi;
use parking_lot::RwLock;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, ColumnFamilyDescriptor, DB, Options};

use crate::error::{EngineError, take_message};
use crate::family::Cf;
use crate::location::Location;
use crate::memtable::Memtables;
use crate::options::EngineOptions;
use crate::pacer::Pacer;
use crate::partitioner::Regions;

/// RocksDB's handle of a column family. It must be dropped before its database.
pub(crate) struct Family {
    handle: *mut ffi::rocksdb_column_family_handle_t,
    /// Whether this value must destroy the handle. The database owns the handles that were opened with
    /// it.
    is_owned: bool,
}

// Safety: RocksDB's handles may be used by any number of threads.
unsafe impl Send for Family {}
// Safety: as above.
unsafe impl Sync for Family {}

impl AsColumnFamilyRef for Family {
    fn inner(&self) -> *mut ffi::rocksdb_column_family_handle_t {
        self.handle
    }
}

impl Drop for Family {
    fn drop(&mut self) {
        if self.is_owned {
            // Safety: this is the only owner of the handle, and the database is still open.
            unsafe { ffi::rocksdb_column_family_handle_destroy(self.handle) };
        }
    }
}

/// The families of one database. It must be dropped before that database.
#[derive(Default)]
pub(crate) struct Families {
    /// Indexed by [`Cf::number`].
    slots: [OnceLock<Family>; Cf::ALL.len()],
    /// Locked for writing while a family is created: see [`Families::with_all`].
    creation: RwLock<()>,
}

/// The options of a family inside the database.
pub(crate) fn options_of(
    cf: Cf,
    options: &EngineOptions,
    regions: &Arc<Regions>,
    memtables: &Memtables,
) -> Options {
    let mut family = options.kv_family(cf);
    // These two families get frequent point reads, so their memtables have a hash index.
    memtables.install(&mut family, matches!(cf, Cf::Default | Cf::Lock));
    if Cf::DATA.contains(&cf) {
        regions.partition(&mut family);
    }
    family
}

impl Families {
    /// Opens the database at `path` with the required families, and with the optional ones that it has.
    pub fn open(
        path: &Path,
        options: &EngineOptions,
        regions: &Arc<Regions>,
        memtables: &Memtables,
        pacer: &Arc<Pacer>,
    ) -> Result<(DB, Families), rocksdb::Error> {
        let database = options.kv_database(memtables, pacer);
        // A new database has no list. Any other failure recurs in the open, which reports it.
        let existing = DB::list_cf(&database, path).unwrap_or_default();
        let descriptors = Cf::ALL
            .into_iter()
            .filter(|cf| !cf.is_optional() || existing.iter().any(|name| name == cf.name()))
            .map(|cf| {
                ColumnFamilyDescriptor::new(cf.name(), options_of(cf, options, regions, memtables))
            });
        let db = DB::open_cf_descriptors(&database, path, descriptors)?;
        let families = Families::default();
        for cf in Cf::ALL {
            if let Some(opened) = db.cf_handle(cf.name()) {
                families
                    .slot(cf)
                    .get_or_init(|| Family { handle: opened.inner(), is_owned: false });
            }
        }
        Ok((db, families))
    }

    fn slot(&self, cf: Cf) -> &OnceLock<Family> {
        &self.slots[usize::from(cf.number())]
    }

    /// Returns `None` for an optional family that has not been created.
    pub fn get(&self, cf: Cf) -> Option<&Family> {
        self.slot(cf).get()
    }

    /// Returns the family, which is created in `db` with `options` if it is absent.
    pub fn get_or_create(
        &self,
        cf: Cf,
        db: &DB,
        at: &Location,
        options: impl FnOnce() -> Options,
    ) -> Result<&Family, EngineError> {
        if let Some(family) = self.get(cf) {
            return Ok(family);
        }
        let _creation = self.creation.write();
        if let Some(family) = self.get(cf) {
            return Ok(family);
        }
        let name = CString::new(cf.name()).expect("a family's name has no NUL");
        let options = options();
        let mut message: *mut c_char = ptr::null_mut();
        // Safety: the database is open, and RocksDB copies the options and the name. The binding's own
        // call needs exclusive access to the database.
        let handle = unsafe {
            ffi::rocksdb_create_column_family(
                db.as_raw_ptr(),
                options.as_raw_ptr(),
                name.as_ptr(),
                &raw mut message,
            )
        };
        // RocksDB may allocate a handle even when it fails.
        let family = Family { handle, is_owned: !handle.is_null() };
        // Safety: the message comes from RocksDB and is not used again.
        match unsafe { take_message(message) } {
            None => Ok(self.slot(cf).get_or_init(|| family)),
            Some(reason) => Err(at.storage("the creation of a column family", reason)),
        }
    }

    /// Calls `visit` with all existing families. None is created meanwhile: a flush that missed a new
    /// family would make an applied index durable without the pairs that were written with it.
    pub fn with_all<T>(&self, visit: impl FnOnce(&[&Family]) -> T) -> T {
        let _no_creation = self.creation.read();
        visit(&self.existing())
    }

    /// The families that exist at this moment.
    pub fn existing(&self) -> Vec<&Family> {
        self.slots.iter().filter_map(OnceLock::get).collect()
    }
}
