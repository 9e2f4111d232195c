//! Reads the frame head (preamble and header) of a stream that the peer opened, then dispatches the
//! stream to its endpoint.
//!
//! A head that arrived complete is dispatched inline. Otherwise its stream holds a *header permit*
//! while it is read. There are `max_header_streams` permits, which bounds the memory used for heads.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use weida_core::codes;
use weida_protocol::FrameHead;

use super::ServedConnection;
use crate::connection::{HeadError, HeadReader};
use crate::link::{RecvHalf, SendHalf};

/// Enough for a path, topic, content type and trace context of typical length. The stream limit
/// alone bounds the memory of such heads.
const SMALL_HEAD_BYTES: usize = 1 << 10;

/// An inbound stream whose frame head has not been read yet.
pub(super) struct InboundStream {
    pub(super) recv: RecvHalf,
    /// The send half, if the stream is bidirectional.
    pub(super) reply: Option<SendHalf>,
    /// Whether the stream is a Unix socket. These are always bidirectional, so the endpoint type
    /// determines whether the stream is an exchange.
    pub(super) is_unix: bool,
}

impl InboundStream {
    pub(super) fn one_way(recv: RecvHalf) -> Self {
        Self {
            recv,
            reply: None,
            is_unix: false,
        }
    }

    pub(super) fn exchange(reply: SendHalf, recv: RecvHalf) -> Self {
        Self {
            recv,
            reply: Some(reply),
            is_unix: false,
        }
    }

    /// Wraps a stream on a Unix socket, with its send half if it has one.
    pub(super) fn unix(recv: RecvHalf, reply: Option<SendHalf>) -> Self {
        Self {
            recv,
            reply,
            is_unix: true,
        }
    }

    /// Returns whether the transport marks this stream as an exchange.
    pub(super) fn is_exchange(&self) -> bool {
        self.reply.is_some() && !self.is_unix
    }

    /// Waits for the head and, if necessary, for HELLO.
    pub(super) async fn read_head(
        mut self,
        connection: ServedConnection,
        mut reader: HeadReader,
        mut permit: OwnedSemaphorePermit,
    ) -> Option<ArrivedHead> {
        let connection = &connection;
        let read = connection.unless_stalled(
            head_timeout(connection),
            reader.read_preamble(&mut self.recv),
        );
        match read.await {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                self.handle_error(connection, &error);
                return None;
            }
            None => {
                self.abandon(connection);
                return None;
            }
        }
        if let Err(error) = reader.check_frame_kind(self.is_exchange()) {
            self.handle_error(connection, &error);
            return None;
        }
        // Release the permit while waiting for HELLO, so that early streams cannot use up the
        // permits that HELLO needs. The wait includes our own HELLO: the peer may receive it and
        // respond before the writing task has recorded that it was sent.
        if !reader.is_hello() && connection.in_handshake() {
            drop(permit);
            connection.wait_for_handshake_end().await;
            connection.negotiated()?;
            permit = acquire_header_permit(connection).await?;
        }
        let read =
            connection.unless_stalled(head_timeout(connection), reader.read_header(&mut self.recv));
        match read.await {
            Some(Ok((head, rest))) => Some(ArrivedHead {
                stream: self,
                permit: is_large(&head).then_some(permit),
                head,
                rest,
            }),
            Some(Err(error)) => {
                self.handle_error(connection, &error);
                None
            }
            None => {
                self.abandon(connection);
                None
            }
        }
    }

    /// Handles a failure to read the head.
    pub(super) fn handle_error(self, connection: &ServedConnection, error: &HeadError) {
        match error {
            HeadError::Violation(reason) => connection.close_for_violation(reason),
            // The peer abandoned the stream.
            HeadError::Recv(_) | HeadError::Truncated => self.abandon(connection),
        }
    }

    /// Cancels a stream whose head is incomplete or timed out. The connection stays open.
    fn abandon(mut self, connection: &ServedConnection) {
        if let Some(sequence) = connection.sequence()
            && !self.is_exchange()
        {
            sequence.on_head_lost(connection);
        }
        self.recv.stop(codes::CANCELED);
        if let Some(mut reply) = self.reply {
            reply.reset(codes::CANCELED);
        }
    }

    /// Rejects a stream that was opened during a drain.
    pub(super) fn reject_during_drain(mut self) {
        self.recv.stop(codes::SHUTDOWN);
        if let Some(mut reply) = self.reply {
            reply.reset(codes::SHUTDOWN);
        }
    }
}

/// A stream whose head has been read.
pub(super) struct ArrivedHead {
    pub(super) stream: InboundStream,
    pub(super) head: FrameHead,
    /// The payload bytes that were read with the head.
    pub(super) rest: Bytes,
    /// A large head keeps its permit until it is in its endpoint's queue.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

/// Returns whether a head needs a header permit to bound its memory.
pub(super) fn is_large(head: &FrameHead) -> bool {
    head.header.len() > SMALL_HEAD_BYTES
}

/// Returns how long a frame head may take to arrive.
///
/// If a stream is stopped before its head was read, no progress report is sent for it, although its
/// sender may already have the transport receipt. A queue, or a peer that listed the same
/// capability code, would wait for that report forever, so only the idle timeout applies to it.
fn head_timeout(connection: &ServedConnection) -> Duration {
    if connection.waits_for_heads() {
        Duration::from_secs(u32::MAX.into())
    } else {
        connection.limits().header_timeout()
    }
}

/// Acquires a header permit. Returns `None` if the connection is closed.
async fn acquire_header_permit(connection: &ServedConnection) -> Option<OwnedSemaphorePermit> {
    Arc::clone(connection.read_limits().header_permits())
        .acquire_owned()
        .await
        .ok()
}
