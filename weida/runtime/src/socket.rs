//! A UDP socket for quinn that can be closed while handles to it exist.
//!
//! quinn keeps its socket open as long as any connection handle exists, which would keep the port
//! bound after a shutdown. [`ClosableUdpSocket`] can close the descriptor earlier. For a handoff it
//! can also be paused: it stops reading and captures the packets that quinn sends.

use std::fmt;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::{Mutex, RwLock};
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use crate::exec::Exec;
use crate::handoff::{ClosePackets, HandoffDatagram};
use crate::quic_config;

/// Requested kernel buffer size per direction. It holds a full congestion window while the process
/// is not scheduled. The kernel clamps it to its own maximum.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Maximum number of datagrams per read. The kernel coalesces at most 64 KiB (GRO).
const MAX_GRO_SEGMENTS: usize =
    (u16::MAX as usize).div_ceil(quic_config::MAX_DATAGRAM_BYTES as usize);

/// A UDP socket whose descriptor can be closed at any time.
pub(crate) struct ClosableUdpSocket {
    io: RwLock<SocketState>,
    state: UdpSocketState,
    local_addr: SocketAddr,
    exec: Exec,
    /// Whether the socket is registered with the Tokio runtime to which the tasks have moved.
    has_moved: AtomicBool,
}

/// The state of a [`ClosableUdpSocket`].
enum SocketState {
    Open(Arc<UdpSocket>),
    /// Nothing is read, and sent packets are captured for the successor.
    Paused(Arc<UdpSocket>, Mutex<ClosePackets>),
    /// Nothing is read, and sent packets are discarded.
    Closed,
}

impl ClosableUdpSocket {
    /// Binds `addr` with large kernel buffers.
    pub(crate) fn bind(exec: &Exec, addr: SocketAddr) -> io::Result<Arc<Self>> {
        let socket = socket2::Socket::new(
            socket2::Domain::for_address(addr),
            socket2::Type::DGRAM,
            Some(socket2::Protocol::UDP),
        )?;
        if addr.is_ipv6() {
            // `[::]` accepts IPv4 too, whatever the system's default is.
            socket.set_only_v6(false)?;
        }
        for (direction, result) in [
            ("receive", socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)),
            ("send", socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)),
        ] {
            if let Err(error) = result {
                tracing::warn!(%addr, direction, %error, "kernel refused the socket buffer size");
            }
        }
        socket.bind(&addr.into())?;
        Self::from_std(exec, socket.into())
    }

    /// Wraps a bound socket without changing its buffer sizes.
    pub(crate) fn from_std(exec: &Exec, socket: std::net::UdpSocket) -> io::Result<Arc<Self>> {
        socket.set_nonblocking(true)?;
        let state = UdpSocketState::new((&socket).into())?;
        let local_addr = socket.local_addr()?;
        let _context = exec.handle().enter();
        let io = UdpSocket::from_std(socket)?;
        Ok(Arc::new(Self {
            io: RwLock::new(SocketState::Open(Arc::new(io))),
            state,
            local_addr,
            exec: exec.clone(),
            has_moved: AtomicBool::new(exec.has_moved()),
        }))
    }

    /// Registers the socket again if its tasks have moved to another Tokio runtime.
    fn follow_tasks(&self) -> io::Result<()> {
        if !self.exec.has_moved() || self.has_moved.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        if let SocketState::Open(socket) = &mut *self.io.write() {
            let duplicate = socket.as_fd().try_clone_to_owned()?;
            let _context = self.exec.handle().enter();
            *socket = Arc::new(UdpSocket::from_std(duplicate.into())?);
        }
        Ok(())
    }

    /// Closes the descriptor unless the socket is paused. Later sends are discarded.
    pub(crate) fn close(&self) {
        let mut io = self.io.write();
        if matches!(*io, SocketState::Open(_)) {
            *io = SocketState::Closed;
        }
    }

    /// Stops reading and starts capturing sent packets. Returns `false` if the socket is not open.
    pub(crate) fn pause(&self) -> bool {
        let mut io = self.io.write();
        let SocketState::Open(socket) = &*io else {
            return false;
        };
        *io = SocketState::Paused(Arc::clone(socket), Mutex::default());
        true
    }

    /// Returns the descriptor and the packets captured since [`ClosableUdpSocket::pause`], or
    /// `None` if the socket is not paused.
    ///
    /// # Errors
    ///
    /// Fails if the descriptor is still shared and cannot be duplicated.
    pub(crate) fn release(&self) -> Option<io::Result<(std::net::UdpSocket, ClosePackets)>> {
        let mut io = self.io.write();
        if !matches!(*io, SocketState::Paused(..)) {
            return None;
        }
        let SocketState::Paused(socket, packets) = std::mem::replace(&mut *io, SocketState::Closed)
        else {
            return None;
        };
        drop(io);
        let packets = packets.into_inner();
        let socket = match Arc::try_unwrap(socket) {
            Ok(socket) => socket.into_std(),
            // A connection is still waiting for the socket to become writable.
            Err(shared) => shared.as_fd().try_clone_to_owned().map(Into::into),
        };
        Some(socket.map(|socket| (socket, packets)))
    }

    /// Sends one datagram, waiting until the socket is writable.
    pub(crate) async fn send(&self, datagram: &HandoffDatagram<'_>) -> io::Result<()> {
        let transmit = Transmit {
            destination: datagram.to,
            ecn: None,
            contents: datagram.bytes,
            segment_size: None,
            src_ip: datagram.from,
        };
        loop {
            match self.try_send(&transmit) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let Some(io) = self.socket_if_open() else {
                        return Ok(());
                    };
                    io.writable().await?;
                }
                sent => return sent,
            }
        }
    }

    fn socket_if_open(&self) -> Option<Arc<UdpSocket>> {
        match &*self.io.read() {
            SocketState::Open(socket) => Some(Arc::clone(socket)),
            SocketState::Paused(..) | SocketState::Closed => None,
        }
    }
}

impl AsyncUdpSocket for ClosableUdpSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller {
            socket: self,
            waiting: None,
            had_moved: false,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let guard = self.io.read();
        let io = match &*guard {
            SocketState::Open(io) => io,
            SocketState::Paused(_, packets) => {
                let mut packets = packets.lock();
                packets.push(transmit);
                return Ok(());
            }
            SocketState::Closed => return Ok(()),
        };
        io.try_io(Interest::WRITABLE, || {
            self.state.send((&**io).into(), transmit)
        })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.follow_tasks()?;
        let guard = self.io.read();
        let SocketState::Open(io) = &*guard else {
            return Poll::Pending;
        };
        loop {
            ready!(io.poll_recv_ready(cx))?;
            if let Ok(count) = io.try_io(Interest::READABLE, || {
                self.state.recv((&**io).into(), bufs, meta)
            }) {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local_addr)
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        // quinn allocates and zeroes a receive buffer proportional to this value.
        self.state.gro_segments().min(MAX_GRO_SEGMENTS)
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

impl fmt::Debug for ClosableUdpSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClosableUdpSocket")
            .field("local_addr", &self.local_addr)
            .finish_non_exhaustive()
    }
}

type WritableFuture = Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>;

/// Polls the socket for writability on behalf of one connection.
struct WritablePoller {
    socket: Arc<ClosableUdpSocket>,
    /// Set only while waiting, so that an idle poller does not keep the descriptor open.
    waiting: Option<WritableFuture>,
    had_moved: bool,
}

impl UdpPoller for WritablePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if !this.had_moved && this.socket.exec.has_moved() {
            this.had_moved = true;
            this.waiting = None;
            this.socket.follow_tasks()?;
        }
        if this.waiting.is_some() && this.socket.socket_if_open().is_none() {
            // Release the descriptor, because the socket was closed or paused.
            this.waiting = None;
        }
        let waiting = match &mut this.waiting {
            Some(waiting) => waiting,
            None => {
                let Some(io) = this.socket.socket_if_open() else {
                    return Poll::Ready(Ok(()));
                };
                this.waiting
                    .insert(Box::pin(async move { io.writable().await }))
            }
        };
        let result = ready!(waiting.as_mut().poll(cx));
        this.waiting = None;
        Poll::Ready(result)
    }
}

impl fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WritablePoller").finish_non_exhaustive()
    }
}

/// Converts the IPv4-mapped address that a dual-stack socket reports to an IPv4 address.
pub(crate) fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}
