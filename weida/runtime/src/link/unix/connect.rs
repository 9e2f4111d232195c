//! Connects to a Unix socket server and opens the control socket, the first of the group of sockets
//! that forms one connection. See `docs/wire-protocol.md#local-transports`.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use socket2::SockAddr;
use tokio::sync::OnceCell;
use weida_core::{Result, UnixAddr};
use weida_protocol::local::{ConnectionPreface, GroupToken, TOKEN_LEN};

use super::group::{GroupRole, SocketGroup};
use super::socket::LazyUnixSocket;
use crate::exec::Exec;
use crate::shared::RuntimeShared;

/// A control socket before HELLO, with the bytes already read from it.
pub(crate) struct ControlSocket {
    pub(crate) socket: LazyUnixSocket,
    pub(crate) read_ahead: Bytes,
}

/// Connects the control socket and reads the group token.
///
/// # Errors
///
/// Returns the I/O error from connecting, or one of kind `TimedOut` if the token does not arrive in
/// time.
pub(crate) async fn dial(shared: &Arc<RuntimeShared>, addr: &UnixAddr) -> Result<SocketGroup> {
    let path = Path::new(&addr.socket);
    let limit = shared.config.limits.hello_timeout();
    let socket = match shared
        .exec
        .timeout(limit, connect(&shared.exec, path))
        .await
    {
        Some(connected) => connected?,
        // Try once more to obtain the underlying error.
        None => LazyUnixSocket::connect(&shared.exec, &SockAddr::unix(path)?)?,
    };
    let handshake = async {
        let peer = socket.principal()?;
        let mut preface = Vec::new();
        ConnectionPreface::Control.encode(&mut preface);
        write_all(&socket, &preface).await?;
        let mut read_ahead = Vec::with_capacity(128);
        while read_ahead.len() < TOKEN_LEN {
            match socket.try_read(&mut read_ahead) {
                Ok(0) => return Err(io::ErrorKind::ConnectionReset.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    socket.readable().await?;
                }
                Err(error) => return Err(error),
            }
        }
        let mut read_ahead = Bytes::from(read_ahead);
        let token = read_ahead.split_to(TOKEN_LEN);
        Ok((socket, peer, token, read_ahead))
    };
    let handshake = shared.exec.timeout(limit, handshake).await;
    let (socket, peer, token, read_ahead) = match handshake {
        Some(handshake) => handshake?,
        // The server may temporarily be at its connection limit or out of file descriptors, so this
        // error is retryable.
        None => {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the server's connection token",
            )
            .into());
        }
    };
    let token: [u8; TOKEN_LEN] = token[..].try_into().expect("the token has TOKEN_LEN bytes");
    let role = GroupRole::Client {
        path: path.into(),
        unconfirmed: Mutex::new(VecDeque::new()),
        reaping: AtomicBool::new(false),
        parking: OnceCell::new(),
    };
    let control = ControlSocket { socket, read_ahead };
    Ok(SocketGroup::new(
        shared,
        role,
        GroupToken::from_bytes(token),
        peer,
        control,
    ))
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
                exec.sleep(backoff).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns whether `error` is a temporary lack of backlog space, descriptors or memory.
pub(crate) fn is_resource_exhaustion(error: &io::Error) -> bool {
    const ENOMEM: i32 = 12;
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    const ENOBUFS: i32 = 105;
    error.kind() == io::ErrorKind::WouldBlock
        || matches!(
            error.raw_os_error(),
            Some(ENOMEM | ENFILE | EMFILE | ENOBUFS)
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
