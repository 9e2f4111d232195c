//! Opens the control socket of a connection.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use parking_lot::Mutex;
use socket2::SockAddr;
use tokio::sync::OnceCell;
use weida_core::{Result, UnixAddr};
use weida_protocol::local::{ConnectionPreface, GroupToken, TOKEN_LEN};

use super::connect::{ControlSocket, connect, write_all};
use super::group::{GroupRole, SocketGroup};
use super::socket::LazyUnixSocket;
use crate::shared::RuntimeShared;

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
