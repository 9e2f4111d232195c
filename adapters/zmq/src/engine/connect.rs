//! The task of a connect endpoint: connects, and reconnects with backoff.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use tokio::net::{TcpSocket, TcpStream, UnixStream, lookup_host};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::driver::{Connection, ConnectionOutcome};
use super::stream::{Stream, Transport, apply_tcp_options};
use super::{
    EndpointPhase, EndpointState, SharedSocket, exit, is_lingering, linger_started, wait_for_stop,
};
use crate::endpoint::{Endpoint, IpcAddress, TcpEndpoint};
use crate::monitor::EventKind;
use crate::options::SocketOptions;

/// Maximum number of resolved addresses to try per attempt.
const MAX_ADDRESSES: usize = 8;
/// The delay before the next address of a host is tried as well (RFC 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// A connection that lasts this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// A running DNS lookup. It blocks a thread and cannot be cancelled, so after a timeout the next
/// attempt continues to wait for it.
type Lookup = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// Connects and reconnects until the endpoint is closed or fails permanently.
pub(crate) async fn run(
    shared: Arc<SharedSocket>,
    pipe: u64,
    endpoint: Endpoint,
    mut phase: watch::Receiver<EndpointPhase>,
) {
    let name = endpoint.to_string();
    let mut backoff = Backoff::new(&shared.options);
    let mut lookup = None;
    loop {
        if is_lingering(&phase) && !shared.core.lock().has_pending(pipe) {
            break;
        }
        shared.set_state(pipe, EndpointState::Connecting);
        shared.emit(EventKind::CONNECT_DELAYED, &name, 0, "");
        let attempt = timeout(
            shared.options.connect_timeout,
            open(&endpoint, &shared.options, &mut lookup),
        );
        let attempt = tokio::select! {
            biased;
            () = wait_for_stop(&shared, Some(pipe), phase.clone()) => break,
            () = exit::moved() => continue,
            attempt = attempt => attempt.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())),
        };
        match attempt {
            Ok(stream) => {
                shared.set_state(pipe, EndpointState::Active);
                shared.emit(EventKind::CONNECTED, &name, 0, "");
                // The limits and bans of an address apply only to accepted connections.
                let gated = shared
                    .gate
                    .get()
                    .and_then(|gate| Arc::clone(gate).admit(None));
                let connection = Connection {
                    shared: Arc::clone(&shared),
                    stream: Arc::new(stream),
                    endpoint: name.clone(),
                    pipe: Some(pipe),
                    phase: phase.clone(),
                    gated,
                };
                let (fatal, stop) = match Box::pin(connection.run(|| {})).await {
                    ConnectionOutcome::Stopped => break,
                    ConnectionOutcome::HandshakeFailed { fatal } => {
                        (fatal, shared.options.reconnect_stop_handshake_failed)
                    }
                    ConnectionOutcome::Disconnected {
                        duration,
                        received_any,
                        fatal,
                    } => {
                        if received_any || duration >= STABLE_AFTER {
                            backoff.reset();
                        }
                        (fatal, shared.options.reconnect_stop_after_disconnect)
                    }
                };
                if let Some(reason) = fatal {
                    shared.set_refused(pipe, reason);
                    break;
                }
                if stop {
                    shared.set_failed(pipe, "reconnect_stop");
                    break;
                }
            }
            Err(error) => {
                shared.emit_io_error(EventKind::CLOSED, &name, &error);
                let refused = error.kind() == io::ErrorKind::ConnectionRefused;
                if refused && shared.options.reconnect_stop_conn_refused {
                    shared.set_failed(pipe, "connection refused");
                    break;
                }
            }
        }
        let Some(delay) = backoff.next_delay() else {
            shared.set_failed(pipe, "reconnection is disabled");
            break;
        };
        let millis = u32::try_from(delay.as_millis()).unwrap_or(u32::MAX);
        shared.set_state(pipe, EndpointState::Connecting);
        shared.emit(EventKind::CONNECT_RETRIED, &name, millis, "");
        tokio::select! {
            () = wait_for_stop(&shared, Some(pipe), phase.clone()) => break,
            () = exit::moved() => {}
            () = sleep(delay) => {}
        }
    }
    let failed = shared.endpoints.lock().iter().any(|entry| {
        entry.pipe == Some(pipe) && matches!(entry.state, EndpointState::Failed { .. })
    });
    if failed && !is_lingering(&phase) {
        // The endpoint stays listed with its reason until it is disconnected or the socket closes.
        shared.core.lock().drop_pipe(pipe);
        linger_started(&mut phase).await;
    }
    shared.core.lock().drop_pipe(pipe);
}

async fn open(
    endpoint: &Endpoint,
    options: &SocketOptions,
    lookup: &mut Option<Lookup>,
) -> io::Result<Stream> {
    match endpoint {
        Endpoint::Tcp(tcp) => {
            // Resolve before every attempt, because DNS records can change.
            let found = lookup.get_or_insert_with(|| start_lookup(tcp)).await;
            *lookup = None;
            let stream = connect_first(found?, tcp.source, options).await?;
            apply_tcp_options(&stream, options)?;
            Ok(Transport::Tcp(stream).into())
        }
        Endpoint::Ipc(address) => open_ipc(address).await,
        Endpoint::Inproc(_) => Err(io::ErrorKind::Unsupported.into()),
    }
}

fn start_lookup(tcp: &TcpEndpoint) -> Lookup {
    let host = tcp.host.as_deref().unwrap_or("localhost");
    let found = lookup_host((host.to_owned(), tcp.port));
    Box::pin(async { Ok(found.await?.take(MAX_ADDRESSES).collect()) })
}

/// Connects to the first of `addresses` that accepts. Attempts overlap, so an address that does not
/// respond does not block the others.
async fn connect_first(
    mut addresses: Vec<SocketAddr>,
    source: Option<SocketAddr>,
    options: &SocketOptions,
) -> io::Result<TcpStream> {
    addresses.retain(|address| source.is_none_or(|source| source.is_ipv4() == address.is_ipv4()));
    let mut addresses = addresses.into_iter();
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    loop {
        if let Some(address) = addresses.next() {
            let socket = new_socket(address, source, options);
            attempts.spawn(async move { socket?.connect(address).await });
        }
        let ended = tokio::select! {
            ended = attempts.join_next() => ended,
            () = sleep(ATTEMPT_DELAY), if addresses.len() > 0 => continue,
        };
        last_error = match ended.transpose()? {
            // TCP self-connect: the kernel chose the target port as the source port.
            Some(Ok(stream)) if stream.local_addr().ok() == stream.peer_addr().ok() => {
                io::ErrorKind::ConnectionRefused.into()
            }
            Some(Ok(stream)) => return Ok(stream),
            Some(Err(error)) => error,
            None => return Err(last_error),
        };
    }
}

#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
fn new_socket(
    address: SocketAddr,
    source: Option<SocketAddr>,
    options: &SocketOptions,
) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    #[cfg(target_os = "linux")]
    if let Some(device) = &options.bind_to_device {
        socket.bind_device(Some(device.as_bytes()))?;
    }
    if let Some(source) = source {
        socket.set_reuseaddr(true)?;
        socket.bind(source)?;
    }
    Ok(socket)
}

async fn open_ipc(address: &IpcAddress) -> io::Result<Stream> {
    let stream = match address {
        IpcAddress::Path(path) => UnixStream::connect(path).await?,
        IpcAddress::Abstract(name) => UnixStream::connect(format!("\0{name}")).await?,
        IpcAddress::Unique => return Err(io::ErrorKind::InvalidInput.into()),
    };
    Ok(Transport::Unix(stream).into())
}

/// Exponential backoff between connection attempts.
#[derive(Debug)]
struct Backoff {
    initial: Option<Duration>,
    max: Duration,
    next: Duration,
}

impl Backoff {
    fn new(options: &SocketOptions) -> Self {
        let initial = options.reconnect_ivl;
        let max = options.reconnect_ivl_max;
        let next = initial.unwrap_or_default();
        Self {
            initial,
            max: if max.is_zero() { next } else { max },
            next,
        }
    }

    fn reset(&mut self) {
        self.next = self.initial.unwrap_or_default();
    }

    /// Returns the next delay, multiplied by a random factor of 0.5 to 1.5, or `None` if
    /// reconnecting is disabled.
    fn next_delay(&mut self) -> Option<Duration> {
        self.initial?;
        let delay = self.next;
        self.next = (delay * 2).min(self.max);
        let jittered = delay.mul_f64(rand::rng().random_range(0.5..1.5));
        let ceiling = if self.max > delay {
            self.max
        } else {
            delay.mul_f64(1.5)
        };
        Some(jittered.min(ceiling))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn silent_address_does_not_block_the_next() {
        let silent = weida_testkit::SilentPort::open().await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        let options = SocketOptions::default();
        let connecting = connect_first(vec![silent.address, open], None, &options);
        let stream = timeout(weida_testkit::TIMEOUT, connecting).await.unwrap();
        assert_eq!(stream.unwrap().peer_addr().unwrap(), open);
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let options = SocketOptions {
            reconnect_ivl: Some(Duration::from_millis(100)),
            reconnect_ivl_max: Duration::from_millis(800),
            ..SocketOptions::default()
        };
        let mut backoff = Backoff::new(&options);
        for base in [100, 200, 400, 800, 800] {
            let delay = backoff.next_delay().unwrap().as_millis();
            assert!(
                (base / 2..=base * 3 / 2).contains(&delay),
                "{base}: {delay}"
            );
        }
        backoff.reset();
        assert!(backoff.next_delay().unwrap() <= Duration::from_millis(150));
        let no_reconnect = SocketOptions {
            reconnect_ivl: None,
            ..SocketOptions::default()
        };
        assert_eq!(Backoff::new(&no_reconnect).next_delay(), None);
    }
}
