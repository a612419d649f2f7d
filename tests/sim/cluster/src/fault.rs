//! The faults and operator actions that a plan can inject.

use std::fmt;

use crate::disk::Crash;
use crate::network::{Host, Quality};
use crate::placement_failover::LeaderFault;
use crate::wal_fault::WalFault;

/// A fault, or an action of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Crash {
        host: Host,
        crash: Crash,
        down_ms: u64,
    },
    /// The machine loses power after `syncs` more syncs.
    CutPower {
        host: Host,
        syncs: u32,
    },
    /// Every machine loses power at once.
    Blackout {
        down_ms: u64,
    },
    /// Messages do not pass in one direction.
    Partition {
        from: Host,
        to: Host,
    },
    /// The host is partitioned from all others, in both directions.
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
    /// A store gets more requests than it can admit.
    Flood {
        host: Host,
        ms: u64,
    },
    /// The process is paused, while its clocks keep running.
    Suspend {
        host: Host,
        ms: u64,
    },
    /// The virtual machine is paused: its monotonic clock stands still, and Raft messages to it are lost.
    Freeze {
        host: Host,
        ms: u64,
    },
    /// The disk is full, except for a part of the store's reserve.
    FillDisk {
        host: Host,
        ms: u64,
    },
    /// Syncs of the log fail until the node restarts.
    FailDisk {
        host: Host,
    },
    LoseDisk {
        host: Host,
        down_ms: u64,
    },
    /// The process dies, and the synced tail of its log's WAL is corrupted while it is down. The
    /// fault is delayed until the other stores have a quorum in every region.
    CorruptWal {
        host: Host,
        fault: WalFault,
        down_ms: u64,
    },
    StepClock {
        host: Host,
        ahead_ms: i64,
    },
    NetworkQuality(Quality),
    AddStore,
    Split {
        position: usize,
    },
    /// The region is merged into the next one.
    Merge {
        position: usize,
    },
    /// Placement moves one or two replicas to other stores.
    MoveReplicas {
        position: usize,
        choice: usize,
    },
    Transfer {
        position: usize,
        choice: usize,
    },
    AddReplica {
        position: usize,
        choice: usize,
    },
    RemoveReplica {
        position: usize,
        choice: usize,
    },
    SwapReplicas {
        position: usize,
        choice: usize,
    },
    /// A new witness takes the place of the region's witness, or of a replica with data.
    PlaceWitness {
        position: usize,
        choice: usize,
    },
    /// The replicas of a region are compared.
    Check {
        position: usize,
    },
    /// The disk of a region's leader fills up. This fault and those below occur only in a
    /// [scenario](crate::scenario), where nothing else happens.
    FillLeader {
        position: usize,
    },
    /// The data of one replica is changed behind its store's back.
    AlterReplica {
        position: usize,
        choice: usize,
    },
    /// All stores of a region but one are lost permanently.
    LoseMajority {
        position: usize,
        choice: usize,
    },
    /// A fault strikes placement's leader.
    PlacementLeader(LeaderFault),
}

impl Fault {
    /// The position by which the fault names a region, if it does.
    pub fn position_mut(&mut self) -> Option<&mut usize> {
        match self {
            Fault::Split { position }
            | Fault::Merge { position }
            | Fault::MoveReplicas { position, .. }
            | Fault::Transfer { position, .. }
            | Fault::AddReplica { position, .. }
            | Fault::RemoveReplica { position, .. }
            | Fault::SwapReplicas { position, .. }
            | Fault::PlaceWitness { position, .. }
            | Fault::Check { position }
            | Fault::FillLeader { position }
            | Fault::AlterReplica { position, .. }
            | Fault::LoseMajority { position, .. } => Some(position),
            _ => None,
        }
    }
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
            Fault::Partition { from, to } => write!(f, "nothing passes from {from} to {to}"),
            Fault::Isolate { host } => write!(f, "{host} is isolated"),
            Fault::Heal => f.write_str("the network is whole"),
            Fault::HangUp { host } => write!(f, "all connections of {host} end"),
            Fault::StallDisk { host, ms } => write!(f, "the disk of {host} stalls for {ms} ms"),
            Fault::StallApply { host, ms } => write!(f, "{host} does not apply for {ms} ms"),
            Fault::StallWorkers { host, ms } => {
                write!(f, "the workers of {host} stall for {ms} ms")
            }
            Fault::Flood { host, ms } => write!(f, "{host} is flooded for {ms} ms"),
            Fault::Suspend { host, ms } => write!(f, "{host} is paused for {ms} ms"),
            Fault::Freeze { host, ms } => write!(f, "{host} and its clock are paused for {ms} ms"),
            Fault::FillDisk { host, ms } => write!(f, "the disk of {host} is full for {ms} ms"),
            Fault::FailDisk { host } => write!(f, "the disk of {host} fails"),
            Fault::LoseDisk { host, down_ms } => {
                write!(f, "{host} loses its disk, and is down for {down_ms} ms")
            }
            Fault::CorruptWal { host, fault, down_ms } => {
                write!(f, "{host} is down for {down_ms} ms, and its WAL is {fault:?}")
            }
            Fault::StepClock { host, ahead_ms } => {
                write!(f, "the wall clock of {host} is {ahead_ms} ms ahead")
            }
            Fault::NetworkQuality(Quality { delay_ms, loss_percent }) => {
                write!(f, "messages take up to {delay_ms} ms, {loss_percent} % are lost")
            }
            Fault::AddStore => f.write_str("a store is added"),
            Fault::Split { position } => write!(f, "a split at position {position}"),
            Fault::Merge { position } => {
                write!(f, "the region at position {position} is merged into the next one")
            }
            Fault::MoveReplicas { position, choice } => {
                write!(f, "placement moves replicas at position {position} ({choice})")
            }
            Fault::Transfer { position, choice } => {
                write!(f, "the leader at position {position} is moved ({choice})")
            }
            Fault::AddReplica { position, choice } => {
                write!(f, "a replica is added at position {position} ({choice})")
            }
            Fault::RemoveReplica { position, choice } => {
                write!(f, "a replica is removed at position {position} ({choice})")
            }
            Fault::SwapReplicas { position, choice } => {
                write!(f, "a replica is exchanged at position {position} ({choice})")
            }
            Fault::PlaceWitness { position, choice } => {
                write!(
                    f,
                    "a replica is exchanged for a new witness at position {position} ({choice})"
                )
            }
            Fault::Check { position } => {
                write!(f, "the replicas at position {position} are compared")
            }
            Fault::FillLeader { position } => {
                write!(f, "the disk of the store that leads at position {position} is full")
            }
            Fault::AlterReplica { position, choice } => {
                write!(f, "the data of a replica at position {position} is altered ({choice})")
            }
            Fault::LoseMajority { position, choice } => {
                write!(
                    f,
                    "all stores but one at position {position} are lost permanently ({choice})"
                )
            }
            Fault::PlacementLeader(leader_fault) => fmt::Display::fmt(leader_fault, f),
        }
    }
}
