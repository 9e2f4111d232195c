//! A TCP relay that injects delay, jitter, rate limits, stalls, half-open connections and resets.

use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{Direction, FaultRng};

/// A relay in front of one TCP server. Dropping it resets every connection through it.
#[derive(Debug)]
pub struct TcpRelay {
    addr: SocketAddr,
    shared: Arc<RelayState>,
    _tasks: JoinSet<()>,
}

/// The faults that a [`TcpRelay`] injects.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct TcpFaults {
    /// The delay of every chunk.
    pub delay: Duration,
    /// Maximum additional random delay. Order is preserved.
    pub jitter: Duration,
    /// Rate limit per connection and direction. `None` is unlimited.
    pub bytes_per_second: Option<u64>,
    /// The bytes per second and direction of a line that all connections share. Unlike with
    /// `bytes_per_second`, the senders of new connections see their bytes leave at this rate.
    pub line_rate: Option<u64>,
    /// Directions that the relay does not read, so that the sender's window fills.
    pub frozen: [bool; 2],
    /// Directions in which data and FIN are discarded, like a firewall that lost the connection's
    /// state.
    pub blackholed: [bool; 2],
    /// Whether new connections are reset immediately.
    pub refusing: bool,
}

#[derive(Debug)]
struct RelayState {
    upstream: Mutex<SocketAddr>,
    faults: watch::Sender<TcpFaults>,
    /// Cancelled and replaced to reset all current connections.
    cut: Mutex<CancellationToken>,
    /// Cancelled and replaced to reset only the server side of all current connections.
    half_open: Mutex<CancellationToken>,
    accepted: AtomicU64,
    bytes: [AtomicU64; 2],
    /// The time until which each direction of the line is busy.
    line_busy_until: Mutex<[Instant; 2]>,
    seed: u64,
}

impl TcpRelay {
    /// Listens on a loopback port and relays to `upstream`. `seed` determines the jitter.
    ///
    /// # Errors
    ///
    /// Fails if the port cannot be bound.
    pub async fn start(upstream: SocketAddr, seed: u64) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let addr = listener.local_addr()?;
        let shared = Arc::new(RelayState {
            upstream: Mutex::new(upstream),
            faults: watch::Sender::new(TcpFaults::default()),
            cut: Mutex::default(),
            half_open: Mutex::default(),
            accepted: AtomicU64::new(0),
            bytes: [const { AtomicU64::new(0) }; 2],
            line_busy_until: Mutex::new([Instant::now(); 2]),
            seed,
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(accept_loop(listener, Arc::clone(&shared)));
        Ok(Self {
            addr,
            shared,
            _tasks: tasks,
        })
    }

    /// Returns the address that clients connect to.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Changes the faults. The change applies immediately, also to existing connections.
    pub fn faults(&self, change: impl FnOnce(&mut TcpFaults)) {
        self.shared.faults.send_modify(change);
    }

    /// Stops reading both directions.
    pub fn freeze(&self) {
        self.faults(|faults| faults.frozen = [true; 2]);
    }

    /// Resumes reading both directions.
    pub fn thaw(&self) {
        self.faults(|faults| faults.frozen = [false; 2]);
    }

    /// Stops reading one direction.
    pub fn freeze_only(&self, direction: Direction) {
        self.faults(|faults| faults.frozen[direction.index()] = true);
    }

    /// Silently discards traffic in both directions until [`restore`](Self::restore) is called.
    pub fn blackhole(&self) {
        self.faults(|faults| faults.blackholed = [true; 2]);
    }

    /// Clears all faults.
    pub fn restore(&self) {
        self.faults(|faults| *faults = TcpFaults::default());
    }

    /// Resets all current connections on both sides (RST).
    pub fn cut(&self) {
        cancel_and_replace(&self.shared.cut);
    }

    /// Resets the server side of all current connections. The client side stays open and receives
    /// nothing.
    pub fn half_open(&self) {
        cancel_and_replace(&self.shared.half_open);
    }

    /// Sends new connections to another server, as after a restart on another port.
    pub fn redirect(&self, upstream: SocketAddr) {
        *self
            .shared
            .upstream
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = upstream;
    }

    /// Returns the number of accepted connections.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.shared.accepted.load(Relaxed)
    }

    /// Returns the number of bytes forwarded in one direction.
    #[must_use]
    pub fn forwarded(&self, direction: Direction) -> u64 {
        self.shared.bytes[direction.index()].load(Relaxed)
    }
}

impl RelayState {
    /// Reserves the line for `bytes`, and returns when they have passed.
    fn occupy_line(&self, direction: Direction, bytes: usize, rate: u64) -> Instant {
        let mut busy_until = self
            .line_busy_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let until = &mut busy_until[direction.index()];
        *until = (*until).max(Instant::now() - TIMER_SLACK)
            + Duration::from_secs_f64(bytes as f64 / rate as f64);
        *until
    }
}

fn cancel_and_replace(token: &Mutex<CancellationToken>) {
    std::mem::take(&mut *token.lock().unwrap_or_else(PoisonError::into_inner)).cancel();
}

fn current(token: &Mutex<CancellationToken>) -> CancellationToken {
    token.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

async fn accept_loop(listener: TcpListener, shared: Arc<RelayState>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                let Ok((client, _)) = accepted else { continue };
                let number = shared.accepted.fetch_add(1, Relaxed);
                if shared.faults.borrow().refusing {
                    drop(ResetOnDrop::new(client));
                    continue;
                }
                // Clone the tokens before spawning, so that a `cut` right after the connect affects
                // this connection.
                let cut = current(&shared.cut);
                let half_open = current(&shared.half_open);
                connections.spawn(relay_connection(client, Arc::clone(&shared), number, cut, half_open));
            }
        }
    }
}

async fn relay_connection(
    client: TcpStream,
    shared: Arc<RelayState>,
    number: u64,
    cut: CancellationToken,
    half_open: CancellationToken,
) {
    let mut client = ResetOnDrop::new(client);
    let upstream = *shared
        .upstream
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let Ok(server) = TcpStream::connect(upstream).await else {
        return;
    };
    let mut server = ResetOnDrop::new(server);
    if shared.faults.borrow().line_rate.is_some() {
        for socket in [&client.stream, &server.stream] {
            // The kernel would otherwise acknowledge megabytes that the line has not carried.
            let _: io::Result<()> = SockRef::from(socket).set_recv_buffer_size(LINE_BUFFER_BYTES);
        }
    }
    let exit = {
        let (from_client, to_client) = client.stream.split();
        let (from_server, to_server) = server.stream.split();
        let both = async {
            tokio::join!(
                forward(from_client, to_server, &shared, number, Direction::Up),
                forward(from_server, to_client, &shared, number, Direction::Down),
            )
        };
        tokio::select! {
            biased;
            () = cut.cancelled() => RelayExit::Cut,
            () = half_open.cancelled() => RelayExit::HalfOpen,
            (up, down) = both => match up.and(down) {
                Ok(()) => RelayExit::Done,
                Err(_) => RelayExit::Cut,
            },
        }
    };
    match exit {
        RelayExit::Done => {
            client.graceful = true;
            server.graceful = true;
        }
        RelayExit::Cut => {}
        RelayExit::HalfOpen => {
            drop(server);
            cut.cancelled().await;
        }
    }
}

/// A socket that sends RST when dropped, unless `graceful` is set.
struct ResetOnDrop {
    stream: TcpStream,
    graceful: bool,
}

impl ResetOnDrop {
    fn new(stream: TcpStream) -> Self {
        let _: io::Result<()> = stream.set_nodelay(true); // only affects latency
        Self {
            stream,
            graceful: false,
        }
    }
}

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        if !self.graceful {
            // zero linger sends RST instead of FIN
            let _: io::Result<()> = self.stream.set_zero_linger();
        }
    }
}

enum RelayExit {
    Done,
    Cut,
    HalfOpen,
}

/// Forwards one direction. A reader assigns each chunk a due time, and a writer sends it at that
/// time.
async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    shared: &RelayState,
    number: u64,
    direction: Direction,
) -> io::Result<()> {
    let (queue, mut chunks) = mpsc::channel::<(Instant, Bytes)>(MAX_QUEUED_CHUNKS);
    let reader = async {
        let queue = queue;
        let mut rng = FaultRng::new(shared.seed, number, direction);
        let mut faults = shared.faults.subscribe();
        let mut last_due = Instant::now();
        let mut buffer = BytesMut::new();
        loop {
            wait_unfrozen(&mut faults, direction).await;
            buffer.reserve(CHUNK_BYTES);
            let line_rate = faults.borrow().line_rate;
            let mut from = (&mut from).take(line_rate.map_or(u64::MAX, |rate| rate.div_ceil(20)));
            let read = tokio::select! {
                biased;
                _ = faults.changed() => continue,
                read = from.read_buf(&mut buffer) => read?,
            };
            let (delay, blackholed) = {
                let current = faults.borrow();
                (
                    rng.delay(current.delay, current.jitter),
                    current.blackholed[direction.index()],
                )
            };
            if read == 0 {
                if blackholed {
                    pending::<()>().await;
                }
                return Ok::<(), io::Error>(());
            }
            let chunk = buffer.split().freeze();
            if blackholed {
                continue;
            }
            if let Some(rate) = line_rate {
                sleep_until(shared.occupy_line(direction, read, rate)).await;
            }
            // Jitter must not reorder chunks.
            last_due = last_due.max(Instant::now() + delay);
            if queue.send((last_due, chunk)).await.is_err() {
                return Ok(());
            }
        }
    };
    let writer = async {
        let mut faults = shared.faults.subscribe();
        let mut next_write = Instant::now();
        while let Some((due, mut chunk)) = chunks.recv().await {
            sleep_until(due).await;
            while !chunk.is_empty() {
                wait_unfrozen(&mut faults, direction).await;
                let rate = faults.borrow().bytes_per_second;
                // Write 20 ms worth of data at a time, so that a rate change takes effect quickly.
                let max_bytes = rate.map_or(CHUNK_BYTES as u64, |rate| (rate / 50).max(1));
                let part = chunk.split_to(
                    chunk
                        .len()
                        .min(usize::try_from(max_bytes).unwrap_or(usize::MAX)),
                );
                if let Some(rate) = rate {
                    next_write = next_write.max(Instant::now())
                        + Duration::from_secs_f64(part.len() as f64 / rate.max(1) as f64);
                    sleep_until(next_write).await;
                }
                to.write_all(&part).await?;
                shared.bytes[direction.index()].fetch_add(part.len() as u64, Relaxed);
            }
        }
        to.shutdown().await
    };
    let (read, written) = tokio::join!(reader, writer);
    read.and(written)
}

async fn wait_unfrozen(faults: &mut watch::Receiver<TcpFaults>, direction: Direction) {
    // Fails only if the relay was dropped, which also aborts this task.
    let _: Result<_, _> = faults
        .wait_for(|faults| !faults.frozen[direction.index()])
        .await;
}

const MAX_CONNECTIONS: usize = 4096;
/// Maximum number of delayed chunks per direction, or 4 MiB in total.
const MAX_QUEUED_CHUNKS: usize = 256;
const LINE_BUFFER_BYTES: usize = 32 * 1024;
/// A line makes up for a timer that is this late.
const TIMER_SLACK: Duration = Duration::from_millis(20);
const CHUNK_BYTES: usize = 16 * 1024;

#[cfg(test)]
mod tests;
