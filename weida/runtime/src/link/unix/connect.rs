//! Connects to a Unix socket server and opens the control socket, the first of the group of sockets
//! that forms one connection. See `docs/internals/wire-protocol.md#local-transports`.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use rustix::io::Errno;
use socket2::SockAddr;

use super::socket::LazyUnixSocket;
use crate::exec::Exec;

/// A control socket before HELLO, with the bytes already read from it.
pub(crate) struct ControlSocket {
    pub(crate) socket: LazyUnixSocket,
    pub(crate) read_ahead: Bytes,
}

/// Connects to the socket at `path`, retrying while its backlog is full or this process is out of
/// descriptors.
///
/// # Cancel safety
///
/// This function is cancel safe.
pub(super) async fn connect(exec: &Exec, path: &Path) -> io::Result<LazyUnixSocket> {
    let addr = SockAddr::unix(path)?;
    let mut backoff = INITIAL_BACKOFF;
    loop {
        match LazyUnixSocket::connect(exec, &addr) {
            Ok(socket) => return Ok(socket),
            Err(error) if is_resource_exhaustion(&error) => {
                exec.delay(backoff).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns whether `error` is a temporary lack of backlog space, descriptors or memory.
pub(crate) fn is_resource_exhaustion(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
        || matches!(
            Errno::from_io_error(error),
            Some(Errno::NOMEM | Errno::NFILE | Errno::MFILE | Errno::NOBUFS)
        )
}

const INITIAL_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(50);

/// Writes all of `bytes`.
pub(crate) async fn write_all(socket: &LazyUnixSocket, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match socket.try_write(bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                socket.writable().await?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
