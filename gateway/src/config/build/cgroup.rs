//! The memory that the control groups of this process allow.

use std::fs::read_to_string;
use std::path::Path;

/// The lowest limit of our group and of those above it.
pub(super) fn memory_limit() -> Option<u64> {
    let groups = read_to_string("/proc/self/cgroup").ok()?;
    lowest(&groups, Path::new("/sys/fs/cgroup"))
}

/// A container may be told the path that its group has outside, and have that group mounted as the root: the walk up ends there.
fn lowest(groups: &str, mount: &Path) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let file = match controllers {
            "" => "memory.max",
            version_1 if version_1.split(',').any(|it| it == "memory") => "memory.limit_in_bytes",
            _ => return None,
        };
        let above = Path::new(group.trim_start_matches('/')).ancestors();
        let files = above.map(|group| mount.join(controllers).join(group).join(file));
        // `max` is no number, and no limit.
        files
            .filter_map(|it| read_to_string(it).ok()?.trim().parse::<u64>().ok())
            .min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_9_the_limit_of_a_unit_a_slice_or_a_container_is_found() {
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
            assert_eq!(lowest(groups, mount.path()), limit, "{groups}");
        }
    }
}
