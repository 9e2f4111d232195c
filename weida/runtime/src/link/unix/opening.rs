//! Reads the opening: the first bytes that a client writes on each socket, which state its purpose.

use std::io;

use bytes::Bytes;
use weida_protocol::Decoded;
use weida_protocol::local::ConnectionPreface;

use super::socket::LazyUnixSocket;

/// Size of the first read, enough for the opening and a typical small message.
pub(crate) const FIRST_READ_BYTES: usize = 4 << 10;

/// Appends available bytes to `early`. Returns the opening and the bytes after it once it is
/// complete. Fails if it is invalid or the socket closed.
pub(crate) fn read_opening(
    socket: &LazyUnixSocket,
    early: &mut Vec<u8>,
) -> Result<Option<(ConnectionPreface, Bytes)>, ()> {
    match socket.try_read(early) {
        Ok(0) => return Err(()),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
        Err(_) => return Err(()),
    }
    match ConnectionPreface::decode(early) {
        // Copy, so that a queued message does not keep the whole read buffer alive.
        Ok(Decoded::Value { value, consumed }) => {
            Ok(Some((value, Bytes::copy_from_slice(&early[consumed..]))))
        }
        Ok(Decoded::NeedMore(_)) => Ok(None),
        Err(_) => Err(()),
    }
}

/// Reads until the opening is complete. Returns `None` if it is invalid or the socket closed.
pub(crate) async fn wait_for_opening(
    socket: &LazyUnixSocket,
    mut early: Vec<u8>,
) -> Option<(ConnectionPreface, Bytes)> {
    early.reserve(FIRST_READ_BYTES);
    loop {
        socket.readable().await.ok()?;
        match read_opening(socket, &mut early) {
            Ok(None) => {}
            Ok(opened) => return opened,
            Err(()) => return None,
        }
    }
}
