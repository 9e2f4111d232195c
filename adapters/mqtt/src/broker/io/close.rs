//! Closes a connection so that the peer receives the final packets.
//!
//! Closing a socket with unread input makes the kernel send a reset, which can discard the final
//! packets. This module therefore writes, shuts down the write half, discards further input, and
//! then closes.

use std::future::poll_fn;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::write::WriteBuffer;

const DISCARD_BYTES: usize = 256 << 10;
const LINGER: Duration = Duration::from_secs(1);

/// Flushes `write` for up to one second, then discards input for up to one second or 256 KiB.
pub(crate) async fn close<S>(mut stream: S, mut write: WriteBuffer)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let flushed = timeout(LINGER, async {
        while poll_fn(|cx| write.poll_write(&mut stream, cx)).await? > 0 {}
        stream.flush().await?;
        stream.shutdown().await
    });
    if !matches!(flushed.await, Ok(Ok(()))) {
        return;
    }
    // On the heap, or every connection's future would reserve this space for its whole life.
    let mut scratch = vec![0; 4096];
    let mut discarded = 0;
    let discard = async {
        while discarded < DISCARD_BYTES {
            match stream.read(&mut scratch).await {
                Ok(0) | Err(_) => break,
                Ok(count) => discarded += count,
            }
        }
    };
    // The socket is closed whether or not this timed out.
    let _: Result<(), _> = timeout(LINGER, discard).await;
}
