//! Gives each line on stderr its priority in the systemd journal, as `sd-daemon(3)` describes.

use std::borrow::Cow;
use std::sync::LazyLock;

use tracing::Level;

/// Whether stderr is the journal. A child process can inherit the variable with another stderr.
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else {
        return false;
    };
    let stderr = rustix::fs::fstat(std::io::stderr());
    stderr.is_ok_and(|stderr| stream == format!("{}:{}", stderr.st_dev, stderr.st_ino))
});

/// Prefixes each line of `text` with the priority of `level`, if stderr is the journal.
pub(crate) fn with_priority(level: Level, text: &[u8]) -> Cow<'_, [u8]> {
    if !*IS_JOURNAL {
        return text.into();
    }
    let prefix = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    let mut out = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        out.extend_from_slice(prefix);
        out.extend_from_slice(line);
    }
    out.into()
}
