//! Direct writes, a latency optimization for REQ and REP sockets.
//!
//! If a connection is idle, the sending task writes the message to it without waking the driver
//! (the connection's task). The driver does not write in the meantime, and afterwards writes
//! whatever did not fit.

use std::fmt::Debug;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::pipe::{Control, DirectWriter};
use super::{PeerKey, SocketCore};
use crate::zmtp::Frames;

/// Maximum size of a message that is written directly.
const MAX_DIRECT_WRITE_BYTES: usize = 16 * 1024;

/// A message and the connection to write it to.
#[derive(Debug)]
pub(crate) struct DirectWrite {
    pub(crate) key: PeerKey,
    pub(crate) writer: Arc<dyn DirectWriter>,
    pub(crate) frames: Frames,
}

impl SocketCore {
    /// Enables direct writes for a peer. Only a weak reference is kept, so that aborting the driver
    /// still closes the connection.
    pub(crate) fn enable_direct_writes(&mut self, key: PeerKey, writer: &Arc<dyn DirectWriter>) {
        if let Some(pipe) = self.connected_pipe(key)
            && let Some(conn) = &mut pipe.conn
        {
            conn.direct_writer = Some(Arc::downgrade(writer));
        }
    }

    /// Returns the message that the caller must write directly, or else wakes the driver. Must be
    /// called after each `send`.
    pub(crate) fn begin_direct_write(&mut self) -> Option<DirectWrite> {
        let id = self.deferred_wake.take()?;
        let limits = self.options.send_limits();
        let pipe = self.pipes.get_mut(&id)?;
        let idle = pipe.writer_idle && pipe.close_action.is_none() && pipe.control.is_empty();
        let is_small = pipe.out.len() == 1 && pipe.out_payload_bytes <= MAX_DIRECT_WRITE_BYTES;
        let conn = if idle && is_small {
            pipe.conn.as_ref()
        } else {
            None
        };
        let target = conn.and_then(|conn| {
            Some((
                conn.connection(),
                conn.direct_writer.as_ref().and_then(Weak::upgrade)?,
            ))
        });
        let Some((connection, writer)) = target else {
            pipe.wake_writer();
            return None;
        };
        let frames = pipe.pop_out()?;
        pipe.writer_idle = false;
        pipe.direct_write_active = true;
        pipe.traffic.sent += 1;
        pipe.traffic.sent_bytes += frames.bytes() as u64;
        let freed = pipe.update_out_full(limits);
        self.counters.sent += 1;
        if freed {
            self.writable.notify_waiters();
        }
        Some(DirectWrite {
            key: PeerKey {
                pipe: id,
                connection,
            },
            writer,
            frames,
        })
    }

    /// Finishes a direct write. An unwritten message returns to the front of its queue. The driver
    /// writes the remainder of a partly written one.
    pub(crate) fn finish_direct_write(
        &mut self,
        write: DirectWrite,
        started: bool,
        remainder: Bytes,
    ) {
        let is_complete = remainder.is_empty();
        let Some(pipe) = self.connected_pipe(write.key) else {
            self.counters.lost_in_flight += u64::from(!is_complete);
            return;
        };
        pipe.direct_write_active = false;
        pipe.writer_idle = true;
        if !is_complete && started {
            pipe.control.push_front(Control::Remainder(remainder));
        } else if !is_complete {
            pipe.traffic.sent -= 1;
            pipe.traffic.sent_bytes -= write.frames.bytes() as u64;
            pipe.return_out(write.frames);
        }
        let driver_waits = std::mem::take(&mut pipe.wake_after_direct_write);
        if driver_waits || !pipe.control.is_empty() || !pipe.out.is_empty() {
            pipe.wake_writer();
        }
        if !is_complete && !started {
            self.counters.sent -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::core::{NewPeer, OutboundStatus};
    use crate::options::SocketOptions;
    use crate::zmtp::{Command, SocketType};

    #[derive(Debug)]
    struct BlockedWriter;

    impl DirectWriter for BlockedWriter {
        fn try_write(&self, _: &[u8]) -> usize {
            0
        }
    }

    /// Returns a REQ socket with one idle peer, and the writer that its driver would own.
    fn idle_req() -> (SocketCore, PeerKey, Arc<dyn DirectWriter>) {
        let mut core = SocketCore::new(SocketType::Req, SocketOptions::default());
        let (key, _) = core.attach(NewPeer::anonymous(None)).unwrap();
        assert!(matches!(
            take_outbound(&mut core, key).0,
            OutboundStatus::Idle
        ));
        let writer: Arc<dyn DirectWriter> = Arc::new(BlockedWriter);
        core.enable_direct_writes(key, &writer);
        (core, key, writer)
    }

    fn take_outbound(
        core: &mut SocketCore,
        key: PeerKey,
    ) -> (OutboundStatus, Vec<Control>, VecDeque<Frames>) {
        let mut control = Vec::new();
        let mut batch = VecDeque::new();
        let status = core.take_outbound(key, &mut control, &mut batch, usize::MAX);
        (status, control, batch)
    }

    async fn is_driver_woken(core: &mut SocketCore, key: PeerKey) -> bool {
        let writer = core.signals(key).unwrap().writer;
        timeout(Duration::ZERO, writer.notified()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn driver_finishes_a_partial_direct_write() {
        let (mut core, key, _writer) = idle_req();
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        let write = core.begin_direct_write().unwrap();
        assert_eq!(write.frames.len(), 2, "the delimiter and the body");
        assert!(!is_driver_woken(&mut core, key).await);
        core.push_control(key, Control::Command(Command::Pong(Bytes::new())));
        assert!(
            !is_driver_woken(&mut core, key).await,
            "the driver must not interrupt a direct write"
        );
        assert!(matches!(
            take_outbound(&mut core, key).0,
            OutboundStatus::DirectWrite
        ));

        core.finish_direct_write(write, true, Bytes::from_static(b"stion"));
        assert!(is_driver_woken(&mut core, key).await);
        let (status, control, batch) = take_outbound(&mut core, key);
        assert!(matches!(status, OutboundStatus::Ready) && batch.is_empty());
        let [
            Control::Remainder(remainder),
            Control::Command(Command::Pong(_)),
        ] = &control[..]
        else {
            panic!("{control:?}");
        };
        assert_eq!(remainder, "stion");
        assert_eq!(core.counters.sent, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn unstarted_direct_write_is_requeued() {
        let (mut core, key, _writer) = idle_req();
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        let write = core.begin_direct_write().unwrap();
        core.finish_direct_write(write, false, Bytes::from_static(b"all of it"));
        assert!(is_driver_woken(&mut core, key).await);
        assert_eq!(core.counters.sent, 0);
        let (_, control, batch) = take_outbound(&mut core, key);
        assert!(control.is_empty());
        assert_eq!(batch[0].as_slice()[1], "question");
        assert_eq!(core.counters.sent, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn direct_write_is_used_only_while_the_driver_is_idle() {
        let (mut core, key, _writer) = idle_req();
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        let write = core.begin_direct_write().unwrap();
        core.finish_direct_write(write, true, Bytes::new());
        assert!(!is_driver_woken(&mut core, key).await);

        let (mut core, key, _writer) = idle_req();
        core.push_control(key, Control::Command(Command::Pong(Bytes::new())));
        assert!(is_driver_woken(&mut core, key).await);
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        assert!(core.begin_direct_write().is_none());
        assert_eq!(take_outbound(&mut core, key).2.len(), 1);

        let (mut core, key, _writer) = idle_req();
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        let write = core.begin_direct_write().unwrap();
        core.detach(key, 0);
        core.finish_direct_write(write, true, Bytes::from_static(b"stion"));
        assert_eq!(core.counters.lost_in_flight, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn direct_writes_stop_when_the_driver_exits() {
        let (mut core, key, writer) = idle_req();
        drop(writer);
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        assert!(core.begin_direct_write().is_none());
        assert!(is_driver_woken(&mut core, key).await);
        assert_eq!(take_outbound(&mut core, key).2.len(), 1);
    }
}
