//! A payload on its way from a file or stdin into a transfer, in constant memory, with progress for a person who waits.

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use weida::OutgoingTransfer;

use crate::exit::Failure;

/// Read size: large enough that a stream's writes are few, small enough to be nothing.
const CHUNK_BYTES: usize = 256 * 1024;

/// Bodies up to this size show no progress.
const QUIET_BYTES: u64 = 1024 * 1024;

/// Where a payload comes from.
pub(crate) struct Source {
    reader: Box<dyn AsyncRead + Send + Unpin>,
    len: Option<u64>,
}

impl Source {
    /// Opens `file`, or stdin without one and for `-`.
    pub(crate) async fn open(file: Option<&Path>) -> Result<Self, Failure> {
        let Some(path) = file.filter(|path| *path != Path::new("-")) else {
            return Ok(Self {
                reader: Box::new(tokio::io::stdin()),
                len: None,
            });
        };
        let file = tokio::fs::File::open(path)
            .await
            .map_err(|error| Failure::file("open", path, error))?;
        let metadata = file
            .metadata()
            .await
            .map_err(|error| Failure::file("read", path, error))?;
        let len = metadata.is_file().then_some(metadata.len());
        Ok(Self {
            reader: Box::new(file),
            len,
        })
    }

    /// The length, where it is known before reading.
    pub(crate) fn len(&self) -> Option<u64> {
        self.len
    }

    /// Everything, for what cannot be streamed.
    ///
    /// # Errors
    ///
    /// A local read failure, or more than `max_bytes`.
    pub(crate) async fn hold(self, max_bytes: usize) -> Result<Vec<u8>, Failure> {
        let mut held = Vec::new();
        let mut limited = self.reader.take(max_bytes as u64 + 1);
        limited
            .read_to_end(&mut held)
            .await
            .map_err(|error| Failure::io("read the payload", error))?;
        if held.len() > max_bytes {
            return Err(Failure::usage(format!(
                "the payload is longer than {max_bytes} bytes"
            )));
        }
        Ok(held)
    }

    /// Writes everything into `transfer` and returns how many bytes that were. The transfer is not finished.
    ///
    /// # Errors
    ///
    /// The outer error is a local read failure, the inner one what the transfer said.
    pub(crate) async fn copy_into(
        mut self,
        transfer: &mut OutgoingTransfer,
    ) -> Result<Result<u64, weida::Error>, Failure> {
        let progress = progress(self.len);
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut total = 0u64;
        loop {
            let read = self
                .reader
                .read(&mut buffer)
                .await
                .map_err(|error| Failure::io("read the payload", error))?;
            if read == 0 {
                break;
            }
            if let Err(error) = transfer.write_all(&buffer[..read]).await {
                progress.finish_and_clear();
                return Ok(Err(error));
            }
            total += read as u64;
            progress.set_position(total);
            if progress.is_hidden() && total > QUIET_BYTES && std::io::stderr().is_terminal() {
                progress.set_draw_target(ProgressDrawTarget::stderr());
            }
        }
        progress.finish_and_clear();
        Ok(Ok(total))
    }
}

/// Streams like [`stream`], and gives up when nothing comes for `reading`, or nothing is taken for `writing`: the error is then of
/// kind `TimedOut`.
pub(crate) async fn stream_or_stall(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    chunk_bytes: usize,
    reading: Duration,
    writing: Duration,
) -> std::io::Result<u64> {
    let mut buffer = vec![0; chunk_bytes];
    let mut total = 0u64;
    loop {
        let read = moving(reading, from.read(&mut buffer)).await?;
        if read == 0 {
            return Ok(total);
        }
        moving(writing, to.write_all(&buffer[..read])).await?;
        if read < buffer.len() {
            moving(writing, to.flush()).await?;
        }
        total += read as u64;
    }
}

async fn moving<T>(
    stall: Duration,
    step: impl Future<Output = std::io::Result<T>>,
) -> std::io::Result<T> {
    match tokio::time::timeout(stall, step).await {
        Ok(result) => result,
        Err(_) => Err(std::io::Error::new(
            std::io::ErrorKind::TimedOut,
            format!("transfer stalled for {} s", stall.as_secs()),
        )),
    }
}

/// Streams `from` into `to` in chunks of `chunk_bytes`; returns how many bytes passed.
pub(crate) async fn stream(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    chunk_bytes: usize,
) -> std::io::Result<u64> {
    let mut buffer = vec![0; chunk_bytes];
    let mut total = 0u64;
    loop {
        let read = from.read(&mut buffer).await?;
        if read == 0 {
            return Ok(total);
        }
        to.write_all(&buffer[..read]).await?;
        if read < buffer.len() {
            // Nothing more is waiting: whoever reads the other end gets what there is.
            to.flush().await?;
        }
        total += read as u64;
    }
}

/// Hidden until the body turns out to be worth watching.
fn progress(len: Option<u64>) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(len, ProgressDrawTarget::hidden());
    let template = if len.is_some() {
        "{bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta}"
    } else {
        "{spinner} {bytes} {bytes_per_sec}"
    };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pipe whose reader pauses loses nothing; a sender that pauses is given up.
    #[tokio::test(start_paused = true)]
    async fn only_who_is_timed_may_not_pause() {
        let minute = Duration::from_secs(60);
        let (mut pipe, mut reader) = tokio::io::duplex(1);
        let (mut payload, mut read) = (&b"payload"[..], Vec::new());
        let printing = stream_or_stall(&mut payload, &mut pipe, 64, minute, Duration::MAX);
        let reading = async {
            tokio::time::sleep(10 * minute).await;
            while read.len() < 7 {
                read.push(reader.read_u8().await.unwrap());
            }
        };
        let (printed, ()) = tokio::join!(printing, reading);
        assert_eq!((printed.unwrap(), &read[..]), (7, &b"payload"[..]));
        let (_sender, mut silent) = tokio::io::duplex(1);
        let given_up = stream_or_stall(&mut silent, &mut pipe, 64, minute, Duration::MAX).await;
        assert_eq!(given_up.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    }
}
