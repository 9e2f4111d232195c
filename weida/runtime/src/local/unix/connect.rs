//! Dialling a socket, and the control connection it begins with.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use socket2::SockAddr;
use tokio::sync::OnceCell;
use weida_core::{Result, UnixAddr};
use weida_protocol::local::{Opening, TOKEN_LEN, Token};

use super::group::{Group, Role};
use super::socket::Socket;
use crate::exec::Exec;
use crate::shared::Shared;

/// A control connection before HELLO, and the bytes that came early.
#[derive(Debug)]
pub(crate) struct Control {
    pub(crate) socket: Socket,
    pub(crate) early: Bytes,
}

/// Connects the control connection and takes the group's token.
///
/// # Errors
///
/// The system's, when nobody listens or may not be reached, or this process is
/// out of descriptors; of kind `TimedOut` when no token comes in time.
pub(crate) async fn dial(shared: &Arc<Shared>, addr: &UnixAddr) -> Result<Group> {
    let path = Path::new(&addr.socket);
    let limit = shared.config.limits.hello_timeout();
    let socket = match shared
        .exec
        .timeout(limit, connect(&shared.exec, path))
        .await
    {
        Some(connected) => connected?,
        // Once more, for what the system says of it.
        None => Socket::connect(&shared.exec, &SockAddr::unix(path)?)?,
    };
    let entered = async {
        let peer = socket.principal()?;
        let mut opening = Vec::new();
        Opening::Control.encode(&mut opening);
        write_all(&socket, &opening).await?;
        let mut early = Vec::with_capacity(128);
        while early.len() < TOKEN_LEN {
            match socket.try_read(&mut early) {
                Ok(0) => return Err(io::ErrorKind::ConnectionReset.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    socket.readable().await?;
                }
                Err(error) => return Err(error),
            }
        }
        let mut early = Bytes::from(early);
        let token = early.split_to(TOKEN_LEN);
        Ok((socket, peer, token, early))
    };
    let entered = shared.exec.timeout(limit, entered).await;
    let (socket, peer, token, early) = match entered {
        Some(entered) => entered?,
        // A server without a place or a descriptor for one more, perhaps: not for ever.
        None => {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the server's connection token",
            )
            .into());
        }
    };
    let token: [u8; TOKEN_LEN] = token[..].try_into().expect("the token has TOKEN_LEN bytes");
    let role = Role::Dialler {
        path: path.into(),
        held: Mutex::new(VecDeque::new()),
        reaping: AtomicBool::new(false),
        parking: OnceCell::new(),
    };
    let control = Control { socket, early };
    Ok(Group::new(
        shared,
        role,
        Token::from_bytes(token),
        peer,
        control,
    ))
}

/// Connects to the socket at `path`; waits while the kernel's queue is full or
/// this process is out of descriptors.
///
/// # Cancel safety
///
/// Safe.
pub(super) async fn connect(exec: &Exec, path: &Path) -> io::Result<Socket> {
    let addr = SockAddr::unix(path)?;
    let mut wait = FIRST_WAIT;
    loop {
        match Socket::connect(exec, &addr) {
            Ok(socket) => return Ok(socket),
            Err(error) if is_shortage(&error) => {
                exec.sleep(wait).await;
                wait = (wait * 2).min(LAST_WAIT);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Whether time may help: a full kernel queue, or no descriptor or buffer left.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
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

const FIRST_WAIT: Duration = Duration::from_millis(1);
const LAST_WAIT: Duration = Duration::from_millis(50);

/// Writes all of `bytes`.
pub(crate) async fn write_all(socket: &Socket, mut bytes: &[u8]) -> io::Result<()> {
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
