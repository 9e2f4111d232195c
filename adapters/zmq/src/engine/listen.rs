//! The task of a bind endpoint: binds, and accepts connections within the configured limits.

use std::collections::HashMap;
use std::fs::{DirBuilder, Permissions};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::driver::Connection;
use super::gate::Gate;
use super::stream::{Stream, Transport, apply_tcp_options};
use super::{EndpointPhase, SharedSocket, wait_until_not_open};
use crate::endpoint::{IpcAddress, TcpEndpoint};
use crate::error::Error;
use crate::monitor::EventKind;
use crate::options::SocketOptions;

/// Initial and maximum delay after a failed accept.
const ACCEPT_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// A bound listener.
#[derive(Debug)]
pub(crate) enum Listener {
    Tcp(TcpListener),
    Unix {
        listener: UnixListener,
        #[expect(dead_code, reason = "deletes the socket file on drop")]
        file: Option<SocketFile>,
    },
}

/// Removes the file of a Unix socket when it is dropped.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    owns_dir: bool,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The file may already have been removed.
        let removed = std::fs::remove_file(&self.path);
        drop(removed);
        if self.owns_dir
            && let Some(dir) = self.path.parent()
        {
            let removed = std::fs::remove_dir(dir);
            drop(removed);
        }
    }
}

/// Binds a TCP listener. Returns it and its endpoint with the actual port.
pub(crate) fn bind_tcp(
    tcp: &TcpEndpoint,
    name: &str,
    options: &SocketOptions,
) -> Result<(Listener, String), Error> {
    let (listener, bound) = open_tcp(tcp, name, options)?;
    let listener = TcpListener::from_std(listener).map_err(|error| Error::io(name, &error))?;
    Ok((Listener::Tcp(listener), bound))
}

/// Like `bind_tcp`, but returns a `std` listener, so that it needs no runtime.
pub(crate) fn open_tcp(
    tcp: &TcpEndpoint,
    name: &str,
    options: &SocketOptions,
) -> Result<(std::net::TcpListener, String), Error> {
    let wildcard = tcp.host.is_none();
    let ip = match &tcp.host {
        Some(host) => host
            .parse()
            .ok()
            .or_else(|| interface_address(host))
            .ok_or_else(|| Error::AddrNotAvailable {
                endpoint: name.to_owned(),
            })?,
        None if options.ipv6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        None => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    };
    let bound = listen_tcp(SocketAddr::new(ip, tcp.port), wildcard, options).or_else(|error| {
        // Fall back to IPv4 on a host without IPv6.
        if wildcard && options.ipv6 && error.kind() != io::ErrorKind::AddrInUse {
            listen_tcp(
                SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), tcp.port),
                wildcard,
                options,
            )
        } else {
            Err(error)
        }
    });
    let listener = bound.map_err(|error| Error::io(name, &error))?;
    let address = listener
        .local_addr()
        .map_err(|error| Error::io(name, &error))?;
    let ip = if wildcard {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        ip
    };
    let address = SocketAddr::new(ip, address.port());
    Ok((listener, format!("tcp://{address}")))
}

/// Returns the first address of an interface, preferring IPv4.
fn interface_address(interface: &str) -> Option<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().ok()?;
    interfaces
        .iter()
        .filter(|found| found.name == interface)
        .map(if_addrs::Interface::ip)
        .min_by_key(IpAddr::is_ipv6)
}

/// Wraps a listener that the application has bound. Returns it and its endpoint.
pub(crate) fn from_std_listener(
    listener: std::net::TcpListener,
) -> Result<(Listener, String), Error> {
    let adopted = listener
        .set_nonblocking(true)
        .and_then(|()| Ok((listener.local_addr()?, TcpListener::from_std(listener)?)));
    let (address, listener) = adopted.map_err(|error| Error::io("tcp", &error))?;
    Ok((Listener::Tcp(listener), format!("tcp://{address}")))
}

fn listen_tcp(
    address: SocketAddr,
    wildcard: bool,
    options: &SocketOptions,
) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(!wildcard)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    #[cfg(target_os = "linux")]
    if let Some(device) = &options.bind_to_device {
        socket.bind_device(Some(device.as_bytes()))?;
    }
    socket.bind(&SockAddr::from(address))?;
    socket.listen(options.backlog)?;
    Ok(socket.into())
}

/// Binds a Unix listener. Returns it and its endpoint.
pub(crate) fn bind_ipc(
    address: &IpcAddress,
    name: &str,
    options: &SocketOptions,
) -> Result<(Listener, String), Error> {
    let io = |error: io::Error| Error::io(name, &error);
    let (path, owns_dir) = match address {
        IpcAddress::Abstract(text) => {
            let listener = listen_unix(format!("\0{text}"), options).map_err(io)?;
            let file = None;
            return Ok((Listener::Unix { listener, file }, name.to_owned()));
        }
        IpcAddress::Path(path) => {
            remove_stale(path, name)?;
            (path.clone(), false)
        }
        IpcAddress::Unique => {
            let dir = std::env::temp_dir().join(format!("zmq-{:016x}", rand::random::<u64>()));
            DirBuilder::new().mode(0o700).create(&dir).map_err(io)?;
            (dir.join("socket"), true)
        }
    };
    let listener = listen_unix(&path, options);
    // After a failed bind, a path that the caller chose may belong to another process.
    let file = (owns_dir || listener.is_ok()).then(|| SocketFile {
        path: path.clone(),
        owns_dir,
    });
    let listener = listener.map_err(io)?;
    std::fs::set_permissions(&path, Permissions::from_mode(options.ipc_mode)).map_err(io)?;
    let name = format!("ipc://{}", path.display());
    Ok((Listener::Unix { listener, file }, name))
}

fn listen_unix(path: impl AsRef<Path>, options: &SocketOptions) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SockAddr::unix(path)?)?;
    socket.listen(options.backlog)?;
    UnixListener::from_std(socket.into())
}

/// Removes a stale socket file. Fails with `AddrInUse` if a listener is active or the file is not a
/// socket.
fn remove_stale(path: &Path, name: &str) -> Result<(), Error> {
    let in_use = || Error::AddrInUse {
        endpoint: name.to_owned(),
    };
    match std::fs::symlink_metadata(path) {
        Err(_) => return Ok(()),
        Ok(found) if !found.file_type().is_socket() => return Err(in_use()),
        Ok(_) => {}
    }
    let io = |error: io::Error| Error::io(name, &error);
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None).map_err(io)?;
    probe.set_nonblocking(true).map_err(io)?;
    let address = SockAddr::unix(path).map_err(io)?;
    match probe.connect(&address) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(io)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        // The connection succeeded or the backlog is full, so a listener is active.
        _ => Err(in_use()),
    }
}

impl Listener {
    async fn accept(&self, gate: &OnceLock<Arc<dyn Gate>>) -> io::Result<Stream> {
        Ok(match self {
            Self::Tcp(listener) => {
                let (socket, _) = listener.accept().await?;
                let buffers = gate
                    .get()
                    .map(|gate| gate.limit_buffers(listener.as_fd(), socket.as_fd()));
                Stream::new(Transport::Tcp(socket), buffers)
            }
            Self::Unix { listener, .. } => Transport::Unix(listener.accept().await?.0).into(),
        })
    }
}

/// Burst size of the accept rate limit, as a duration at the configured rate.
const ACCEPT_BURST: Duration = Duration::from_secs(2);

/// Accepts until the endpoint is unbound or closed.
pub(crate) async fn run(
    shared: Arc<SharedSocket>,
    listener: Listener,
    name: String,
    phase: watch::Receiver<EndpointPhase>,
) {
    if let (Listener::Tcp(listener), Some(gate)) = (&listener, shared.gate.get()) {
        gate.limit_backlog(listener.as_fd());
    }
    let limiter = Arc::new(HandshakeLimiter::default());
    let mut backoff = ACCEPT_BACKOFF.0;
    let mut closing = phase.clone();
    let accept_interval = Duration::from_secs(1).checked_div(shared.options.max_accepts_per_second);
    // The theoretical arrival time of the next connection (generic cell rate algorithm).
    let mut next_accept_at = Instant::now();
    loop {
        let delay = match shared.gate.get() {
            Some(gate) => gate.accept_delay(),
            None => next_accept_at.checked_duration_since(Instant::now() + ACCEPT_BURST),
        };
        if let Some(rate_limit_delay) = delay {
            tokio::select! {
                () = wait_until_not_open(&mut closing) => break,
                () = sleep(rate_limit_delay) => {}
            }
        }
        let accepted = tokio::select! {
            biased;
            () = wait_until_not_open(&mut closing) => break,
            accepted = listener.accept(&shared.gate) => accepted,
        };
        let stream = match accepted {
            Ok(stream) => {
                backoff = ACCEPT_BACKOFF.0;
                stream
            }
            Err(error) => {
                shared.emit_io_error(EventKind::ACCEPT_FAILED, &name, &error);
                tokio::select! {
                    () = wait_until_not_open(&mut closing) => break,
                    () = sleep(backoff) => {}
                }
                backoff = (backoff * 2).min(ACCEPT_BACKOFF.1);
                continue;
            }
        };
        let remote = stream.remote_address();
        // A gate can make room for the peer once it knows who the peer is.
        let (gated, permit) = match shared.gate.get() {
            Some(gate) => (Arc::clone(gate).admit(remote), None),
            None if !shared.core.lock().can_accept_peer() => {
                shared.emit(EventKind::ACCEPT_FAILED, &name, 0, "too many peers");
                continue;
            }
            None => {
                let address = remote.map(|remote| remote.ip().to_canonical());
                (None, limiter.try_acquire(address, &shared.options))
            }
        };
        if gated.is_none() && permit.is_none() {
            shared.emit(EventKind::ACCEPT_FAILED, &name, 0, "too many handshakes");
            continue;
        }
        if let Transport::Tcp(tcp) = &stream.transport
            && let Err(error) = apply_tcp_options(tcp, &shared.options)
        {
            shared.emit_io_error(EventKind::ACCEPT_FAILED, &name, &error);
            continue;
        }
        shared.emit(EventKind::ACCEPTED, &name, 0, "");
        next_accept_at = next_accept_at.max(Instant::now()) + accept_interval.unwrap_or_default();
        let connection = Connection {
            shared: Arc::clone(&shared),
            stream: Arc::new(stream),
            endpoint: name.clone(),
            pipe: None,
            phase: phase.clone(),
            gated,
        };
        let task = async move {
            Box::pin(connection.run(move || drop(permit))).await;
        };
        if shared.spawn_connection(task).is_err() {
            break;
        }
    }
    drop(listener);
    shared.emit(EventKind::CLOSED, &name, 0, "");
}

/// Limits the concurrent handshakes of one listener, in total and per IP address.
#[derive(Debug, Default)]
struct HandshakeLimiter {
    in_use: Mutex<(usize, HashMap<IpAddr, usize>)>,
}

impl HandshakeLimiter {
    fn try_acquire(
        self: &Arc<Self>,
        address: Option<IpAddr>,
        options: &SocketOptions,
    ) -> Option<HandshakePermit> {
        let mut in_use = self.in_use.lock();
        let from_address = address
            .and_then(|address| in_use.1.get(&address).copied())
            .unwrap_or(0);
        if in_use.0 >= options.max_handshakes || from_address >= options.max_handshakes_per_address
        {
            return None;
        }
        in_use.0 += 1;
        if let Some(address) = address {
            *in_use.1.entry(address).or_insert(0) += 1;
        }
        Some(HandshakePermit {
            limiter: Arc::clone(self),
            address,
        })
    }
}

/// A permit for one handshake, released on drop.
#[derive(Debug)]
struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    address: Option<IpAddr>,
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut in_use = self.limiter.in_use.lock();
        in_use.0 -= 1;
        if let Some(address) = self.address
            && let Some(count) = in_use.1.get_mut(&address)
        {
            *count -= 1;
            if *count == 0 {
                in_use.1.remove(&address);
            }
        }
    }
}
