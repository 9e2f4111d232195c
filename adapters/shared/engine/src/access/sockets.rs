//! Bounds the memory that the kernel holds for accepted TCP sockets.
//!
//! A container is charged for its sockets, and the kernel lets each one grow to megabytes. Here,
//! both buffers of a socket start at a size that a full listener can afford. They double as data
//! passes, for as long as a pool that all listeners share can pay for that.
//!
//! A receive buffer never shrinks. TCP cannot withdraw a window, so the kernel would drop what
//! the client sends into it, and the client would wait seconds to retransmit. The first window is
//! part of the handshake, which is why the listening socket has to have the initial size too.
//!
//! This needs Linux 5.14. Elsewhere, the kernel sizes the buffers.

mod buffer;
#[cfg_attr(not(target_os = "linux"), path = "sockets/unsupported.rs")]
mod options;

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::time::Instant;
use tracing::debug;

use self::buffer::{Buffer, Line, Pool, TUNED_BYTES};

/// The smallest buffer. With the kernel's overhead, it holds about three packets.
const MIN_BYTES: usize = 8 << 10;
/// The largest initial size, which is Linux's default for a receive buffer.
const MAX_INITIAL_BYTES: usize = TUNED_BYTES / 2;
/// The initial buffers of a full listener take this part of `memory_high` in each direction.
const INITIAL_DIVISOR: usize = 4;
/// The first clients start with this part of `memory_high`, which a full backlog of 4,096 can afford.
/// A larger first window takes more from a script that sends a burst and exits.
const FIRST_CLIENT_DIVISOR: usize = 8192;
/// The first clients are those whose initial buffers take this part of `memory_high`.
const FIRST_CLIENTS_DIVISOR: usize = 16;
/// The pool is this part of `memory_high`.
const POOL_DIVISOR: usize = 8;
/// This part of `memory_high` is left above it in the container, by default.
const HEADROOM_DIVISOR: usize = 3;

/// The buffers of all accepted sockets of a process.
#[derive(Debug, Default)]
pub struct SocketMemory {
    /// The sum of the initial sizes, for one direction.
    initial: AtomicUsize,
    /// The bytes that are taken from the pool.
    grown: AtomicUsize,
    pool_bytes: AtomicUsize,
}

impl SocketMemory {
    /// Returns the bytes that the sockets may hold beyond the container's room above `memory_high`.
    /// The process has to leave that much unused.
    #[must_use]
    pub fn excess(&self, memory_high: usize) -> usize {
        let bytes = self.initial.load(Relaxed) + self.grown.load(Relaxed);
        bytes.saturating_sub(memory_high / HEADROOM_DIVISOR)
    }

    /// Returns the limits for the sockets of a listener.
    #[must_use]
    pub fn limits(self: &Arc<Self>, memory_high: usize, max_sessions: usize) -> SocketLimits {
        self.pool_bytes.store(memory_high / POOL_DIVISOR, Relaxed);
        let share = memory_high / INITIAL_DIVISOR / max_sessions.max(1);
        let round = |bytes: usize| 1 << bytes.clamp(MIN_BYTES, MAX_INITIAL_BYTES).ilog2();
        let max_initial = round(share.max(memory_high / FIRST_CLIENT_DIVISOR));
        let has_few_clients = self.initial.load(Relaxed) < memory_high / FIRST_CLIENTS_DIVISOR;
        SocketLimits {
            memory: Arc::clone(self),
            initial: if has_few_clients {
                max_initial
            } else {
                round(share)
            },
            max_initial,
        }
    }

    fn pool(&self) -> Pool {
        let total = self.pool_bytes.load(Relaxed);
        let free = total.saturating_sub(self.grown.load(Relaxed));
        Pool { total, free }
    }
}

/// The initial size of a listener's sockets, and the pool from which they grow.
#[derive(Debug, Clone)]
pub struct SocketLimits {
    memory: Arc<SocketMemory>,
    initial: usize,
    /// The initial size while there are few clients.
    max_initial: usize,
}

impl SocketLimits {
    /// Bounds the connections that wait for `listener` to accept them. Call this soon after binding.
    pub fn limit_backlog(&self, listener: BorrowedFd<'_>) {
        if let Err(error) = options::set_first_window(listener, self.initial) {
            debug!(%error, "failed to limit the buffers of a listening socket");
        }
    }

    /// Bounds a `socket` that `listener` has just accepted.
    #[must_use]
    pub fn apply(&self, listener: BorrowedFd<'_>, socket: BorrowedFd<'_>) -> SocketBuffers {
        let Ok(receive_bytes) = self.set_sizes(listener, socket) else {
            return SocketBuffers::default();
        };
        self.memory.initial.fetch_add(receive_bytes, Relaxed);
        let now = Instant::now();
        SocketBuffers(Some(Arc::new(Mutex::new(Buffers {
            memory: Arc::clone(&self.memory),
            receive: Buffer::new(receive_bytes, now),
            send: Buffer::new(self.initial, now),
        }))))
    }

    /// Returns the size of the receive buffer.
    fn set_sizes(&self, listener: BorrowedFd<'_>, socket: BorrowedFd<'_>) -> io::Result<usize> {
        options::set_tuning(socket, false, false)?;
        let inherited = SockRef::from(&socket).recv_buffer_size()?;
        if inherited != self.initial {
            options::set_first_window(listener, self.initial)?;
        }
        // Only a connection from before the gateway's start has more. It may have to retransmit.
        let bytes = inherited.clamp(self.initial, self.max_initial);
        if bytes != inherited {
            options::set_receive_bytes(socket, bytes)?;
        }
        options::set_send_bytes(socket, self.initial)?;
        Ok(bytes)
    }
}

/// The kernel's buffers of one socket. Clones share them. The default leaves them to the kernel.
///
/// All writes must go through [`write`](Self::write), and all reads must be
/// [recorded](Self::record_read).
#[derive(Debug, Clone, Default)]
pub struct SocketBuffers(Option<Arc<Mutex<Buffers>>>);

impl SocketBuffers {
    /// Records that `bytes` were read from `socket`, which may let its receive buffer grow.
    pub fn record_read(&self, socket: BorrowedFd<'_>, bytes: usize) {
        if let Some(buffers) = &self.0 {
            buffers.lock().record(socket, Direction::Receive, bytes);
        }
    }

    /// Writes the start of `data` to a non-blocking `socket`, and returns the number of bytes. That
    /// can be fewer than the socket has room for.
    ///
    /// # Errors
    /// Fails like `send(2)`.
    pub fn write(&self, socket: BorrowedFd<'_>, data: &[IoSlice<'_>]) -> io::Result<usize> {
        let Some(buffers) = &self.0 else {
            return send(socket, data, false);
        };
        let mut buffers = buffers.lock();
        let length = data.iter().map(|slice| slice.len()).sum();
        // Linux checks the buffer's size only when it starts a segment, and then fills that with
        // up to 64 KiB. So a small buffer is bounded only if its segments are ended early.
        let written = match buffers.send.segment_bytes(length) {
            Some(max) if max < length => send(socket, &truncate(data, max), true),
            segment => send(socket, data, segment.is_some()),
        }?;
        buffers.record(socket, Direction::Send, written);
        Ok(written)
    }
}

fn send(socket: BorrowedFd<'_>, data: &[IoSlice<'_>], ends_segment: bool) -> io::Result<usize> {
    let flags = options::send_flags(ends_segment);
    let socket = SockRef::from(&socket);
    match data {
        [bytes] => socket.send_with_flags(bytes, flags),
        _ => socket.send_vectored_with_flags(&data[..data.len().min(options::MAX_SLICES)], flags),
    }
}

/// Returns the first `bytes` of `data`.
fn truncate<'a>(data: &'a [IoSlice<'_>], mut bytes: usize) -> Vec<IoSlice<'a>> {
    let mut start = Vec::new();
    for slice in data {
        let length = slice.len().min(bytes);
        start.push(IoSlice::new(&slice[..length]));
        bytes -= length;
        if bytes == 0 {
            break;
        }
    }
    start
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Receive,
    Send,
}

#[derive(Debug)]
struct Buffers {
    memory: Arc<SocketMemory>,
    receive: Buffer,
    send: Buffer,
}

impl Buffers {
    fn record(&mut self, socket: BorrowedFd<'_>, direction: Direction, bytes: usize) {
        let is_due = match direction {
            Direction::Receive => self.receive.record(bytes),
            // A send buffer may have to be returned, which a client's pings give a chance for.
            Direction::Send => self.send.record(bytes) || self.send.is_unused(),
        };
        if !is_due {
            return;
        }
        let before = self.charge();
        if let Err(error) = self.resize(socket, direction) {
            debug!(%error, "failed to resize a socket's buffer");
        }
        // The sum wraps too, which subtracts.
        let change = self.charge().wrapping_sub(before);
        self.memory.grown.fetch_add(change, Relaxed);
    }

    fn resize(&mut self, socket: BorrowedFd<'_>, direction: Direction) -> io::Result<()> {
        let pool = self.memory.pool();
        let now = Instant::now();
        let tuning = self.tuning();
        let sizes = SockRef::from(&socket);
        let line = || options::line(socket).unwrap_or(Line::UNKNOWN);
        let mut has_set_size = false;
        match direction {
            Direction::Receive => {
                if self.receive.is_tuned() {
                    self.receive.set_size(sizes.recv_buffer_size()?);
                }
                // What waits in the other direction says nothing about this one.
                let line = || Line {
                    unsent_bytes: 0,
                    ..line()
                };
                if let Some(bytes) = self.receive.grow(pool, line, now) {
                    options::set_receive_bytes(socket, bytes)?;
                    has_set_size = true;
                }
            }
            Direction::Send => {
                if self.send.is_tuned() {
                    self.send.set_size(sizes.send_buffer_size()?);
                }
                let resized = if self.send.is_unused() {
                    self.send.shrink(pool, line, now)
                } else {
                    self.send.grow(pool, line, now)
                };
                if let Some(bytes) = resized {
                    options::set_send_bytes(socket, bytes)?;
                    has_set_size = true;
                }
            }
        }
        // Setting a size turns the tuning off.
        if has_set_size || self.tuning() != tuning {
            options::set_tuning(socket, self.receive.is_tuned(), self.send.is_tuned())?;
        }
        Ok(())
    }

    const fn tuning(&self) -> [bool; 2] {
        [self.receive.is_tuned(), self.send.is_tuned()]
    }

    const fn charge(&self) -> usize {
        self.receive.charge() + self.send.charge()
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        let memory = &self.memory;
        memory.initial.fetch_sub(self.receive.initial(), Relaxed);
        memory.grown.fetch_sub(self.charge(), Relaxed);
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
