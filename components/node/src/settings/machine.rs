//! The cores and the memory that this process may use, and the defaults that follow from them.
//!
//! A node calls [`NodeSettings::sized_for`] once, when it starts. Nothing else in the settings depends
//! on the machine, and a value that is set stays as it is.

use std::num::NonZero;

use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

use super::NodeSettings;
use super::memory::{self, MIN_TOTAL_MIB, STANDARD_TOTAL_MIB};

/// The most threads of one kind that a node takes by default.
const MAX_THREADS: u64 = 16;

/// Memtables and queues grow with the rate of writes, and so with the cores. They are sized as for a budget of
/// this much per core. Any further memory goes to the block cache.
const WORKING_MIB_PER_CORE: u64 = 448;
const MAX_WORKING_MIB: u64 = 14_336;

/// The resources that this process may use, and how many nodes share them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    cores: u64,
    /// `None` if the operating system does not report it.
    physical_mib: Option<u64>,
    cgroup_limit_mib: Option<u64>,
    nodes: u64,
}

impl Machine {
    /// This machine, shared by `nodes` nodes in this process.
    pub(crate) fn shared_by(nodes: usize) -> Machine {
        let mut system = System::new().ok();
        Machine {
            // It respects the affinity mask, and the CPU quota of a cgroup of either version.
            cores: std::thread::available_parallelism().map_or(1, NonZero::get) as u64,
            physical_mib: system.as_mut().and_then(physical_mib),
            cgroup_limit_mib: system.as_mut().and_then(cgroup_limit_mib),
            nodes: nodes.max(1) as u64,
        }
    }

    /// One node's budget: a quarter of the machine, or half of a cgroup's limit, which other programs
    /// are less likely to share. The page cache takes what is left. Below `standard`, large scans are
    /// refused sooner, so a node takes at least that much if it fits into three quarters of the memory.
    fn memory_mib(&self, standard: u64) -> u64 {
        let (usable, preferred) = match (self.physical_mib, self.cgroup_limit_mib) {
            (physical, Some(limit)) if physical.is_none_or(|all| limit < all) => (limit, limit / 2),
            (Some(physical), _) => (physical, physical / 4),
            (None, _) => return standard,
        };
        let least = standard.min(usable * 3 / 4 / self.nodes);
        (preferred / self.nodes).max(least).max(MIN_TOTAL_MIB)
    }
}

impl NodeSettings {
    /// These settings, with the unset thread counts and memory sizes derived from the machine.
    pub(crate) fn sized_for(mut self, machine: Machine) -> NodeSettings {
        let cores = (machine.cores / machine.nodes).max(1);
        // More workers mean smaller batches, so a node starts no more than it needs.
        let threads = |cores_each: u64, least| cores.div_ceil(cores_each).clamp(least, MAX_THREADS);
        self.workers.get_or_insert(threads(4, 1));
        self.apply_workers.get_or_insert(threads(3, 1));
        self.read_threads.get_or_insert(threads(4, 2));
        if self.memory_mib.is_some() {
            return self;
        }
        let standard = STANDARD_TOTAL_MIB;
        let budget = machine.memory_mib(standard);
        let working = (cores * WORKING_MIB_PER_CORE).clamp(standard, MAX_WORKING_MIB).min(budget);
        memory::with_budget(self, budget, working)
    }
}

fn physical_mib(system: &mut System) -> Option<u64> {
    system.refresh_memory();
    Some(system.total_memory() >> 20).filter(|mib| *mib > 0)
}

/// The lowest memory limit of this process's cgroup and its ancestors, in cgroup v1 or v2.
fn cgroup_limit_mib(system: &mut System) -> Option<u64> {
    let pid = sysinfo::get_current_pid().ok()?;
    let only_identity = ProcessRefreshKind::nothing().without_tasks();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, only_identity);
    Some(system.process(pid)?.cgroup_limits()?.total_memory >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(cores: u64, physical_gib: u64, nodes: u64) -> Machine {
        Machine { cores, physical_mib: Some(physical_gib << 10), cgroup_limit_mib: None, nodes }
    }

    #[test]
    fn threads_follow_a_nodes_share_of_the_cores() {
        let threads = |cores, nodes| {
            let config = NodeSettings::default().sized_for(machine(cores, 8, nodes));
            [config.workers, config.apply_workers, config.read_threads].map(Option::unwrap)
        };
        assert_eq!(threads(2, 1), [1, 1, 2]);
        assert_eq!(threads(16, 1), [4, 6, 4]);
        assert_eq!(threads(256, 1), [16, 16, 16]);
        assert_eq!(threads(48, 3), threads(16, 1));
        assert_eq!(threads(2, 32), threads(1, 1));
    }

    #[test]
    fn the_budget_follows_the_machine_its_cgroup_and_its_nodes() {
        let budget = |machine| NodeSettings::default().sized_for(machine).memory_mib;
        let limited = |mib| Machine { cgroup_limit_mib: Some(mib), ..machine(2, 64, 1) };
        assert_eq!(budget(machine(2, 64, 1)), Some(16_384));
        assert_eq!(budget(machine(2, 64, 4)), Some(4_096));
        assert_eq!(budget(machine(2, 4, 1)), Some(3_072));
        assert_eq!(budget(machine(2, 4, 3)), Some(1_024));
        assert_eq!(budget(machine(2, 4, 32)), Some(512));
        assert_eq!(budget(limited(1_024)), Some(768));
        assert_eq!(budget(limited(16_384)), Some(8_192));
        assert_eq!(budget(limited(u64::MAX >> 21)), Some(16_384), "version 1 without a limit");
        assert_eq!(budget(Machine { physical_mib: None, ..machine(2, 0, 1) }), Some(3_584));
    }

    #[test]
    fn spare_memory_is_block_cache_and_further_cores_bring_larger_memtables() {
        let standard = NodeSettings::default().memory();
        let sized = |cores| NodeSettings::default().sized_for(machine(cores, 64, 1)).memory();
        let block_cache = standard.block_cache + ((16_384 - 3_584) << 20);
        assert_eq!(sized(2), memory::Memory { block_cache, ..standard });
        assert_eq!(sized(16).kv_memtable(), 2 * standard.kv_memtable());
    }

    #[test]
    fn a_derived_memtable_of_the_kv_engine_grows_no_further_than_those_of_the_log() {
        for (cores, log_mib, kv_mib, block_cache_mib) in
            [(16, 2_048, 128, 58_880), (64, 2_048, 128, 52_736), (64, 8_192, 256, 52_224)]
        {
            let config = NodeSettings { log_mib, ..NodeSettings::default() };
            let sized = config.sized_for(machine(cores, 256, 1));
            let engine = sized.engine();
            assert_eq!(engine.write_buffer_bytes, kv_mib << 20);
            assert!(engine.write_buffer_bytes <= engine.log_write_buffer_bytes);
            assert_eq!(engine.block_cache_bytes, block_cache_mib << 20);
            assert_eq!(sized.memory_mib, Some(65_536));
        }
        let short_log = NodeSettings { log_mib: 64, ..NodeSettings::default() };
        assert_eq!(short_log.sized_for(machine(64, 256, 1)).memory().kv_memtable(), 64 << 20);
    }

    #[test]
    fn the_parts_of_a_node_fit_into_any_container() {
        for (cores, limit_mib) in [(1, 683), (2, 1_024), (64, 1_025), (2, 3_072), (16, 9_000)] {
            let container = Machine { cgroup_limit_mib: Some(limit_mib), ..machine(cores, 64, 1) };
            let sized = NodeSettings::default().sized_for(container);
            sized.check().expect("derived values are valid");
            assert!(sized.memory().total() <= (limit_mib * 3 / 4) << 20, "{limit_mib} MiB");
        }
    }

    #[test]
    fn what_is_set_does_not_depend_on_the_machine() {
        let set = NodeSettings {
            memory_mib: Some(4_096),
            workers: Some(3),
            apply_workers: Some(5),
            read_threads: Some(7),
            ..NodeSettings::default()
        };
        let part = NodeSettings { block_cache_mib: Some(100_000), ..NodeSettings::default() };
        for machine in [machine(1, 1, 3), machine(2, 8, 1), machine(64, 512, 1)] {
            assert_eq!(set.clone().sized_for(machine), set);
            let sized = part.clone().sized_for(machine);
            sized.check().expect("derived values are valid");
            let others = NodeSettings::default().sized_for(machine).memory();
            assert_eq!(sized.memory(), memory::Memory { block_cache: 100_000 << 20, ..others });
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn linux_says_how_much_memory_it_has() {
        assert!(Machine::shared_by(1).physical_mib.is_some_and(|mib| mib > 64));
    }
}
