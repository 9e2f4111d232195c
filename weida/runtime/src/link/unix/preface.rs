//! Reads the connection preface: the first bytes that a client writes on each Unix socket, which
//! identify the socket's purpose and group. See `docs/internals/wire-protocol.md#local-transports`.

use std::io;

use bytes::Bytes;
use weida_protocol::Decoded;
use weida_protocol::local::ConnectionPreface;

use super::socket::LazyUnixSocket;

/// Size of the first read, enough for the preface and a typical small message.
pub(crate) const FIRST_READ_BYTES: usize = 4 << 10;

/// Appends available bytes to `buffer`. Returns the preface and the bytes after it once it is
/// complete. Fails if it is invalid or the socket closed.
pub(crate) fn try_read_preface(
    socket: &LazyUnixSocket,
    buffer: &mut Vec<u8>,
) -> Result<Option<(ConnectionPreface, Bytes)>, ()> {
    match socket.try_read(buffer) {
        Ok(0) => return Err(()),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
        Err(_) => return Err(()),
    }
    match ConnectionPreface::decode(buffer) {
        // Copy, so that a queued message does not keep the whole read buffer alive.
        Ok(Decoded::Value { value, consumed }) => {
            Ok(Some((value, Bytes::copy_from_slice(&buffer[consumed..]))))
        }
        Ok(Decoded::NeedMore(_)) => Ok(None),
        Err(_) => Err(()),
    }
}

/// Reads until the preface is complete. Returns `None` if it is invalid or the socket closed.
pub(crate) async fn wait_for_preface(
    socket: &LazyUnixSocket,
    mut buffer: Vec<u8>,
) -> Option<(ConnectionPreface, Bytes)> {
    buffer.reserve(FIRST_READ_BYTES);
    loop {
        socket.readable().await.ok()?;
        match try_read_preface(socket, &mut buffer) {
            Ok(None) => {}
            Ok(preface) => return preface,
            Err(()) => return None,
        }
    }
}
