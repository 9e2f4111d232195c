//! Reads the limits of memory, disk and open files that the operating system sets for this process.

use std::fs::read_to_string;
use std::path::Path;

/// Returns the memory of the machine, or the limit of the control group if that is lower.
pub(super) fn memory() -> Option<u64> {
    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let total = read_column("/proc/meminfo", "MemTotal:", 0).map(|kib| kib.saturating_mul(1024));
    cgroup_limit(&groups, Path::new("/sys/fs/cgroup"))
        .into_iter()
        .chain(total)
        .min()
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

/// Finds the line of `file` that starts with `label`, and parses its whitespace-separated column
/// `index`.
fn read_column(file: &str, label: &str, index: usize) -> Option<u64> {
    let text = read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_whitespace().nth(index)?.parse().ok()
}

/// Returns the lowest memory limit of the process's control groups and their ancestors.
///
/// In a container, the group's path may not exist because the group is mounted as the root.
fn cgroup_limit(groups: &str, mount: &Path) -> Option<u64> {
    let limit = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let file = match controllers {
            "" => "memory.max",
            v1 if v1.split(',').any(|name| name == "memory") => "memory.limit_in_bytes",
            _ => return None,
        };
        let ancestors = Path::new(group.trim_start_matches('/')).ancestors();
        let files = ancestors.map(|group| mount.join(controllers).join(group).join(file));
        // A group without a limit has `max`, which does not parse.
        files
            .filter_map(|file| read_to_string(file).ok()?.trim().parse::<u64>().ok())
            .min()
    };
    groups.lines().filter_map(limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_memory_limit_of_a_unit_slice_or_container() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("slice/memory.max", "500\n"),
            ("slice/small/memory.max", "300\n"),
            ("slice/free/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "700\n"),
        ] {
            let file = mount.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, limit).unwrap();
        }
        for (groups, limit) in [
            ("0::/slice/small\n", Some(300)),
            ("0::/slice/free\n", Some(500)),
            ("0::/\n", None),
            ("5:cpu:/slice\n4:memory:/docker/7\n0::/\n", Some(700)),
        ] {
            assert_eq!(cgroup_limit(groups, mount.path()), limit, "{groups}");
        }
    }
}
