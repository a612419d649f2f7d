//! The cores and the memory that this process may use, and the defaults that follow from them.
//!
//! A node calls [`NodeConfig::sized_for`] once, when it starts. Nothing else in the settings depends
//! on the machine, and a value that is set stays as it is.

use std::num::NonZero;
use std::path::{Path, PathBuf};

use super::memory::{self, MIN_TOTAL_MIB};
use super::{Effective, NodeConfig};

/// The most threads of one kind that a node takes by default.
const MAX_THREADS: u64 = 16;

/// Memtables and queues grow with the rate of writes, and so with the cores. They are those of a budget of
/// so much for each core, and any further memory is block cache.
const WORKING_MIB_PER_CORE: u64 = 448;
const MAX_WORKING_MIB: u64 = 14_336;

/// What a process may use, and how many nodes share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    cores: u64,
    /// `None` where the system does not say.
    physical_mib: Option<u64>,
    cgroup_limit_mib: Option<u64>,
    nodes: u64,
}

impl Machine {
    /// This machine, shared by so many nodes of this process.
    pub(crate) fn shared_by(nodes: usize) -> Machine {
        let read = |path: &Path| std::fs::read_to_string(path).ok();
        Machine {
            // It respects the affinity mask, and the CPU quota of a cgroup of either version.
            cores: std::thread::available_parallelism().map_or(1, NonZero::get) as u64,
            physical_mib: physical_mib(&read),
            cgroup_limit_mib: cgroup_limit_mib(&read),
            nodes: nodes.max(1) as u64,
        }
    }

    /// One node's budget: a quarter of the machine, or half of a cgroup's limit, which other programs
    /// are less likely to share. The page cache takes what is left. A smaller budget than `standard`
    /// refuses large scans sooner, so a node takes that much while it fits into three quarters.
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

impl NodeConfig {
    /// The same settings, with the threads and the memory that are not set taken from the machine.
    pub(crate) fn sized_for(mut self, machine: Machine) -> NodeConfig {
        let cores = (machine.cores / machine.nodes).max(1);
        // Each further worker makes the batches of all smaller, so there are no more than needed.
        let threads = |cores_each: u64, least| cores.div_ceil(cores_each).clamp(least, MAX_THREADS);
        self.workers.get_or_insert(threads(4, 1));
        self.apply_workers.get_or_insert(threads(3, 1));
        self.read_threads.get_or_insert(threads(4, 2));
        if self.memory_mib.is_some() {
            return self;
        }
        let standard = Effective::from(&self).memory_mib;
        let budget = machine.memory_mib(standard);
        let working = (cores * WORKING_MIB_PER_CORE).clamp(standard, MAX_WORKING_MIB).min(budget);
        memory::with_budget(self, budget, working)
    }
}

/// Returns the text of a file.
type Reader<'a> = &'a dyn Fn(&Path) -> Option<String>;

fn physical_mib(read: Reader<'_>) -> Option<u64> {
    let text = read(Path::new("/proc/meminfo"))?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(total.split_whitespace().next()?.parse::<u64>().ok()? >> 10)
}

/// A path of `mountinfo`, in which the kernel writes these four characters as octal escapes.
fn unescape(path: &str) -> PathBuf {
    let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", "\\")];
    escapes.iter().fold(path.to_owned(), |path, (from, to)| path.replace(from, to)).into()
}

/// The lowest memory limit of this process's cgroup and its ancestors, in either version.
fn cgroup_limit_mib(read: Reader<'_>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    // The path of the process's group in the hierarchy of a controller. That of version 2 has no name.
    let group_of = |controller: &str| {
        groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|it| it == controller).then_some(Path::new(path))
        })
    };
    let limit_in = |mount: &str| {
        // `36 27 0:32 ROOT POINT OPTIONS… - TYPE SOURCE OPTIONS`
        let (before, after) = mount.split_once(" - ")?;
        let (mut before, mut after) = (before.split(' '), after.split(' '));
        let (root, point) = (unescape(before.nth(3)?), unescape(before.next()?));
        let (group, files): (_, &[&str]) = match (after.next()?, after.nth(1)?) {
            ("cgroup2", _) => (group_of("")?, &["memory.max", "memory.high"]),
            ("cgroup", options) if options.split(',').any(|it| it == "memory") => {
                (group_of("memory")?, &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        // A container may see only its own part of the hierarchy.
        let folders = group.strip_prefix(root).ok()?.ancestors().map(|folder| point.join(folder));
        let paths = folders.flat_map(|folder| files.iter().map(move |file| folder.join(file)));
        let limits = paths.filter_map(|path| read(&path)?.trim().parse::<u64>().ok());
        // Version 1 also states the lowest limit of the ancestors that are hidden.
        let stat = read(&point.join("memory.stat")).unwrap_or_default();
        let hidden = stat
            .lines()
            .find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok());
        limits.chain(hidden).min()
    };
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    mounts.lines().filter_map(limit_in).min().map(|bytes| bytes >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(cores: u64, physical_gib: u64, nodes: u64) -> Machine {
        Machine { cores, physical_mib: Some(physical_gib << 10), cgroup_limit_mib: None, nodes }
    }

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let own = [("/proc/self/cgroup", groups), ("/proc/self/mountinfo", mounts)];
        cgroup_limit_mib(&|path| {
            let found = own.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn threads_follow_a_nodes_share_of_the_cores() {
        let threads = |cores, nodes| {
            let config = NodeConfig::default().sized_for(machine(cores, 8, nodes));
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
        let budget = |machine| NodeConfig::default().sized_for(machine).memory_mib;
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
        let standard = NodeConfig::default().memory();
        let sized = |cores| NodeConfig::default().sized_for(machine(cores, 64, 1)).memory();
        let block_cache = standard.block_cache + ((16_384 - 3_584) << 20);
        assert_eq!(sized(2), memory::Memory { block_cache, ..standard });
        assert_eq!(sized(16).kv_memtable(), 2 * standard.kv_memtable());
    }

    #[test]
    fn a_derived_memtable_of_the_kv_engine_grows_no_further_than_those_of_the_log() {
        for (cores, log_mib, kv_mib, block_cache_mib) in
            [(16, 2_048, 128, 58_880), (64, 2_048, 128, 52_736), (64, 8_192, 256, 52_224)]
        {
            let config = NodeConfig { log_mib: Some(log_mib), ..NodeConfig::default() };
            let sized = config.sized_for(machine(cores, 256, 1));
            let engine = sized.engine();
            assert_eq!(engine.write_buffer_bytes, kv_mib << 20);
            assert!(engine.write_buffer_bytes <= engine.log_write_buffer_bytes);
            assert_eq!(engine.block_cache_bytes, block_cache_mib << 20);
            assert_eq!(sized.memory_mib, Some(65_536));
        }
        let short_log = NodeConfig { log_mib: Some(64), ..NodeConfig::default() };
        assert_eq!(short_log.sized_for(machine(64, 256, 1)).memory().kv_memtable(), 64 << 20);
    }

    #[test]
    fn the_parts_of_a_node_fit_into_any_container() {
        for (cores, limit_mib) in [(1, 683), (2, 1_024), (64, 1_025), (2, 3_072), (16, 9_000)] {
            let container = Machine { cgroup_limit_mib: Some(limit_mib), ..machine(cores, 64, 1) };
            let sized = NodeConfig::default().sized_for(container);
            assert_eq!(sized.check(), Ok(()));
            assert!(sized.memory().total() <= (limit_mib * 3 / 4) << 20, "{limit_mib} MiB");
        }
    }

    #[test]
    fn what_is_set_does_not_depend_on_the_machine() {
        let set = NodeConfig {
            memory_mib: Some(4_096),
            workers: Some(3),
            apply_workers: Some(5),
            read_threads: Some(7),
            ..NodeConfig::default()
        };
        let part = NodeConfig { block_cache_mib: Some(100_000), ..NodeConfig::default() };
        for machine in [machine(1, 1, 3), machine(2, 8, 1), machine(64, 512, 1)] {
            assert_eq!(set.clone().sized_for(machine), set);
            let sized = part.clone().sized_for(machine);
            assert_eq!(sized.check(), Ok(()));
            let others = NodeConfig::default().sized_for(machine).memory();
            assert_eq!(sized.memory(), memory::Memory { block_cache: 100_000 << 20, ..others });
        }
    }

    #[test]
    fn the_lowest_limit_above_a_cgroup_of_version_2_counts() {
        let mounts = "25 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                      30 25 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";
        let own = ("/sys/fs/cgroup/pods/esker/memory.max", "max");
        let parent = ("/sys/fs/cgroup/pods/memory.max", "4294967296");
        let high = ("/sys/fs/cgroup/pods/esker/memory.high", "1073741824");
        assert_eq!(limit("0::/pods/esker", mounts, &[own]), None);
        assert_eq!(limit("0::/pods/esker", mounts, &[own, parent]), Some(4_096));
        assert_eq!(limit("0::/pods/esker", mounts, &[own, parent, high]), Some(1_024));
        assert_eq!(limit("0::/", mounts, &[("/sys/fs/cgroup/memory.max", "1048576")]), Some(1));
    }

    #[test]
    fn a_container_of_version_1_finds_its_limit_at_the_mount_point() {
        let groups = "5:cpu,cpuacct:/docker/7f\n4:memory:/docker/7f\n0::/";
        let mounts = "39 36 0:35 /docker/7f /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu,cpuacct\n\
                      40 36 0:36 /docker/7f /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory";
        let file = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "2147483648");
        assert_eq!(limit(groups, mounts, &[file]), Some(2_048));
        assert_eq!(limit("", "", &[file]), None);
        let of_parent =
            ("/sys/fs/cgroup/memory/memory.stat", "rss 7\nhierarchical_memory_limit 1073741824");
        assert_eq!(limit(groups, mounts, &[file, of_parent]), Some(1_024));
    }

    #[test]
    fn a_container_with_escapes_in_its_paths_finds_its_limit() {
        let groups = r"4:memory:/machine.slice/my\x2dpod.scope";
        let mounts =
            r"40 36 0:36 /machine.slice/my\134x2dpod.scope /my\040cgroup ro - cgroup cgroup memory";
        let file = ("/my cgroup/memory.limit_in_bytes", "1073741824");
        assert_eq!(limit(groups, mounts, &[file]), Some(1_024));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn linux_says_how_much_memory_it_has() {
        assert!(Machine::shared_by(1).physical_mib.is_some_and(|mib| mib > 64));
    }
}
