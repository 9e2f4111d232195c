//! A UDP relay that can drop a server's packets.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use weida_testkit::wait_until;

use crate::common::hostile::raw::{DialOptions, loopback};

/// A relay that forwards all client packets, and server packets only after `set_open(true)`.
pub(crate) struct Relay {
    pub(crate) addr: SocketAddr,
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    open: AtomicBool,
    /// Address of the most recent client.
    client: Mutex<Option<SocketAddr>>,
    /// First byte of each server packet, whether forwarded or not.
    server_packets: Mutex<Vec<u8>>,
}

impl Relay {
    /// Starts a relay that drops server packets until it is opened.
    pub(crate) async fn start(server: SocketAddr) -> Self {
        let client_side = Arc::new(UdpSocket::bind(loopback()).await.unwrap());
        let server_side = Arc::new(UdpSocket::bind(loopback()).await.unwrap());
        server_side.connect(server).await.unwrap();
        let addr = client_side.local_addr().unwrap();
        let shared = Arc::<Shared>::default();
        let mut tasks = JoinSet::new();
        let from = Arc::clone(&client_side);
        let to = Arc::clone(&server_side);
        let state = Arc::clone(&shared);
        tasks.spawn(async move {
            let mut packet = [0; 10_000];
            while let Ok((len, client)) = from.recv_from(&mut packet).await {
                *state.client.lock().unwrap_or_else(PoisonError::into_inner) = Some(client);
                drop(to.send(&packet[..len]).await);
            }
        });
        let state = Arc::clone(&shared);
        tasks.spawn(async move {
            let mut packet = [0; 10_000];
            while let Ok(len) = server_side.recv(&mut packet).await {
                state
                    .server_packets
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push(packet[0]);
                let client = *state.client.lock().unwrap_or_else(PoisonError::into_inner);
                if let (true, Some(client)) = (state.open.load(Ordering::Relaxed), client) {
                    drop(client_side.send_to(&packet[..len], client).await);
                }
            }
        });
        Self {
            addr,
            shared,
            _tasks: tasks,
        }
    }

    /// Sets whether server packets are forwarded.
    pub(crate) fn set_open(&self, open: bool) {
        self.shared.open.store(open, Ordering::Relaxed);
    }

    fn server_packets(&self) -> Vec<u8> {
        let server_packets = self.shared.server_packets.lock();
        server_packets
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Waits for `count` more server packets.
    pub(crate) async fn wait_for_packets(&self, count: usize) {
        let before = self.server_packets().len();
        wait_until(|| self.server_packets().len() >= before + count).await;
    }

    /// Returns the number of Retry packets that the server has sent.
    pub(crate) fn retries(&self) -> usize {
        // Long header with packet type 3 (RFC 9000 §17.2.5).
        let server_packets = self.server_packets();
        server_packets
            .iter()
            .filter(|first| **first & 0xF0 == 0xF0)
            .count()
    }

    /// Starts `count` handshakes that stall because the server's packets are dropped. Returns once
    /// the server has responded to each.
    pub(crate) async fn stall_handshakes(&self, count: usize) -> JoinSet<()> {
        let mut dials = JoinSet::new();
        for _ in 0..count {
            let before = self.server_packets().len();
            let addr = self.addr;
            dials.spawn(async move {
                let mut dial = DialOptions::default();
                let idle = Duration::from_secs(20).try_into().unwrap();
                dial.transport.max_idle_timeout(Some(idle));
                // Does not complete, because no response arrives.
                drop(dial.dial(addr).await);
            });
            wait_until(|| self.server_packets().len() > before).await;
        }
        dials
    }
}
