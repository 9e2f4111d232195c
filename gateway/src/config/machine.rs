//! Reads the limits of memory, disk and open files that the operating system sets for this process.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// The files and line labels of the memory limits in cgroup v1. On AWS Fargate, the limit belongs
/// to a group that the container cannot see, and shows only as `hierarchical_memory_limit`.
const V1_LIMITS: [(&str, &str); 2] = [
    ("memory.limit_in_bytes", ""),
    ("memory.stat", "hierarchical_memory_limit "),
];
/// The same for cgroup v2. Linux throttles a group above `memory.high`, which is systemd's
/// `MemoryHigh=`.
const V2_LIMITS: [(&str, &str); 2] = [("memory.max", ""), ("memory.high", "")];

/// Returns the memory of the machine, or the limit of the control group if that is lower.
pub(super) fn memory() -> Option<u64> {
    limiting_group()
        .map(|group| group.limit)
        .or_else(total_memory)
}

fn total_memory() -> Option<u64> {
    read_column("/proc/meminfo", "MemTotal:", 0).map(|kib| kib.saturating_mul(1024))
}

/// A control group with a memory limit.
#[derive(Debug)]
pub(crate) struct ControlGroup {
    limit: u64,
    folder: PathBuf,
}

impl ControlGroup {
    /// Returns the memory of the group's sockets, if the kernel reports it.
    pub(crate) fn socket_bytes(&self) -> Option<u64> {
        let v1 = || read_column(self.folder.join("memory.kmem.tcp.usage_in_bytes"), "", 0);
        read_column(self.folder.join("memory.stat"), "sock ", 0).or_else(v1)
    }
}

/// Returns the control group that allows this process less memory than the machine has.
pub(crate) fn limiting_group() -> Option<ControlGroup> {
    let groups = read_to_string("/proc/self/cgroup").ok()?;
    let group = lowest_group(&groups, Path::new("/sys/fs/cgroup"))?;
    (group.limit < total_memory().unwrap_or(u64::MAX)).then_some(group)
}

/// Returns the hard limit on open files, to which the process raises its soft limit at startup.
pub(super) fn open_file_limit() -> Option<u64> {
    read_column("/proc/self/limits", "Max open files", 1)
}

/// Returns the size of the disk that has `path`, or that will have it once it is created.
pub(super) fn disk_size(path: &Path) -> Option<u64> {
    let path = std::path::absolute(path).ok()?;
    let mut folders = path.ancestors();
    let disk = folders.find_map(|folder| rustix::fs::statvfs(folder).ok())?;
    // Some network file systems report no size.
    Some(disk.f_blocks.saturating_mul(disk.f_frsize)).filter(|size| *size > 0)
}

/// Returns the free space on the disk of the folder `path`, plus the size of its files.
pub(crate) fn space_for(path: &Path) -> Option<u64> {
    let path = std::path::absolute(path).ok()?;
    let mut folders = path.ancestors();
    let disk = folders.find_map(|folder| rustix::fs::statvfs(folder).ok())?;
    let files = path.read_dir().into_iter().flatten().flatten();
    let sizes = files.filter_map(|file| Some(file.metadata().ok()?.len()));
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    Some(free.saturating_add(sizes.sum()))
}

/// Returns the first result of [`space_for`] this folder, so that a reload does not change the limit
/// of a running store.
pub(super) fn space_at_start(path: &Path) -> u64 {
    static MEASURED: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());
    let mut measured = MEASURED.lock();
    let space = measured.entry(path.to_owned());
    *space.or_insert_with(|| space_for(path).unwrap_or(0))
}

/// Finds the line of `file` that starts with `label`, and parses its whitespace-separated column
/// `index`.
fn read_column(file: impl AsRef<Path>, label: &str, index: usize) -> Option<u64> {
    let text = read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_whitespace().nth(index)?.parse().ok()
}

/// Returns the one with the lowest memory limit among the process's control groups and their
/// ancestors.
///
/// In a container, the group's path may not exist because the group is mounted as the root.
fn lowest_group(groups: &str, mount: &Path) -> Option<ControlGroup> {
    let lowest = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let sources = match controllers {
            "" => V2_LIMITS,
            v1 if v1.split(',').any(|name| name == "memory") => V1_LIMITS,
            _ => return None,
        };
        let ancestors = Path::new(group.trim_start_matches('/')).ancestors();
        let limited = ancestors.filter_map(|group| {
            let folder = mount.join(controllers).join(group);
            // A group without a limit has `max`, which does not parse.
            let limits = sources.map(|(file, label)| read_column(folder.join(file), label, 0));
            let limit = limits.into_iter().flatten().min()?;
            Some(ControlGroup { limit, folder })
        });
        // Of equal limits, this takes the outermost, whose group counts all sockets that share it.
        limited.max_by_key(|group| Reverse(group.limit))
    };
    groups
        .lines()
        .filter_map(lowest)
        .min_by_key(|group| group.limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_memory_limit_and_the_sockets_of_a_unit_slice_or_container() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("slice/memory.max", "500\n"),
            ("slice/small/memory.max", "300\n"),
            ("slice/free/memory.max", "max\n"),
            ("slice/memory.stat", "anon 9\nsock_throttled 1\nsock 50\n"),
            ("slice/free/memory.stat", "sock 5\n"),
            ("memory/memory.kmem.tcp.usage_in_bytes", "70\n"),
            ("memory/memory.limit_in_bytes", "700\n"),
            ("slice/throttled/memory.max", "400\n"),
            ("slice/throttled/memory.high", "200\n"),
            ("slice/small/memory.high", "max\n"),
            ("memory/task/memory.limit_in_bytes", "9223372036854771712\n"),
            (
                "memory/task/memory.stat",
                "rss 1\nhierarchical_memory_limit 600\n",
            ),
            (
                "memory/child/memory.stat",
                "hierarchical_memory_limit 700\n",
            ),
        ] {
            let file = mount.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, limit).unwrap();
        }
        for (groups, limit) in [
            ("0::/slice/small\n", Some((300, None))),
            ("0::/slice/free\n", Some((500, Some(50)))),
            ("0::/slice/throttled\n", Some((200, None))),
            ("0::/\n", None),
            ("4:memory:/task\n", Some((600, None))),
            ("4:memory:/child\n", Some((700, Some(70)))),
            (
                "5:cpu:/slice\n4:memory:/docker/7\n0::/\n",
                Some((700, Some(70))),
            ),
        ] {
            let group = lowest_group(groups, mount.path());
            let found = group.map(|group| (group.limit, group.socket_bytes()));
            assert_eq!(found, limit, "{groups}");
        }
    }
}
