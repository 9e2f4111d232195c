//! Copies bytes between a client and its shard. A connection holds a buffer only during a write.

use std::future::{pending, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf, split};
use tokio::time::timeout;
use tracing::debug;
use weida_bridge::cluster::Channel;

use super::protocol::{PERMITTED, UNPERMITTED};
use crate::broker::io::{ReadBuffer, Stream};
use crate::codec::complete_packet;

/// The most bytes of one write.
const CHUNK_BYTES: usize = 32 << 10;
/// How long the input of a client is still forwarded after a write to it has failed.
const FINAL_INPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// Copies in both directions until the shard closes the channel, the client has not logged in
/// within `login_timeout`, or a write to the client fails or is blocked for `write_stall`.
///
/// `input` has already been read from the client. `logged_in` receives whether the client holds a
/// permission, and its result is kept until the end.
pub(crate) async fn relay<T>(
    client: &mut Stream,
    shard: Channel,
    input: Bytes,
    login_timeout: Duration,
    write_stall: Duration,
    logged_in: impl FnOnce(bool) -> T,
) {
    let ((mut from_client, mut to_client), (mut from_shard, mut to_shard)) =
        (split(client), split(shard));
    let input = async {
        drop(copy(input, &mut from_client, &mut to_shard, Duration::MAX).await);
        // The shard may still send packets, so it is the one to end the connection.
        drop(to_shard.shutdown().await);
        pending().await
    };
    let output = async {
        let login = timeout(login_timeout, log_in(&mut from_shard, &mut to_client));
        let Ok(Some((has_permission, rest))) = Box::pin(login).await else {
            return;
        };
        let _logged_in = logged_in(has_permission);
        match copy(rest, &mut from_shard, &mut to_client, write_stall).await {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                debug!("closing connection: the client does not read");
            }
            Err(_) => {
                // The socket may still hold publishes, and a DISCONNECT that discards the will.
                let mut sink = tokio::io::sink();
                let discard = tokio::io::copy(&mut from_shard, &mut sink);
                drop(Box::pin(timeout(FINAL_INPUT_TIMEOUT, discard)).await);
            }
        }
    };
    tokio::select! {
        biased;
        () = input => {}
        () = output => {}
    }
}

/// Relays the shard's packets until the client has logged in. Returns whether it holds a
/// permission, and the bytes that follow. Returns `None` if the connection ends first.
async fn log_in(
    shard: &mut (impl AsyncRead + Unpin),
    client: &mut (impl AsyncWrite + Unpin),
) -> Option<(bool, Bytes)> {
    let mut read = ReadBuffer::new();
    loop {
        if let [status @ (PERMITTED | UNPERMITTED), rest @ ..] = &read.bytes[..] {
            return Some((*status == PERMITTED, Bytes::copy_from_slice(rest)));
        }
        if let Some(packet) = complete_packet(&read.bytes) {
            client.write_all(packet).await.ok()?;
            client.flush().await.ok()?;
            read.bytes.advance(packet.len());
        } else if !matches!(poll_fn(|cx| read.poll_fill(shard, cx)).await, Ok(1..)) {
            return None;
        }
    }
}

/// Writes `chunk`, and then copies until the reader ends or fails. Only the writer causes errors,
/// also by accepting nothing for `stall`.
async fn copy(
    mut chunk: Bytes,
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    stall: Duration,
) -> io::Result<()> {
    let mut has_ended = false;
    loop {
        while !chunk.is_empty() {
            if timeout(stall, writer.write_buf(&mut chunk)).await?? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        drop(chunk);
        timeout(stall, writer.flush()).await??;
        if has_ended {
            return Ok(());
        }
        (chunk, has_ended) = read_chunk(reader).await;
    }
}

/// Waits for bytes, and takes those that are available. Also returns whether the reader has ended.
async fn read_chunk(reader: &mut (impl AsyncRead + Unpin)) -> (Bytes, bool) {
    poll_fn(|cx| {
        let mut chunk = [MaybeUninit::uninit(); CHUNK_BYTES];
        let (mut chunk, mut has_ended) = (ReadBuf::uninit(&mut chunk), false);
        while !has_ended && chunk.remaining() > 0 {
            let before = chunk.remaining();
            match Pin::new(&mut *reader).poll_read(cx, &mut chunk) {
                Poll::Ready(read) => has_ended = read.is_err() || chunk.remaining() == before,
                Poll::Pending if chunk.filled().is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        Poll::Ready((Bytes::copy_from_slice(chunk.filled()), has_ended))
    })
    .await
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_peer_gets_all_bytes_and_one_that_stops_reading_times_out() {
        let sent: Vec<u8> = (0..200_000u32).map(|index| (index % 251) as u8).collect();
        let (first, mut reader) = (Bytes::copy_from_slice(&sent[..3]), &sent[3..]);
        let (mut writer, mut peer) = tokio::io::duplex(1000);
        let stall = Duration::from_secs(1);
        let read = async {
            let mut received = vec![0; 100_000];
            for part in received.chunks_mut(1000) {
                tokio::time::sleep(stall / 2).await;
                peer.read_exact(part).await.unwrap();
            }
            received
        };
        let (copied, received) = tokio::join!(copy(first, &mut reader, &mut writer, stall), read);
        assert_eq!(received, sent[..100_000]);
        assert_eq!(copied.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
