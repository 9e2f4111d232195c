//! A memory limit that the kernel enforces, as in a container.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// A control group below that of this process. Dropping it removes the group if it is empty.
#[derive(Debug)]
pub struct MemoryLimit(PathBuf);

impl MemoryLimit {
    /// Creates a group whose processes may use `bytes` together.
    ///
    /// # Errors
    /// Fails unless this process may create groups with the memory controller.
    pub fn new(bytes: u64) -> io::Result<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = |controller| {
            groups
                .lines()
                .find_map(|line| Some(line.split_once(controller)?.1))
        };
        let (parent, file) = match (own(":memory:/"), own("0::/")) {
            (Some(group), _) => (
                Path::new("/sys/fs/cgroup/memory").join(group),
                "memory.limit_in_bytes",
            ),
            (None, Some(group)) => (Path::new("/sys/fs/cgroup").join(group), "memory.max"),
            (None, None) => return Err(io::ErrorKind::Unsupported.into()),
        };
        let group = Self(
            tempfile::Builder::new()
                .prefix("weida-")
                .tempdir_in(parent)?
                .keep(),
        );
        fs::write(group.0.join(file), bytes.to_string())?;
        Ok(group)
    }

    /// Returns a command that runs its further arguments in the group.
    #[must_use]
    pub fn wrapper(&self) -> [String; 4] {
        let script = r#"echo $$ > "$0/cgroup.procs" && exec "$@""#;
        ["sh", "-c", script, &self.0.to_string_lossy()].map(str::to_owned)
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        let _: io::Result<()> = fs::remove_dir(&self.0);
    }
}
