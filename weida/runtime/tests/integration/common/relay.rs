//! A UDP relay for one client that can simulate a network partition.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::net::UdpSocket;
use tokio::task::JoinSet;

pub(crate) struct Relay {
    addr: SocketAddr,
    to_server: Arc<AtomicBool>,
    to_client: Arc<AtomicBool>,
    _task: JoinSet<()>,
}

impl Relay {
    pub(crate) async fn start(server: SocketAddr) -> Self {
        let front = UdpSocket::bind(super::loopback()).await.unwrap();
        let back = UdpSocket::bind(super::loopback()).await.unwrap();
        back.connect(server).await.unwrap();
        let addr = front.local_addr().unwrap();
        let to_server = Arc::new(AtomicBool::new(true));
        let to_client = Arc::new(AtomicBool::new(true));
        let mut task = JoinSet::new();
        let forwarding = (Arc::clone(&to_server), Arc::clone(&to_client));
        task.spawn(async move {
            let mut client = None;
            let mut client_buf = vec![0; 65_536];
            let mut server_buf = vec![0; 65_536];
            loop {
                tokio::select! {
                    result = front.recv_from(&mut client_buf) => {
                        let Ok((len, from)) = result else { continue };
                        client = Some(from);
                        if forwarding.0.load(Ordering::SeqCst) {
                            drop(back.send(&client_buf[..len]).await);
                        }
                    }
                    result = back.recv(&mut server_buf) => {
                        let (Ok(len), Some(to)) = (result, client) else { continue };
                        if forwarding.1.load(Ordering::SeqCst) {
                            drop(front.send_to(&server_buf[..len], to).await);
                        }
                    }
                }
            }
        });
        Self {
            addr,
            to_server,
            to_client,
            _task: task,
        }
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Drops all packets in both directions.
    pub(crate) fn partition(&self) {
        self.to_server.store(false, Ordering::SeqCst);
        self.to_client.store(false, Ordering::SeqCst);
    }

    /// Drops all packets from the server.
    pub(crate) fn drop_server_packets(&self) {
        self.to_client.store(false, Ordering::SeqCst);
    }

    pub(crate) fn heal(&self) {
        self.to_server.store(true, Ordering::SeqCst);
        self.to_client.store(true, Ordering::SeqCst);
    }
}
