//! A UDP relay that injects loss, duplication, reordering, delay, rate limits, stalls and NAT
//! rebinding.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::rng::UdpFaults;
use super::{Direction, FaultRng};

/// A relay in front of one UDP server. Each client address gets an outgoing socket of its own, as
/// behind a NAT.
#[derive(Debug)]
pub struct UdpRelay {
    addr: SocketAddr,
    shared: Arc<RelayState>,
    _tasks: JoinSet<()>,
}

/// Datagram counters for one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UdpCounts {
    /// Datagrams received.
    pub received: u64,
    /// Datagrams sent, including duplicates.
    pub forwarded: u64,
    /// Datagrams dropped by a fault or a full queue.
    pub lost: u64,
    /// Datagrams duplicated.
    pub duplicated: u64,
    /// Datagrams delayed by `reorder_by`.
    pub reordered: u64,
}

#[derive(Debug, Default)]
struct Counters {
    received: AtomicU64,
    forwarded: AtomicU64,
    lost: AtomicU64,
    duplicated: AtomicU64,
    reordered: AtomicU64,
}

#[derive(Debug)]
struct RelayState {
    upstream: Mutex<SocketAddr>,
    faults: watch::Sender<UdpFaults>,
    /// Incremented to give every client a new outgoing port.
    generation: watch::Sender<u64>,
    counters: [Counters; 2],
    seed: u64,
}

impl UdpRelay {
    /// Maximum number of clients. Datagrams from further clients are counted as lost.
    pub const MAX_CLIENTS: usize = 256;

    /// Listens on a loopback port and relays to `upstream`. `seed` determines all random faults.
    ///
    /// # Errors
    ///
    /// Fails if the port cannot be bound.
    pub async fn start(upstream: SocketAddr, seed: u64) -> io::Result<Self> {
        let socket = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?);
        let addr = socket.local_addr()?;
        let shared = Arc::new(RelayState {
            upstream: Mutex::new(upstream),
            faults: watch::Sender::new(UdpFaults::default()),
            generation: watch::Sender::new(0),
            counters: Default::default(),
            seed,
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(socket, Arc::clone(&shared)));
        Ok(Self {
            addr,
            shared,
            _tasks: tasks,
        })
    }

    /// Returns the address that clients send to.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Changes the faults, starting with the next datagram.
    pub fn faults(&self, change: impl FnOnce(&mut UdpFaults)) {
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

    /// Drops all datagrams in both directions until [`restore`](Self::restore) is called.
    pub fn cut(&self) {
        self.faults(|faults| faults.blackholed = [true; 2]);
    }

    /// Drops all datagrams in one direction.
    pub fn cut_only(&self, direction: Direction) {
        self.faults(|faults| faults.blackholed[direction.index()] = true);
    }

    /// Clears all faults.
    pub fn restore(&self) {
        self.faults(|faults| *faults = UdpFaults::default());
    }

    /// Gives every client a new outgoing port, like a NAT that lost its mappings.
    pub fn rebind(&self) {
        self.shared
            .generation
            .send_modify(|generation| *generation += 1);
    }

    /// Sends to another server from the next datagram on.
    pub fn redirect(&self, upstream: SocketAddr) {
        *self
            .shared
            .upstream
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = upstream;
    }

    /// Returns the counters of one direction.
    #[must_use]
    pub fn counts(&self, direction: Direction) -> UdpCounts {
        let counters = &self.shared.counters[direction.index()];
        UdpCounts {
            received: counters.received.load(Relaxed),
            forwarded: counters.forwarded.load(Relaxed),
            lost: counters.lost.load(Relaxed),
            duplicated: counters.duplicated.load(Relaxed),
            reordered: counters.reordered.load(Relaxed),
        }
    }
}

impl RelayState {
    fn upstream(&self) -> SocketAddr {
        *self.upstream.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn wait_unfrozen(&self, faults: &mut watch::Receiver<UdpFaults>, direction: Direction) {
        let _: Result<_, _> = faults
            .wait_for(|faults| !faults.frozen[direction.index()])
            .await; // fails only if the relay was dropped
    }
}

/// Receives datagrams from clients and passes each to its client's task.
async fn serve(socket: Arc<UdpSocket>, shared: Arc<RelayState>) {
    let mut clients: HashMap<SocketAddr, mpsc::Sender<Bytes>> = HashMap::new();
    let mut tasks = JoinSet::new();
    let mut faults = shared.faults.subscribe();
    let mut buffer = vec![0; MAX_DATAGRAM];
    let lost = |counters: &Counters| counters.lost.fetch_add(1, Relaxed);
    loop {
        shared.wait_unfrozen(&mut faults, Direction::Up).await;
        let received = tokio::select! {
            biased;
            _ = faults.changed() => continue,
            received = socket.recv_from(&mut buffer) => received,
        };
        let Ok((length, from)) = received else {
            continue;
        };
        let counters = &shared.counters[Direction::Up.index()];
        counters.received.fetch_add(1, Relaxed);
        if !clients.contains_key(&from) {
            if clients.len() >= UdpRelay::MAX_CLIENTS {
                lost(counters);
                continue;
            }
            let (sender, inbox) = mpsc::channel(MAX_QUEUED);
            let number = clients.len() as u64;
            tasks.spawn(relay_client(
                Arc::clone(&socket),
                from,
                inbox,
                Arc::clone(&shared),
                number,
            ));
            clients.insert(from, sender);
        }
        let datagram = Bytes::copy_from_slice(&buffer[..length]);
        if clients
            .get(&from)
            .is_none_or(|sender| sender.try_send(datagram).is_err())
        {
            lost(counters);
        }
    }
}

/// Relays both directions of one client.
async fn relay_client(
    client_socket: Arc<UdpSocket>,
    from: SocketAddr,
    mut inbox: mpsc::Receiver<Bytes>,
    shared: Arc<RelayState>,
    number: u64,
) {
    let Ok(mut upstream_socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await else {
        return;
    };
    let mut generation = shared.generation.subscribe();
    generation.mark_unchanged();
    let mut faults = shared.faults.subscribe();
    let mut up = DatagramQueue::new(&shared, number, Direction::Up);
    let mut down = DatagramQueue::new(&shared, number, Direction::Down);
    let mut buffer = vec![0; MAX_DATAGRAM];
    loop {
        let down_frozen = faults.borrow_and_update().frozen[Direction::Down.index()];
        let up_due = up.due();
        let down_due = down.due();
        tokio::select! {
            biased;
            Ok(()) = generation.changed() => {
                if let Ok(fresh) = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await {
                    upstream_socket = fresh;
                }
            }
            Ok(()) = faults.changed() => {}
            () = sleep_until(up_due.unwrap_or_else(Instant::now)), if up_due.is_some() => {
                up.send_due(&upstream_socket, shared.upstream()).await;
            }
            () = sleep_until(down_due.unwrap_or_else(Instant::now)), if down_due.is_some() => {
                down.send_due(&client_socket, from).await;
            }
            datagram = inbox.recv() => match datagram {
                Some(datagram) => {
                    let current = *shared.faults.borrow();
                    up.push(datagram, &current);
                    up.send_due(&upstream_socket, shared.upstream()).await;
                }
                None => return,
            },
            received = upstream_socket.recv_from(&mut buffer), if !down_frozen => {
                // An error here is an ICMP port unreachable from the server, which is ignored.
                if let Ok((length, _)) = received {
                    down.counters.received.fetch_add(1, Relaxed);
                    let current = *shared.faults.borrow();
                    down.push(Bytes::copy_from_slice(&buffer[..length]), &current);
                    down.send_due(&client_socket, from).await;
                }
            }
        }
    }
}

/// The delayed datagrams of one direction, ordered by due time.
struct DatagramQueue<'s> {
    queued: BinaryHeap<Reverse<(Instant, u64, Bytes)>>,
    rng: FaultRng,
    sequence: u64,
    next_send: Instant,
    counters: &'s Counters,
    direction: Direction,
}

impl<'s> DatagramQueue<'s> {
    fn new(shared: &'s RelayState, number: u64, direction: Direction) -> Self {
        Self {
            queued: BinaryHeap::new(),
            rng: FaultRng::new(shared.seed, number, direction),
            sequence: 0,
            next_send: Instant::now(),
            counters: &shared.counters[direction.index()],
            direction,
        }
    }

    fn push(&mut self, datagram: Bytes, faults: &UdpFaults) {
        let decision = self.rng.next_datagram(faults);
        if decision.copies == 0 || faults.blackholed[self.direction.index()] {
            self.counters.lost.fetch_add(1, Relaxed);
            return;
        }
        self.counters
            .reordered
            .fetch_add(u64::from(decision.reordered), Relaxed);
        self.counters
            .duplicated
            .fetch_add(u64::from(decision.copies > 1), Relaxed);
        for _ in 0..decision.copies {
            if self.queued.len() >= MAX_QUEUED {
                self.counters.lost.fetch_add(1, Relaxed);
                continue;
            }
            let now = Instant::now();
            let send_at = match faults.bytes_per_second {
                Some(rate) => {
                    let seconds = datagram.len() as f64 / rate.max(1) as f64;
                    self.next_send = self.next_send.max(now) + Duration::from_secs_f64(seconds);
                    self.next_send
                }
                None => now,
            };
            self.queued.push(Reverse((
                send_at + decision.delay,
                self.sequence,
                datagram.clone(),
            )));
            self.sequence += 1;
        }
    }

    fn due(&self) -> Option<Instant> {
        self.queued.peek().map(|Reverse((due, _, _))| *due)
    }

    async fn send_due(&mut self, socket: &UdpSocket, to: SocketAddr) {
        while self.due().is_some_and(|due| due <= Instant::now()) {
            let Some(Reverse((_, _, datagram))) = self.queued.pop() else {
                return;
            };
            match socket.send_to(&datagram, to).await {
                Ok(_) => self.counters.forwarded.fetch_add(1, Relaxed),
                Err(_) => self.counters.lost.fetch_add(1, Relaxed),
            };
        }
    }
}

const MAX_DATAGRAM: usize = 65_536;
/// Maximum number of queued datagrams per client and direction.
const MAX_QUEUED: usize = 16_384;

#[cfg(test)]
mod tests;
