//! A TCP relay between a client and a broker that can stall traffic and corrupt bytes.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A marker that the relay replaces with bytes that are not UTF-8.
pub(crate) const CORRUPT_MARKER: &str = "~odd~";

pub(crate) struct Relay {
    pub(crate) port: u16,
    /// Whether traffic is stalled without closing the sockets, as if packets were dropped.
    stalled: watch::Sender<bool>,
    _tasks: JoinSet<()>,
}

impl Relay {
    /// Starts a relay to a local port.
    pub(crate) async fn start(target_port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (stalled, stalled_rx) = watch::channel(false);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay_connection(client, target_port, stalled_rx.clone()));
            }
        });
        Self {
            port,
            stalled,
            _tasks: tasks,
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("amqp://127.0.0.1:{}", self.port)
    }

    pub(crate) fn set_stalled(&self, stalled: bool) {
        self.stalled.send_replace(stalled);
    }
}

async fn relay_connection(client: TcpStream, target_port: u16, stalled: watch::Receiver<bool>) {
    let Ok(broker) = TcpStream::connect(("127.0.0.1", target_port)).await else {
        return;
    };
    let (from_client, to_client) = client.into_split();
    let (from_broker, to_broker) = broker.into_split();
    let up = pump(from_client, to_broker, stalled.clone());
    let down = pump(from_broker, to_client, stalled.clone());
    tokio::select! {
        () = up => {}
        () = down => {}
    }
}

async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut stalled: watch::Receiver<bool>) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        let bytes = &mut buffer[..count];
        if let Some(index) = bytes
            .windows(CORRUPT_MARKER.len())
            .position(|window| window == CORRUPT_MARKER.as_bytes())
        {
            bytes[index..index + CORRUPT_MARKER.len()].fill(0xFF);
        }
        let open = stalled.wait_for(|stalled| !stalled).await.is_ok();
        if !open || to.write_all(bytes).await.is_err() {
            return;
        }
    }
}
