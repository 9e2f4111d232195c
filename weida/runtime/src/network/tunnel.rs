//! Carries QUIC packets over byte streams, for networks that block UDP.
//!
//! Each packet has a 16-bit big-endian length in front. The handshake and the encryption remain
//! those of QUIC. See `docs/internals/wire-protocol.md#tunnels`.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::quic_config::MAX_DATAGRAM_BYTES;

/// Maximum number of packets that wait for one stream. Further ones are dropped, as by a router,
/// which is how QUIC's congestion control learns the speed of the stream.
const QUEUE_PACKETS: usize = 64;

type Packet = Vec<u8>;

/// A socket for quinn, with one byte stream per remote address.
#[derive(Debug)]
pub(crate) struct TunnelSocket {
    local_addr: SocketAddr,
    outgoing: Mutex<HashMap<SocketAddr, mpsc::Sender<Packet>>>,
    arrived: mpsc::Sender<(SocketAddr, Packet)>,
    incoming: Mutex<mpsc::Receiver<(SocketAddr, Packet)>>,
    closed: CancellationToken,
}

impl TunnelSocket {
    pub(crate) fn new(local_addr: SocketAddr) -> Arc<Self> {
        let (arrived, incoming) = mpsc::channel(QUEUE_PACKETS);
        Arc::new(Self {
            local_addr,
            outgoing: Mutex::default(),
            arrived,
            incoming: Mutex::new(incoming),
            closed: CancellationToken::new(),
        })
    }

    /// Starts to queue the packets for `remote`. Fails if that address already has a tunnel.
    pub(crate) fn open(self: &Arc<Self>, remote: SocketAddr) -> io::Result<Tunnel> {
        let (sender, outgoing) = mpsc::channel(QUEUE_PACKETS);
        match self.outgoing.lock().entry(remote) {
            Entry::Occupied(_) => return Err(io::ErrorKind::AddrInUse.into()),
            Entry::Vacant(entry) => entry.insert(sender),
        };
        Ok(Tunnel {
            socket: Arc::clone(self),
            remote,
            outgoing,
        })
    }

    /// Ends all tunnels.
    pub(crate) fn close(&self) {
        self.closed.cancel();
    }
}

/// The packets of one remote address.
pub(crate) struct Tunnel {
    socket: Arc<TunnelSocket>,
    remote: SocketAddr,
    outgoing: mpsc::Receiver<Packet>,
}

impl Tunnel {
    /// Copies packets in both directions, until the stream fails or the socket is closed.
    pub(crate) async fn run(mut self, stream: impl AsyncRead + AsyncWrite) -> io::Result<()> {
        let (reader, mut writer) = tokio::io::split(stream);
        let receive = async {
            let mut reader = BufReader::new(reader);
            loop {
                let length = reader.read_u16().await?;
                if !(1..=MAX_DATAGRAM_BYTES).contains(&length) {
                    let reason = "the stream does not carry QUIC packets";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
                }
                let mut packet = vec![0; length.into()];
                reader.read_exact(&mut packet).await?;
                // This cannot fail, because the socket holds the receiver.
                drop(self.socket.arrived.send((self.remote, packet)).await);
            }
        };
        let send = async {
            let mut packets = Vec::new();
            while self
                .outgoing
                .recv_many(&mut packets, QUEUE_PACKETS / 4)
                .await
                > 0
            {
                writer.write_all(&packets.concat()).await?;
                writer.flush().await?;
                packets.clear();
            }
            Ok(())
        };
        tokio::select! {
            biased;
            sent = send => sent,
            received = receive => received,
            () = self.socket.closed.cancelled() => Ok(()),
        }
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.socket.outgoing.lock().remove(&self.remote);
    }
}

impl AsyncUdpSocket for TunnelSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if let Some(queue) = self.outgoing.lock().get(&transmit.destination)
            && let Ok(length) = u16::try_from(transmit.contents.len())
        {
            drop(queue.try_send([&length.to_be_bytes()[..], transmit.contents].concat()));
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Some((addr, packet)) = ready!(self.incoming.lock().poll_recv(cx)) else {
            return Poll::Pending;
        };
        let len = packet.len().min(bufs[0].len());
        bufs[0][..len].copy_from_slice(&packet[..len]);
        meta[0] = RecvMeta {
            addr,
            len,
            stride: len,
            ..RecvMeta::default()
        };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local_addr)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
