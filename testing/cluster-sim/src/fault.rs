//! What happens to a cluster: faults, and what its operators do.

use std::fmt;

use crate::disk::Crash;
use crate::network::{Host, Quality};
use crate::placement_failover::Ordeal;
use crate::wal_fault::WalFault;

/// One thing that happens to the cluster, or that an operator does to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Crash {
        host: Host,
        crash: Crash,
        down_ms: u64,
    },
    /// The machine loses power at one of its next writes to the disk: after so many.
    CutPower {
        host: Host,
        syncs: u32,
    },
    /// Every machine loses power at once.
    Blackout {
        down_ms: u64,
    },
    /// Messages do not pass in one direction.
    Cut {
        from: Host,
        to: Host,
    },
    /// The host is cut off from all others, in both directions.
    Isolate {
        host: Host,
    },
    Heal,
    /// All connections of a host end.
    HangUp {
        host: Host,
    },
    StallDisk {
        host: Host,
        ms: u64,
    },
    StallApply {
        host: Host,
        ms: u64,
    },
    StallWorkers {
        host: Host,
        ms: u64,
    },
    /// More requests come to a store than it has room for.
    Flood {
        host: Host,
        ms: u64,
    },
    /// The process does nothing, and time goes on.
    Suspend {
        host: Host,
        ms: u64,
    },
    /// Nothing is free on the disk but a part of what is kept for when it is full.
    FillDisk {
        host: Host,
        ms: u64,
    },
    /// The log cannot be synced any more, until the node was started again.
    FailDisk {
        host: Host,
    },
    LoseDisk {
        host: Host,
        down_ms: u64,
    },
    /// The process dies, and the synced tail of its log's WAL is damaged while it is down. It
    /// waits until the other stores have a quorum in every region.
    DamageWal {
        host: Host,
        fault: WalFault,
        down_ms: u64,
    },
    StepClock {
        host: Host,
        ahead_ms: i64,
    },
    Weather(Quality),
    AddStore,
    Split {
        place: usize,
    },
    /// The region goes into the next one.
    Merge {
        place: usize,
    },
    /// Placement moves one or two replicas to other stores.
    MoveReplicas {
        place: usize,
        choice: usize,
    },
    Transfer {
        place: usize,
        choice: usize,
    },
    AddReplica {
        place: usize,
        choice: usize,
    },
    RemoveReplica {
        place: usize,
        choice: usize,
    },
    SwapReplicas {
        place: usize,
        choice: usize,
    },
    /// A new witness takes the place of the region's witness, or of a replica with data.
    PlaceWitness {
        place: usize,
        choice: usize,
    },
    /// The replicas of a region are compared.
    Check {
        place: usize,
    },
    /// The disk of the store that leads a region is full. This and what follows happens only when
    /// nothing else does: see [`crate::scenario`].
    FillLeader {
        place: usize,
    },
    /// The data of one replica is changed behind its store's back.
    AlterReplica {
        place: usize,
        choice: usize,
    },
    /// All stores of a region but one are lost for good.
    LoseMajority {
        place: usize,
        choice: usize,
    },
    /// Something happens to the placement member that leads.
    Office(Ordeal),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Crash { host, crash, down_ms } => {
                write!(f, "{host} crashes ({crash:?}) for {down_ms} ms")
            }
            Fault::CutPower { host, syncs } => {
                write!(f, "{host} loses power at its sync after the next {syncs}")
            }
            Fault::Blackout { down_ms } => write!(f, "all lose power for {down_ms} ms"),
            Fault::Cut { from, to } => write!(f, "nothing passes from {from} to {to}"),
            Fault::Isolate { host } => write!(f, "{host} is cut off"),
            Fault::Heal => f.write_str("the network is whole"),
            Fault::HangUp { host } => write!(f, "all connections of {host} end"),
            Fault::StallDisk { host, ms } => write!(f, "the disk of {host} stalls for {ms} ms"),
            Fault::StallApply { host, ms } => write!(f, "{host} does not apply for {ms} ms"),
            Fault::StallWorkers { host, ms } => {
                write!(f, "the workers of {host} stall for {ms} ms")
            }
            Fault::Flood { host, ms } => write!(f, "{host} is flooded for {ms} ms"),
            Fault::Suspend { host, ms } => write!(f, "{host} stands still for {ms} ms"),
            Fault::FillDisk { host, ms } => write!(f, "the disk of {host} is full for {ms} ms"),
            Fault::FailDisk { host } => write!(f, "the disk of {host} fails"),
            Fault::LoseDisk { host, down_ms } => {
                write!(f, "{host} loses its disk, and is down for {down_ms} ms")
            }
            Fault::DamageWal { host, fault, down_ms } => {
                write!(f, "{host} is down for {down_ms} ms, and its WAL is {fault:?}")
            }
            Fault::StepClock { host, ahead_ms } => {
                write!(f, "the wall clock of {host} is {ahead_ms} ms ahead")
            }
            Fault::Weather(Quality { delay_ms, loss_percent }) => {
                write!(f, "messages take up to {delay_ms} ms, {loss_percent} % are lost")
            }
            Fault::AddStore => f.write_str("a store is added"),
            Fault::Split { place } => write!(f, "a split at place {place}"),
            Fault::Merge { place } => {
                write!(f, "the region at place {place} is merged into the next one")
            }
            Fault::MoveReplicas { place, choice } => {
                write!(f, "placement moves replicas at place {place} ({choice})")
            }
            Fault::Transfer { place, choice } => {
                write!(f, "the leader at place {place} is moved ({choice})")
            }
            Fault::AddReplica { place, choice } => {
                write!(f, "a replica is added at place {place} ({choice})")
            }
            Fault::RemoveReplica { place, choice } => {
                write!(f, "a replica is removed at place {place} ({choice})")
            }
            Fault::SwapReplicas { place, choice } => {
                write!(f, "a replica is exchanged at place {place} ({choice})")
            }
            Fault::PlaceWitness { place, choice } => {
                write!(f, "a replica makes place for a new witness at place {place} ({choice})")
            }
            Fault::Check { place } => write!(f, "the replicas at place {place} are compared"),
            Fault::FillLeader { place } => {
                write!(f, "the disk of the store that leads at place {place} is full")
            }
            Fault::AlterReplica { place, choice } => {
                write!(f, "the data of a replica at place {place} is altered ({choice})")
            }
            Fault::LoseMajority { place, choice } => {
                write!(f, "all stores but one at place {place} are lost for good ({choice})")
            }
            Fault::Office(ordeal) => fmt::Display::fmt(ordeal, f),
        }
    }
}
