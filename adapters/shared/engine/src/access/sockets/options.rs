//! Linux's options for the buffers of a TCP socket. See `socket(7)` and `tcp(7)`.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use nix::libc::{self, c_int};
use nix::sys::socket::{getsockopt, setsockopt};
use socket2::SockRef;

use self::declared::{BufferLock, TcpInfo, WindowClamp};
use super::buffer::Line;

/// The most slices in one write (`IOV_MAX`).
pub(super) const MAX_SLICES: usize = 1024;
/// The largest window. It is rounded up to a 65,536th of this, so with more, a series of small
/// packets would never close it, and would overflow a small buffer.
const MAX_WINDOW_BYTES: usize = (4 << 20) - 1;

// The bits of `SO_BUF_LOCK`.
const SEND_LOCK: usize = 1;
const RECEIVE_LOCK: usize = 2;

// The offsets of 32-bit fields in `struct tcp_info`, and the length that includes them.
const SEND_MSS: usize = 16;
const UNACKED_SEGMENTS: usize = 24;
const UNSENT_BYTES: usize = 144;
const MIN_RTT_MICROS: usize = 148;
const INFO_BYTES: usize = 152;

/// The options that `nix` and `socket2` do not have.
mod declared {
    use nix::libc::{self, IPPROTO_TCP, SO_BUF_LOCK, SOL_SOCKET, TCP_INFO, TCP_WINDOW_CLAMP};
    use nix::{getsockopt_impl, setsockopt_impl, sockopt_impl};

    use super::INFO_BYTES;

    sockopt_impl!(BufferLock, Both, SOL_SOCKET, SO_BUF_LOCK, usize);
    sockopt_impl!(WindowClamp, SetOnly, IPPROTO_TCP, TCP_WINDOW_CLAMP, usize);
    sockopt_impl!(TcpInfo, GetOnly, IPPROTO_TCP, TCP_INFO, [u8; INFO_BYTES]);
}

/// Sets the receive buffer that new connections inherit from `listener`.
pub(super) fn set_first_window(listener: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    let locks = getsockopt(&listener, BufferLock)?;
    SockRef::from(&listener).set_recv_buffer_size(bytes / 2)?;
    // With the lock, the handshake would choose a window scale that allows no growth.
    setsockopt(&listener, BufferLock, &(locks & !RECEIVE_LOCK))?;
    Ok(setsockopt(&listener, WindowClamp, &MAX_WINDOW_BYTES)?)
}

pub(super) fn set_receive_bytes(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    // The kernel doubles the value, for its overhead.
    SockRef::from(&socket).set_recv_buffer_size(bytes / 2)?;
    // Most kernels would keep the window within the old size.
    Ok(setsockopt(&socket, WindowClamp, &bytes)?)
}

pub(super) fn set_send_bytes(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    SockRef::from(&socket).set_send_buffer_size(bytes / 2)
}

/// Sets which buffers the kernel may enlarge.
pub(super) fn set_tuning(socket: BorrowedFd<'_>, receive: bool, send: bool) -> io::Result<()> {
    let receive_lock = if receive { 0 } else { RECEIVE_LOCK };
    let send_lock = if send { 0 } else { SEND_LOCK };
    let locks = receive_lock | send_lock;
    Ok(setsockopt(&socket, BufferLock, &locks)?)
}

pub(super) const fn send_flags(ends_segment: bool) -> c_int {
    if ends_segment {
        libc::MSG_NOSIGNAL | libc::MSG_EOR
    } else {
        libc::MSG_NOSIGNAL
    }
}

pub(super) fn line(socket: BorrowedFd<'_>) -> io::Result<Line> {
    // `nix` panics if the structure is shorter, as it is in kernels without `SO_BUF_LOCK`.
    getsockopt(&socket, BufferLock)?;
    let info = getsockopt(&socket, TcpInfo)?;
    let field = |at: usize| u32::from_ne_bytes(std::array::from_fn(|index| info[at + index]));
    Ok(Line {
        round_trip: Duration::from_micros(field(MIN_RTT_MICROS).into()),
        unsent_bytes: field(UNSENT_BYTES) as usize,
        // The newest segment is the write that has just been made.
        in_flight_bytes: (field(UNACKED_SEGMENTS).saturating_sub(1) as usize)
            .saturating_mul(field(SEND_MSS) as usize),
    })
}
