//! The listening socket: a TCP port or a Unix domain socket.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::net::{TcpListener, UnixListener};
use tracing::warn;
use weida_engine::access::sockets::SocketLimits;
use weida_engine::adapter::InheritedSocket;
use weida_net::accept::Accept;
use weida_net::configure_socket;

use super::stream::Stream;
use crate::broker::auth::ClientAddr;
use crate::config::Bind;

/// Length of the kernel's accept queue.
const BACKLOG: i32 = 4096;

/// A listening socket.
#[derive(Debug)]
pub(super) enum Acceptor {
    Tcp(TcpListener),
    /// The file is `None` for an inherited socket, which this process does not remove.
    Unix(UnixListener, Option<SocketFile>),
}

impl Acceptor {
    pub(super) fn open(bind: &Bind) -> io::Result<Self> {
        match bind {
            Bind::Ip(addr) => bind_tcp(*addr).map(Self::Tcp),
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

    /// Returns the bound address, including a port that the system chose.
    pub(super) fn local_addr(&self) -> io::Result<Bind> {
        match self {
            Self::Tcp(listener) => listener.local_addr().map(Bind::Ip),
            Self::Unix(_, Some(file)) => Ok(Bind::Unix(file.path.clone())),
            Self::Unix(listener, None) => {
                let addr = listener.local_addr()?;
                let path = addr.as_pathname().ok_or(io::ErrorKind::InvalidInput)?;
                Ok(Bind::Unix(path.into()))
            }
        }
    }
}

impl Accept for Acceptor {
    type Connection = (Stream, ClientAddr);

    fn limit_backlog(&self, limits: &SocketLimits) {
        if let Self::Tcp(listener) = self {
            listener.limit_backlog(limits);
        }
    }

    async fn accept(&self, limits: &SocketLimits) -> io::Result<(Stream, ClientAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (socket, remote) = Accept::accept(listener, limits).await?;
                Ok((Stream::Plain(socket), ClientAddr::Net(remote)))
            }
            Self::Unix(listener, _) => {
                let (socket, _) = listener.accept().await?;
                // Peer credentials are unavailable only if the client has already disconnected.
                let aborted = |error| io::Error::new(io::ErrorKind::ConnectionAborted, error);
                let peer = ClientAddr::Local {
                    uid: socket.peer_cred().map_err(aborted)?.uid(),
                };
                Ok((Stream::Unix(socket), peer))
            }
        }
    }
}

fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&addr.into())?;
    // Accepted sockets inherit these options, which saves five system calls per connection.
    configure_socket(&socket);
    socket.listen(BACKLOG)?;
    // Lets CONNACK carry the TCP ACK for CONNECT, which saves a packet. Must follow `listen`, which
    // resets the option.
    #[cfg(target_os = "linux")]
    socket.set_tcp_quickack(false)?;
    TcpListener::from_std(socket.into())
}

/// A socket file that is removed on drop.
#[derive(Debug)]
pub(super) struct SocketFile {
    path: PathBuf,
    /// Device and inode, to avoid removing a file that a newer process has created at the same
    /// path.
    file_id: (u64, u64),
}

impl SocketFile {
    /// Binds a socket that all local users may connect to, like a loopback port. The ACL rules
    /// apply to the user ID that the kernel reports. The directory's mode can restrict access
    /// further.
    fn bind(path: &Path) -> io::Result<(UnixListener, Self)> {
        remove_stale(path)?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.bind(&SockAddr::unix(path)?)?;
        let metadata = fs::symlink_metadata(path)?;
        let file = Self {
            path: path.into(),
            file_id: (metadata.dev(), metadata.ino()),
        };
        fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
        socket.listen(BACKLOG)?;
        Ok((UnixListener::from_std(socket.into())?, file))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let current =
            fs::symlink_metadata(&self.path).map(|metadata| (metadata.dev(), metadata.ino()));
        if current.is_ok_and(|current| current == self.file_id)
            && let Err(error) = fs::remove_file(&self.path)
        {
            warn!(path = %self.path.display(), %error, "failed to remove socket file");
        }
    }
}

/// Removes a socket file that a killed process left behind. Any other file stays, so that binding
/// fails.
fn remove_stale(path: &Path) -> io::Result<()> {
    let is_socket =
        fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    if !is_socket {
        return Ok(());
    }
    // Connect without blocking, because a live listener with a full backlog would block the call.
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
    use weida_engine::access::auth::Admission;
    use weida_engine::config::Limits;

    use super::*;

    #[tokio::test]
    async fn accepted_sockets_inherit_nodelay_and_keepalive() {
        let acceptor = Acceptor::open(&Bind::Ip(SocketAddr::from(([127, 0, 0, 1], 0)))).unwrap();
        let Bind::Ip(addr) = acceptor.local_addr().unwrap() else {
            panic!("expected an IP address");
        };
        let _client = tokio::net::TcpStream::connect(addr).await.unwrap();
        let limits = Admission::new(&Limits::default(), 1).socket_limits();
        let (Stream::Plain(accepted), _) = acceptor.accept(&limits).await.unwrap() else {
            panic!("expected a plain TCP stream");
        };
        assert!(accepted.nodelay().unwrap());
        let accepted = SockRef::from(&*accepted);
        assert!(accepted.keepalive().unwrap());
        let time = accepted.tcp_keepalive_time().unwrap();
        assert_eq!(time, Duration::from_secs(60));
    }
}
