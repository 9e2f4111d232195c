//! Waits until the program at the other end of stdout has read its input.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

/// The first pause between two checks. No event shows that a pipe has become empty.
const FIRST_PAUSE_NANOS: i64 = 20_000;
/// The longest pause between two checks.
const MAX_PAUSE_NANOS: i64 = 20_000_000;

/// The pipe that stdout writes to.
pub(crate) struct StdoutPipe(Arc<File>);

impl StdoutPipe {
    /// Returns `None` if stdout is not a pipe.
    pub(crate) fn detect() -> Option<Self> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned().ok()?);
        let is_pipe = file.metadata().ok()?.file_type().is_fifo();
        is_pipe.then(|| Self(Arc::new(file)))
    }

    /// Waits until all that was written has been read.
    ///
    /// # Errors
    ///
    /// Fails with `BrokenPipe` if the reader has closed the pipe before that.
    pub(crate) async fn drained(&self) -> io::Result<()> {
        if unread_bytes(&self.0)? == 0 {
            return Ok(());
        }
        let pipe = Arc::clone(&self.0);
        // Tokio's timers would limit a fast reader to one message per millisecond.
        tokio::task::spawn_blocking(move || wait_until_empty(&pipe)).await?
    }
}

fn wait_until_empty(pipe: &File) -> io::Result<()> {
    let mut pause = Timespec {
        tv_sec: 0,
        tv_nsec: FIRST_PAUSE_NANOS,
    };
    loop {
        // Without flags, only a pipe that has no reader is ready.
        let is_closed = match poll(&mut [PollFd::new(pipe, PollFlags::empty())], Some(&pause)) {
            Ok(ready) => ready > 0,
            Err(Errno::INTR) => false,
            Err(error) => return Err(error.into()),
        };
        if unread_bytes(pipe)? == 0 {
            return Ok(());
        }
        if is_closed {
            return Err(Errno::PIPE.into());
        }
        pause.tv_nsec = MAX_PAUSE_NANOS.min(pause.tv_nsec * 2);
    }
}

fn unread_bytes(pipe: &File) -> io::Result<u64> {
    // macOS counts only at the reading end with this call, but reports the count as the size.
    Ok(rustix::io::ioctl_fionread(pipe)?.max(pipe.metadata()?.len()))
}
