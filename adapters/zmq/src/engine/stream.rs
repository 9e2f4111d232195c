//! The byte streams that carry ZMTP: TCP and Unix sockets.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::Interest;
use tokio::net::{TcpStream, UnixStream};

use super::exit::is_exit_thread;
use super::gate::GatedBuffers;
use crate::core::DirectWriter;
use crate::options::SocketOptions;

/// A connected socket that is registered with one runtime.
#[derive(Debug)]
pub(crate) enum Transport {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Transport {
    /// Duplicates the socket and registers the duplicate with the current runtime.
    fn register_again(&self) -> io::Result<Self> {
        match self {
            Self::Tcp(stream) => {
                TcpStream::from_std(SockRef::from(stream).try_clone()?.into()).map(Self::Tcp)
            }
            Self::Unix(stream) => {
                UnixStream::from_std(SockRef::from(stream).try_clone()?.into()).map(Self::Unix)
            }
        }
    }
}

/// A connected stream. Reads and writes take `&self`, so that one task can do both concurrently.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(super) transport: Transport,
    /// The same socket after its task has moved to the exit thread.
    moved: OnceLock<Transport>,
    /// Set for a TCP socket that was accepted behind a gate.
    buffers: Option<Box<dyn GatedBuffers>>,
}

impl From<Transport> for Stream {
    fn from(transport: Transport) -> Self {
        Self::new(transport, None)
    }
}

impl Stream {
    pub(super) fn new(transport: Transport, buffers: Option<Box<dyn GatedBuffers>>) -> Self {
        Self {
            transport,
            moved: OnceLock::new(),
            buffers,
        }
    }

    /// Returns the registration whose readiness the calling thread's runtime keeps up to date.
    #[inline]
    fn registered(&self) -> io::Result<&Transport> {
        if !is_exit_thread() {
            return Ok(&self.transport);
        }
        if let Some(moved) = self.moved.get() {
            return Ok(moved);
        }
        let moved = self.transport.register_again()?;
        Ok(self.moved.get_or_init(|| moved))
    }

    pub(crate) fn remote_address(&self) -> Option<SocketAddr> {
        match &self.transport {
            Transport::Tcp(stream) => stream.peer_addr().ok(),
            Transport::Unix(_) => None,
        }
    }

    /// Returns the peer's address for a ZAP request: an IP address, or `uid:gid:pid` for a Unix
    /// socket.
    pub(crate) fn zap_address(&self) -> String {
        match &self.transport {
            Transport::Tcp(stream) => stream.peer_addr().map_or_else(
                |_| String::new(),
                |address| address.ip().to_canonical().to_string(),
            ),
            Transport::Unix(stream) => stream.peer_cred().map_or_else(
                |_| String::new(),
                |peer| {
                    let pid = peer.pid().unwrap_or(0);
                    format!("{}:{}:{pid}", peer.uid(), peer.gid())
                },
            ),
        }
    }

    /// Polls whether the stream is readable. Only one task may use this.
    pub(crate) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.registered()? {
            Transport::Tcp(stream) => stream.poll_read_ready(context),
            Transport::Unix(stream) => stream.poll_read_ready(context),
        }
    }

    fn poll_writable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.registered()? {
            Transport::Tcp(stream) => stream.poll_write_ready(context),
            Transport::Unix(stream) => stream.poll_write_ready(context),
        }
    }

    /// Like `try_read`, but clears readiness after a short read. This saves the system call that
    /// would only return `WouldBlock`.
    pub(crate) fn try_read_all(&self, buffer: &mut BytesMut) -> io::Result<usize> {
        let spare = buffer.capacity() - buffer.len();
        let mut result = Err(io::ErrorKind::WouldBlock.into());
        let read = || {
            result = self.try_read(buffer);
            match result {
                // `WouldBlock` clears only the readiness that was recorded before this read.
                Ok(count) if (1..spare).contains(&count) => Err(io::ErrorKind::WouldBlock.into()),
                _ => Ok(()),
            }
        };
        let cleared = match self.registered()? {
            Transport::Tcp(stream) => stream.try_io(Interest::READABLE, read),
            Transport::Unix(stream) => stream.try_io(Interest::READABLE, read),
        };
        // The result of the read is already in `result`.
        drop(cleared);
        result
    }

    /// Reads into the buffer's spare capacity without waiting. Returns 0 at the end of the stream.
    pub(crate) fn try_read(&self, buffer: &mut BytesMut) -> io::Result<usize> {
        debug_assert!(buffer.has_remaining_mut());
        match self.registered()? {
            Transport::Tcp(stream) => {
                let bytes = stream.try_read_buf(buffer)?;
                if let Some(buffers) = &self.buffers {
                    buffers.record_read(stream.as_fd(), bytes);
                }
                Ok(bytes)
            }
            Transport::Unix(stream) => stream.try_read_buf(buffer),
        }
    }

    /// Reads at least one byte, or returns 0 at the end of the stream.
    pub(crate) async fn read(&self, buffer: &mut BytesMut) -> io::Result<usize> {
        loop {
            poll_fn(|context| self.poll_readable(context)).await?;
            match self.try_read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }

    /// Writes the start of `slices` without waiting.
    fn try_write_to(&self, transport: &Transport, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match (transport, &self.buffers, slices) {
            (Transport::Tcp(stream), Some(buffers), _) => {
                stream.try_io(Interest::WRITABLE, || buffers.write(stream.as_fd(), slices))
            }
            (Transport::Tcp(stream), None, [slice]) => stream.try_write(slice),
            (Transport::Tcp(stream), None, _) => stream.try_write_vectored(slices),
            (Transport::Unix(stream), _, [slice]) => stream.try_write(slice),
            (Transport::Unix(stream), _, _) => stream.try_write_vectored(slices),
        }
    }

    /// Writes all of `slices`, in order. Calls `on_progress` whenever a wait for the peer ends.
    pub(crate) async fn write_all(
        &self,
        mut slices: &mut [IoSlice<'_>],
        on_progress: impl Fn(),
    ) -> io::Result<()> {
        // Skips leading empty slices, because writing no bytes counts as an error.
        IoSlice::advance_slices(&mut slices, 0);
        while !slices.is_empty() {
            match self.try_write_to(self.registered()?, slices) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => IoSlice::advance_slices(&mut slices, written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    poll_fn(|context| self.poll_writable(context)).await?;
                    on_progress();
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sets the unsent bytes at which a write waits. 0 restores the system's default.
    #[cfg(target_os = "linux")]
    pub(crate) fn set_max_unsent(&self, bytes: u32) {
        if let Transport::Tcp(stream) = &self.transport
            && let Err(error) = SockRef::from(stream).set_tcp_notsent_lowat(bytes)
        {
            tracing::debug!(%error, "failed to set TCP_NOTSENT_LOWAT");
        }
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) const fn set_max_unsent(&self, _bytes: u32) {}

    /// Makes the close discard what the kernel still holds. It would otherwise be retransmitted for
    /// minutes, and could arrive after the messages of the next connection.
    pub(crate) fn reset_on_close(&self) {
        if let Transport::Tcp(stream) = &self.transport
            && let Err(error) = SockRef::from(stream).set_linger(Some(Duration::ZERO))
        {
            tracing::debug!(%error, "failed to set SO_LINGER");
        }
    }

    /// Shuts down the write half.
    pub(crate) fn shutdown_write(&self) {
        let result = match &self.transport {
            Transport::Tcp(stream) => SockRef::from(stream).shutdown(Shutdown::Write),
            Transport::Unix(stream) => SockRef::from(stream).shutdown(Shutdown::Write),
        };
        // Fails if the peer has already closed the connection.
        drop(result);
    }

    /// Reads and discards input until the peer closes the connection.
    pub(crate) async fn discard_input(&self) {
        let mut scratch = BytesMut::with_capacity(4096);
        loop {
            scratch.clear();
            match self.read(&mut scratch).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
    }
}

impl DirectWriter for Stream {
    fn try_write(&self, bytes: &[u8]) -> usize {
        let written = self.try_write_to(&self.transport, &[IoSlice::new(bytes)]);
        written.unwrap_or(0)
    }
}

/// Sets the options of a TCP connection.
pub(crate) fn apply_tcp_options(stream: &TcpStream, options: &SocketOptions) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    if let Some(bytes) = options.send_buffer_bytes {
        socket.set_send_buffer_size(bytes)?;
    }
    if let Some(bytes) = options.recv_buffer_bytes {
        socket.set_recv_buffer_size(bytes)?;
    }
    if let Some(tos) = options.tos
        && stream.local_addr()?.is_ipv4()
    {
        socket.set_tos_v4(tos)?;
    }
    #[cfg(target_os = "linux")]
    if let Some(priority) = options.priority {
        socket.set_priority(priority)?;
    }
    #[cfg(target_os = "linux")]
    if let Some(limit) = options.tcp_maxrt {
        socket.set_tcp_user_timeout(Some(limit))?;
    }
    let keepalive = options.keepalive;
    if let Some(enabled) = keepalive.enabled {
        socket.set_keepalive(enabled)?;
    }
    let mut values = TcpKeepalive::new();
    if let Some(idle) = keepalive.idle {
        values = values.with_time(idle);
    }
    if let Some(interval) = keepalive.interval {
        values = values.with_interval(interval);
    }
    if let Some(count) = keepalive.count {
        values = values.with_retries(count);
    }
    let is_configured =
        keepalive.idle.is_some() || keepalive.interval.is_some() || keepalive.count.is_some();
    if is_configured && keepalive.enabled != Some(false) {
        socket.set_tcp_keepalive(&values)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Keepalive;

    #[tokio::test]
    async fn tcp_options_are_applied_to_the_socket() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        let options = SocketOptions {
            send_buffer_bytes: Some(50_000),
            recv_buffer_bytes: Some(60_000),
            tos: Some(0x20),
            priority: Some(3),
            tcp_maxrt: Some(Duration::from_secs(7)),
            keepalive: Keepalive {
                enabled: Some(true),
                idle: Some(Duration::from_secs(11)),
                interval: Some(Duration::from_secs(5)),
                count: Some(4),
            },
            ..SocketOptions::default()
        };
        apply_tcp_options(&stream, &options).unwrap();
        let socket = SockRef::from(&stream);
        assert!(socket.tcp_nodelay().unwrap());
        assert!(socket.send_buffer_size().unwrap() >= 50_000);
        assert!(socket.recv_buffer_size().unwrap() >= 60_000);
        assert_eq!(socket.tos_v4().unwrap(), 0x20);
        assert!(socket.keepalive().unwrap());
        assert_eq!(
            socket.tcp_keepalive_time().unwrap(),
            Duration::from_secs(11)
        );
        assert_eq!(
            socket.tcp_keepalive_interval().unwrap(),
            Duration::from_secs(5)
        );
        assert_eq!(socket.tcp_keepalive_retries().unwrap(), 4);
        #[cfg(target_os = "linux")]
        {
            assert_eq!(socket.priority().unwrap(), 3);
            let limit = Some(Duration::from_secs(7));
            assert_eq!(socket.tcp_user_timeout().unwrap(), limit);
        }
    }
}
