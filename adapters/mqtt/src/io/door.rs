//! The socket that a listener accepts on: a TCP port or a file. [mqtt 3.1]

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::net::{TcpListener, UnixListener};
use tracing::warn;
use weida_bridge::adapter::InheritedSocket;
use weida_net::configure_socket;

use super::stream::Stream;
use crate::auth::Caller;
use crate::config::Bind;

/// Connections that the kernel holds until they are accepted.
const BACKLOG: i32 = 1024;

/// A bound socket that listens.
#[derive(Debug)]
pub(super) enum Door {
    Tcp(TcpListener),
    /// Without a file, it belongs to somebody else.
    Unix(UnixListener, Option<SocketFile>),
}

impl Door {
    pub(super) fn open(bind: &Bind) -> io::Result<Self> {
        match bind {
            Bind::Ip(addr) => tcp(*addr).map(Self::Tcp),
            Bind::Unix(path) => {
                let (listener, file) = SocketFile::bind(path)?;
                Ok(Self::Unix(listener, Some(file)))
            }
        }
    }

    pub(super) fn inherited(socket: InheritedSocket) -> io::Result<Self> {
        match socket {
            InheritedSocket::Tcp(listener) => {
                listener.set_nonblocking(true)?;
                configure_socket(&listener);
                TcpListener::from_std(listener).map(Self::Tcp)
            }
            InheritedSocket::Unix(listener) => {
                listener.set_nonblocking(true)?;
                Ok(Self::Unix(UnixListener::from_std(listener)?, None))
            }
            InheritedSocket::Udp(_) => {
                Err(io::Error::other("the inherited socket is a UDP socket"))
            }
        }
    }

    /// Where it is reached; a port that the system chose is known here.
    pub(super) fn at(&self) -> io::Result<Bind> {
        match self {
            Self::Tcp(listener) => listener.local_addr().map(Bind::Ip),
            Self::Unix(_, Some(file)) => Ok(Bind::Unix(file.path.clone())),
            Self::Unix(listener, None) => {
                let at = listener.local_addr()?;
                let path = at.as_pathname().ok_or(io::ErrorKind::InvalidInput)?;
                Ok(Bind::Unix(path.into()))
            }
        }
    }

    /// # Cancel safety
    ///
    /// Dropped, no connection is lost.
    pub(super) async fn accept(&self) -> io::Result<(Stream, Caller)> {
        match self {
            Self::Tcp(listener) => {
                let (socket, from) = listener.accept().await?;
                Ok((Stream::Plain(socket), Caller::Net(from)))
            }
            Self::Unix(listener, _) => {
                let (socket, _) = listener.accept().await?;
                // Somebody whom the kernel cannot name has gone already.
                let gone = |error| io::Error::new(io::ErrorKind::ConnectionAborted, error);
                let caller = Caller::Local {
                    uid: socket.peer_cred().map_err(gone)?.uid(),
                };
                Ok((Stream::Unix(socket), caller))
            }
        }
    }
}

fn tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&addr.into())?;
    // What it accepts inherits them, which spares five calls for each connection.
    configure_socket(&socket);
    socket.listen(BACKLOG)?;
    // CONNACK acknowledges CONNECT, which spares a packet for each connection. Behind `listen`, which forgets it.
    #[cfg(target_os = "linux")]
    socket.set_tcp_quickack(false)?;
    TcpListener::from_std(socket.into())
}

/// A socket file of ours; dropped, it is removed.
#[derive(Debug)]
pub(super) struct SocketFile {
    path: PathBuf,
    /// Device and inode: a successor may have put its own there.
    made: (u64, u64),
}

impl SocketFile {
    /// Everybody on the machine may connect, as to a loopback port: the kernel says who it is, and grants what they may. The
    /// folder's mode can narrow that.
    fn bind(path: &Path) -> io::Result<(UnixListener, Self)> {
        remove_dead(path)?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.bind(&SockAddr::unix(path)?)?;
        let meta = fs::symlink_metadata(path)?;
        let file = Self {
            path: path.into(),
            made: (meta.dev(), meta.ino()),
        };
        fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
        socket.listen(BACKLOG)?;
        Ok((UnixListener::from_std(socket.into())?, file))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let there = fs::symlink_metadata(&self.path).map(|meta| (meta.dev(), meta.ino()));
        if there.is_ok_and(|there| there == self.made)
            && let Err(error) = fs::remove_file(&self.path)
        {
            warn!(path = %self.path.display(), %error, "failed to remove socket file");
        }
    }
}

/// Removes a socket that a killed process left. Anything else stays, and binding says that the path is taken.
fn remove_dead(path: &Path) -> io::Result<()> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket());
    if !is_socket {
        return Ok(());
    }
    // Never waits: a full queue is a live listener too.
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    probe.set_nonblocking(true)?;
    match probe.connect(&SockAddr::unix(path)?) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use socket2::SockRef;

    use super::*;

    /// Accepted sockets send small packets at once and find dead clients, though nobody set that on them.
    #[tokio::test]
    async fn mqtt_3_1_what_is_accepted_is_prepared() {
        let door = Door::open(&Bind::Ip(SocketAddr::from(([127, 0, 0, 1], 0)))).unwrap();
        let Bind::Ip(at) = door.at().unwrap() else {
            panic!("expected an IP address");
        };
        let _client = tokio::net::TcpStream::connect(at).await.unwrap();
        let (Stream::Plain(accepted), _) = door.accept().await.unwrap() else {
            panic!("expected a plain TCP stream");
        };
        assert!(accepted.nodelay().unwrap());
        let accepted = SockRef::from(&accepted);
        assert!(accepted.keepalive().unwrap());
        let time = accepted.tcp_keepalive_time().unwrap();
        assert_eq!(time, Duration::from_secs(60));
    }
}
