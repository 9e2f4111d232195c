//! A simulated UDP socket for quinn.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future as _;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::time::{Instant, Sleep};

use super::Inner;
use crate::exec::Exec;

/// Receive buffer size in datagrams, larger than any congestion window in tests. Further datagrams
/// are dropped.
const INBOX_DATAGRAMS: usize = 1 << 16;

/// A datagram in flight.
#[derive(Clone)]
pub(super) struct Datagram {
    pub(super) from: SocketAddr,
    pub(super) ecn: Option<EcnCodepoint>,
    pub(super) bytes: Bytes,
}

/// A bound simulated socket. After `close`, it sends and receives nothing.
pub(crate) struct SimSocket {
    net: Arc<Inner>,
    exec: Exec,
    local_addr: SocketAddr,
    inbox: Mutex<Inbox>,
}

#[derive(Default)]
struct Inbox {
    /// Datagrams by arrival time, then in send order.
    queue: BTreeMap<(Instant, u64), Datagram>,
    reader: Option<Waker>,
    /// Fires when the first queued datagram is due.
    timer: Option<Pin<Box<Sleep>>>,
    closed: bool,
}

impl SimSocket {
    pub(super) fn new(net: Arc<Inner>, exec: Exec, local_addr: SocketAddr) -> Self {
        Self {
            net,
            exec,
            local_addr,
            inbox: Mutex::default(),
        }
    }

    /// Returns the random seed for the QUIC endpoint on this socket.
    pub(crate) fn seed(&self) -> [u8; 32] {
        self.net.endpoint_seed(self.local_addr)
    }

    pub(crate) fn close(&self) {
        self.net.unbind(self.local_addr, self);
        let mut inbox = self.inbox.lock();
        *inbox = Inbox {
            closed: true,
            ..Inbox::default()
        };
    }

    /// Schedules a datagram for delivery. Returns `false` if the socket is closed or its buffer is
    /// full.
    pub(super) fn push(&self, due: Instant, serial: u64, datagram: &Datagram) -> bool {
        let mut inbox = self.inbox.lock();
        if inbox.closed || inbox.queue.len() >= INBOX_DATAGRAMS {
            return false;
        }
        inbox.queue.insert((due, serial), datagram.clone());
        if let Some(reader) = inbox.reader.take() {
            drop(inbox);
            reader.wake();
        }
        true
    }
}

impl AsyncUdpSocket for SimSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.inbox.lock().closed {
            return Ok(());
        }
        let size = transmit.segment_size.unwrap_or(transmit.contents.len());
        for datagram in transmit.contents.chunks(size.max(1)) {
            let now = self.exec.now();
            let to = transmit.destination;
            let ecn = transmit.ecn;
            self.net.send(self.local_addr, to, ecn, datagram, now);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.lock();
        loop {
            let now = self.exec.now();
            let mut count = 0;
            for (buf, meta) in bufs.iter_mut().zip(meta.iter_mut()) {
                let Some(next) = inbox.queue.first_entry().filter(|next| next.key().0 <= now)
                else {
                    break;
                };
                let datagram = next.remove();
                // Truncate oversized datagrams, as the kernel does.
                let len = datagram.bytes.len().min(buf.len());
                buf[..len].copy_from_slice(&datagram.bytes[..len]);
                *meta = RecvMeta {
                    addr: datagram.from,
                    len,
                    stride: len,
                    ecn: datagram.ecn,
                    dst_ip: Some(self.local_addr.ip()),
                };
                count += 1;
            }
            if count > 0 {
                return Poll::Ready(Ok(count));
            }
            inbox.reader = Some(cx.waker().clone());
            let Some(&(due, _)) = inbox.queue.keys().next() else {
                return Poll::Pending;
            };
            let timer = match &mut inbox.timer {
                Some(timer) => {
                    if timer.deadline() != due {
                        timer.as_mut().reset(due);
                    }
                    timer
                }
                none => none.insert(Box::pin(self.exec.sleep_until(due))),
            };
            if timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            inbox.timer = None;
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local_addr)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        self.net.unbind(self.local_addr, self);
    }
}

impl fmt::Debug for SimSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimSocket")
            .field("local_addr", &self.local_addr)
            .finish_non_exhaustive()
    }
}

/// A simulated socket is always writable; excess datagrams are dropped instead.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
