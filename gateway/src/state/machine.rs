//! What the system says of this process.

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// So much of the limit of open files is worth an alarm. [gateway 14]
const FILES_PERCENT: u64 = 90;

/// Bytes of memory that this process has in use.
pub(crate) fn resident_bytes() -> Option<u64> {
    status("VmRSS:")?.checked_mul(1024)
}

/// The limit of open files, when it is near.
pub(super) fn near_file_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile).current?;
    let near = limit.saturating_mul(FILES_PERCENT) / 100;
    // Counting takes as long as there are sessions; a table that is smaller cannot hold so many.
    if status("FDSize:").is_some_and(|table| table < near) {
        return None;
    }
    let is_near = match std::fs::read_dir("/proc/self/fd") {
        Ok(open) => open.count() as u64 >= near,
        Err(error) => Errno::from_io_error(&error) == Some(Errno::MFILE),
    };
    is_near.then_some(limit)
}

fn status(key: &str) -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    line.split_whitespace().next()?.parse().ok()
}
