//! The options of a system on which the kernel sizes the buffers of sockets.

use std::ffi::c_int;
use std::io::{self, ErrorKind};
use std::os::fd::BorrowedFd;

use super::buffer::Line;

/// The most slices in one write (`IOV_MAX`).
pub(super) const MAX_SLICES: usize = 1024;

pub(super) fn set_first_window(_listener: BorrowedFd<'_>, _bytes: usize) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub(super) fn set_receive_bytes(_socket: BorrowedFd<'_>, _bytes: usize) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub(super) fn set_send_bytes(_socket: BorrowedFd<'_>, _bytes: usize) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub(super) fn set_tuning(_socket: BorrowedFd<'_>, _receive: bool, _send: bool) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub(super) const fn send_flags(_ends_segment: bool) -> c_int {
    0
}

pub(super) fn line(_socket: BorrowedFd<'_>) -> io::Result<Line> {
    Err(ErrorKind::Unsupported.into())
}
