//! Writes to stdout. The messages that have already arrived are collected, so that a burst needs
//! few writes.

use std::fs::File;
use std::io;
use std::mem::take;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;

use futures_util::FutureExt as _;
use tokio::io::{AsyncWriteExt as _, Stdout};
use weida::IncomingTransfer;

use crate::exit::CliError;
use crate::text::Escaped;

/// The size at which the output is written although more messages have arrived.
const BATCH_BYTES: usize = 64 << 10;

/// Writes to stdout and flushes. Returns an error instead of panicking if stdout is closed or full.
pub(crate) fn to_stdout(bytes: &[u8]) -> Result<(), CliError> {
    use io::Write as _;

    let mut out = io::stdout().lock();
    out.write_all(bytes)
        .and_then(|()| out.flush())
        .map_err(CliError::stdout)
}

/// The pending output. Payloads go to stdout, and their topics to stderr.
pub(crate) struct Output {
    /// Flush before writing to it.
    pub(crate) stdout: Stdout,
    pub(crate) pending: Vec<u8>,
    /// `None` if stdout and stderr are one file, in which each topic must precede its payload.
    topics: Option<Vec<u8>>,
}

impl Output {
    pub(crate) fn new() -> Self {
        let is_one_file = file_id(io::stdout()) == file_id(io::stderr());
        Self {
            stdout: tokio::io::stdout(),
            pending: Vec::new(),
            topics: (!is_one_file).then(Vec::new),
        }
    }

    pub(crate) fn push_topic(&mut self, topic: &str) {
        use io::Write as _;

        let lines = self.topics.as_mut().unwrap_or(&mut self.pending);
        // Writing to a vector cannot fail.
        let _: io::Result<()> = writeln!(lines, "{}", Escaped(topic));
    }

    pub(crate) fn is_full(&self) -> bool {
        self.pending.len() + self.topics.as_ref().map_or(0, Vec::len) >= BATCH_BYTES
    }

    /// Writes the pending output. If this is cancelled, some of it may be lost.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        if let Some(topics) = self.topics.as_mut().filter(|topics| !topics.is_empty()) {
            // A closed stderr is no reason to stop.
            let _: io::Result<()> = io::Write::write_all(&mut io::stderr(), &take(topics));
        }
        if !self.pending.is_empty() {
            self.stdout.write_all(&take(&mut self.pending)).await?;
            self.stdout.flush().await?;
        }
        Ok(())
    }
}

fn file_id(file: impl AsFd) -> Option<(u64, u64)> {
    let file = File::from(file.as_fd().try_clone_to_owned().ok()?);
    let metadata = file.metadata().ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Reads what has arrived of a short payload, and returns whether that is all of it. After an error,
/// the next read fails again.
pub(crate) fn read_arrived(transfer: &mut IncomingTransfer) -> (Vec<u8>, bool) {
    let mut payload = Vec::new();
    while payload.len() < BATCH_BYTES {
        match transfer.read_chunk(BATCH_BYTES).now_or_never() {
            Some(Ok(Some(chunk))) => payload.extend_from_slice(&chunk),
            Some(Ok(None)) => return (payload, true),
            Some(Err(_)) | None => break,
        }
    }
    (payload, false)
}
