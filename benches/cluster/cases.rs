//! The cases: which loads run on which systems.

use std::fmt;
use std::time::Duration;

use crate::driver::{Extent, Work};
use crate::options::Options;

/// The default size of a record's value.
pub const VALUE_BYTES: usize = 1_000;
pub const RECORDS: u64 = 100_000;
/// The maximum total size of the records. Loads with large values use fewer records.
const LARGE_RECORDS_BYTES: u64 = 128 << 20;
/// The client counts that the plot shows.
pub const PLOTTED_CLIENTS: [usize; 4] = [1, 16, 64, 256];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum System {
    /// Three processes, and the clients in a fourth.
    Esker,
    Etcd,
    /// Three nodes and the clients in one process.
    Embedded,
}

impl System {
    pub fn name(self) -> &'static str {
        match self {
            System::Esker => "esker, grpc",
            System::Etcd => "etcd",
            System::Embedded => "esker, embedded",
        }
    }
}

/// The prepared state that a load starts from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    /// The records, divided among this many regions.
    Records(u32),
    /// The records, and two regions that each hold one account for every record.
    Accounts,
}

/// A number of clients, each of which sends one request at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Load {
    pub data: Data,
    pub work: Work,
    pub value_bytes: usize,
    pub clients: usize,
}

impl Load {
    pub const READS: Load = Load { work: Work::Read, ..Load::updates(64) };
    pub const YCSB_A: Load = Load { work: Work::YcsbA, ..Load::updates(64) };
    pub const SMALL_UPDATES: Load = Load { value_bytes: 16, ..Load::updates(4_096) };
    pub const TRANSFERS: Load =
        Load { data: Data::Accounts, value_bytes: 100, ..Load::updates(64) };

    pub const fn updates(clients: usize) -> Load {
        Load { data: Data::Records(1), work: Work::Update, value_bytes: VALUE_BYTES, clients }
    }

    pub const fn updates_of_regions(regions: u32) -> Load {
        Load { data: Data::Records(regions), ..Load::updates(64) }
    }

    /// The number of records that the load uses.
    pub fn records(&self) -> u64 {
        (LARGE_RECORDS_BYTES / self.value_bytes as u64).min(RECORDS)
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (work, regions) = match (self.data, self.work) {
            (Data::Accounts, _) => ("transfers", 2),
            (Data::Records(regions), Work::Insert) => ("inserts", regions),
            (Data::Records(regions), Work::Update) => ("updates", regions),
            (Data::Records(regions), Work::Read) => ("reads", regions),
            (Data::Records(regions), Work::YcsbA) => ("YCSB A", regions),
            (Data::Records(regions), Work::YcsbF) => ("YCSB F", regions),
        };
        write!(f, "{work}, {} client{}", self.clients, if self.clients == 1 { "" } else { "s" })?;
        match self.value_bytes {
            bytes if bytes >= 1 << 10 => write!(f, ", {} KiB", bytes >> 10)?,
            bytes => write!(f, ", {bytes} B")?,
        }
        write!(f, ", {regions} region{}", if regions == 1 { "" } else { "s" })
    }
}

/// One load on one system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Case {
    pub load: Load,
    pub system: System,
}

impl Case {
    /// All cases, with those of one load next to each other.
    pub fn all(options: &Options) -> Vec<Case> {
        use System::{Embedded, Esker, Etcd};
        let every = [Esker, Etcd, Embedded];
        let mut cases = Vec::new();
        let mut add = |load: Load, systems: &[System]| {
            cases.extend(systems.iter().map(|&system| Case { load, system }));
        };
        for clients in [1, 64, 256] {
            add(Load::updates(clients), &every);
        }
        add(Load::updates(16), &[Esker, Etcd]);
        add(Load::READS, &every);
        add(Load::YCSB_A, &every);
        add(Load { work: Work::YcsbF, ..Load::YCSB_A }, &[Esker, Etcd]);
        add(Load::SMALL_UPDATES, &[Esker, Embedded]);
        // With `--seconds 60`, the stores hold the tags of millions of writes.
        add(Load { data: Data::Records(300), ..Load::SMALL_UPDATES }, &[Esker]);
        for value_bytes in [64 << 10, 1 << 20] {
            add(Load { value_bytes, ..Load::updates(64) }, &[Esker]);
        }
        for regions in &options.regions {
            add(Load::updates_of_regions(*regions), &[Esker]);
        }
        add(Load::TRANSFERS, &[Esker]);
        cases.sort();
        cases.dedup();
        cases
    }

    /// When the measurement ends. A flush starts after a fixed number of bytes, and halves the
    /// throughput while it lasts. In a run of fixed duration, a faster system would meet a flush that
    /// a slower one avoids. So loads that fill a memtable within seconds run a fixed number of updates.
    pub fn extent(&self, options: &Options) -> Extent {
        let Load { work, value_bytes, clients, .. } = self.load;
        let fills_memtables = work == Work::Update && value_bytes == VALUE_BYTES && clients >= 64;
        if fills_memtables && self.system != System::Etcd {
            Extent::Operations(options.updates)
        } else {
            Extent::Time(Duration::from_secs(options.seconds))
        }
    }
}
