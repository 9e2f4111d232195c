//! Streams a payload from a file or stdin into a transfer, in constant memory and with a progress
//! bar.

use std::ffi::OsStr;
use std::io::{Cursor, IsTerminal};
use std::path::Path;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use weida::OutgoingTransfer;

use crate::exit::CliError;

/// Size of the copy buffer.
const CHUNK_BYTES: usize = 256 * 1024;

/// Number of bytes after which the progress bar is shown.
const PROGRESS_THRESHOLD_BYTES: u64 = 1024 * 1024;

/// A payload read from a file or stdin.
pub(crate) struct PayloadSource {
    reader: Box<dyn AsyncRead + Send + Unpin>,
    len: Option<u64>,
}

impl PayloadSource {
    /// Uses the text of `-m`, or else calls [`open`](Self::open).
    pub(crate) async fn new(text: Option<&OsStr>, file: Option<&Path>) -> Result<Self, CliError> {
        let Some(text) = text else {
            return Self::open(file).await;
        };
        let bytes = text.as_encoded_bytes().to_vec();
        Ok(Self {
            len: Some(bytes.len() as u64),
            reader: Box::new(Cursor::new(bytes)),
        })
    }

    /// Opens `file`, or stdin if it is `None` or `-`.
    pub(crate) async fn open(file: Option<&Path>) -> Result<Self, CliError> {
        let Some(path) = file.filter(|path| *path != Path::new("-")) else {
            return Ok(Self {
                reader: Box::new(tokio::io::stdin()),
                len: None,
            });
        };
        let file = tokio::fs::File::open(path)
            .await
            .map_err(|error| CliError::file("open", path, error))?;
        let metadata = file
            .metadata()
            .await
            .map_err(|error| CliError::file("read", path, error))?;
        let len = metadata.is_file().then_some(metadata.len());
        Ok(Self {
            reader: Box::new(file),
            len,
        })
    }

    /// Returns the length, if the source is a regular file.
    pub(crate) fn len(&self) -> Option<u64> {
        self.len
    }

    /// Reads the whole payload into memory.
    ///
    /// # Errors
    ///
    /// Fails on a read error or if the payload exceeds `max_bytes`.
    pub(crate) async fn read_all(mut self, max_bytes: usize) -> Result<Vec<u8>, CliError> {
        read_bounded(&mut self.reader, max_bytes)
            .await
            .map_err(|error| CliError::io("read the payload", error))?
            .ok_or_else(|| CliError::usage(format!("the payload is longer than {max_bytes} bytes")))
    }

    /// Copies the payload into `transfer`, without finishing it, and returns the number of bytes.
    ///
    /// # Errors
    ///
    /// The outer error is a local read error; the inner one is a transfer error.
    pub(crate) async fn copy_into(
        mut self,
        transfer: &mut OutgoingTransfer,
    ) -> Result<Result<u64, weida::Error>, CliError> {
        let progress = progress_bar(self.len);
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut total = 0u64;
        loop {
            let read = self
                .reader
                .read(&mut buffer)
                .await
                .map_err(|error| CliError::io("read the payload", error))?;
            if read == 0 {
                break;
            }
            if let Err(error) = transfer.write_all(&buffer[..read]).await {
                progress.finish_and_clear();
                return Ok(Err(error));
            }
            total += read as u64;
            progress.set_position(total);
            if progress.is_hidden()
                && total > PROGRESS_THRESHOLD_BYTES
                && std::io::stderr().is_terminal()
            {
                progress.set_draw_target(ProgressDrawTarget::stderr());
            }
        }
        progress.finish_and_clear();
        Ok(Ok(total))
    }
}

/// Reads the whole payload. Returns `None` if it is longer than `max_bytes`.
pub(crate) async fn read_bounded(
    payload: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> std::io::Result<Option<Vec<u8>>> {
    let limit = u64::try_from(max_bytes)
        .unwrap_or(u64::MAX)
        .saturating_add(1);
    let mut buffer = Vec::new();
    payload.take(limit).read_to_end(&mut buffer).await?;
    Ok((buffer.len() <= max_bytes).then_some(buffer))
}

/// Copies `from` to `to` in chunks of `chunk_bytes` and returns the number of bytes.
pub(crate) async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    chunk_bytes: usize,
) -> std::io::Result<u64> {
    copy_with_timeouts(from, to, chunk_bytes, Duration::MAX, Duration::MAX).await
}

/// Like [`copy`], but fails with `TimedOut` if a read or write makes no progress within its
/// timeout.
pub(crate) async fn copy_with_timeouts(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    chunk_bytes: usize,
    read_timeout: Duration,
    write_timeout: Duration,
) -> std::io::Result<u64> {
    let mut buffer = vec![0; chunk_bytes];
    let mut total = 0u64;
    loop {
        let read = with_timeout(read_timeout, from.read(&mut buffer)).await?;
        if read == 0 {
            return Ok(total);
        }
        with_timeout(write_timeout, to.write_all(&buffer[..read])).await?;
        if read < buffer.len() {
            // No more input is ready, so flush to keep the latency low.
            with_timeout(write_timeout, to.flush()).await?;
        }
        total += read as u64;
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    step: impl Future<Output = std::io::Result<T>>,
) -> std::io::Result<T> {
    match tokio::time::timeout(timeout, step).await {
        Ok(result) => result,
        Err(_) => Err(std::io::Error::new(
            std::io::ErrorKind::TimedOut,
            format!("transfer stalled for {} s", timeout.as_secs()),
        )),
    }
}

/// Creates a hidden progress bar.
fn progress_bar(len: Option<u64>) -> ProgressBar {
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

    #[tokio::test(start_paused = true)]
    async fn read_and_write_timeouts_are_independent() {
        let minute = Duration::from_secs(60);
        let (mut pipe, mut reader) = tokio::io::duplex(1);
        let mut payload = &b"payload"[..];
        let mut read = Vec::new();
        let printing = copy_with_timeouts(&mut payload, &mut pipe, 64, minute, Duration::MAX);
        let reading = async {
            tokio::time::sleep(10 * minute).await;
            while read.len() < 7 {
                read.push(reader.read_u8().await.unwrap());
            }
        };
        let (printed, ()) = tokio::join!(printing, reading);
        assert_eq!((printed.unwrap(), &read[..]), (7, &b"payload"[..]));
        let (_sender, mut idle) = tokio::io::duplex(1);
        let result = copy_with_timeouts(&mut idle, &mut pipe, 64, minute, Duration::MAX).await;
        assert_eq!(result.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    }
}
