//! The baseline cases on raw QUIC.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::task::JoinSet;
use tokio::time::Instant;
use weida_testkit::load::{RunLength, RunResult, Target};

use super::{STREAM_CHUNK_BYTES, STREAM_WRITES, load, max_in_flight, median_micros};
use crate::harness::{BenchResult, BoxError};
use crate::plan::Transport;

/// Largest UDP payload, as in `weida`. MTU discovery finds the limit of the interface.
const MAX_DATAGRAM_BYTES: u16 = 6500;
/// Maximum number of concurrent streams, high enough that opening a stream never waits.
pub(super) const STREAMS: u32 = 4096;
/// Maximum number of concurrent streams on idle connections. It is low because each allowed stream
/// uses memory.
const FEW_STREAMS: u32 = 1;

/// A server endpoint and the matching client configuration.
pub(super) struct QuicListener {
    pub(super) endpoint: quinn::Endpoint,
    client: quinn::ClientConfig,
}

impl QuicListener {
    pub(super) fn new(streams: u32) -> Self {
        let provider = Arc::new(weida_testkit::crypto_provider());
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let certificate = CertificateDer::from(generated.cert.der().to_vec());
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(
            generated.signing_key.serialize_der(),
        ));
        let server_tls = rustls::ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.clone()], key)
            .unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate).unwrap();
        let client_tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();

        let mut transport = quinn::TransportConfig::default();
        transport
            .max_concurrent_uni_streams(streams.into())
            .max_concurrent_bidi_streams(streams.into());
        // Use the datagram size that weida discovers on loopback, so that the packets are
        // comparable.
        let mut mtu = quinn::MtuDiscoveryConfig::default();
        mtu.upper_bound(MAX_DATAGRAM_BYTES);
        transport.mtu_discovery_config(Some(mtu));
        let transport = Arc::new(transport);
        let mut server = quinn::ServerConfig::with_crypto(Arc::new(
            QuicServerConfig::try_from(server_tls).unwrap(),
        ));
        server.transport_config(transport.clone());
        let mut client =
            quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(client_tls).unwrap()));
        client.transport_config(transport);
        Self {
            endpoint: endpoint(Some(server)),
            client,
        }
    }

    pub(super) async fn connect_from(
        &self,
        from: &quinn::Endpoint,
    ) -> (quinn::Connection, quinn::Connection) {
        let to = self.endpoint.local_addr().unwrap();
        let connecting = from
            .connect_with(self.client.clone(), to, "localhost")
            .unwrap();
        let accepting = async { self.endpoint.accept().await.unwrap().await };
        let (client, server) = tokio::join!(connecting, accepting);
        (client.unwrap(), server.unwrap())
    }
}

/// Both ends of one connection.
struct ConnectionPair {
    client: quinn::Connection,
    server: quinn::Connection,
    endpoints: [quinn::Endpoint; 2],
}

impl ConnectionPair {
    async fn new() -> Self {
        let listener = QuicListener::new(STREAMS);
        let client_endpoint = endpoint(None);
        let (client, server) = listener.connect_from(&client_endpoint).await;
        Self {
            client,
            server,
            endpoints: [listener.endpoint, client_endpoint],
        }
    }

    async fn close(self) {
        self.client.close(0u32.into(), b"");
        for endpoint in self.endpoints {
            endpoint.wait_idle().await;
        }
    }
}

pub(super) fn endpoint(server: Option<quinn::ServerConfig>) -> quinn::Endpoint {
    let mut config = quinn::EndpointConfig::default();
    config.max_udp_payload_size(MAX_DATAGRAM_BYTES).unwrap();
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    quinn::Endpoint::new(config, server, socket, Arc::new(quinn::TokioRuntime)).unwrap()
}

struct RequestTarget(quinn::Connection);

impl Target for RequestTarget {
    type Error = BoxError;

    async fn op(&mut self, payload: &Bytes, _: u64) -> BenchResult {
        let (mut send, mut recv) = self.0.open_bi().await?;
        send.write_all(payload).await?;
        send.finish()?;
        recv.read_to_end(1 << 20)
            .await
            .map(drop)
            .map_err(Into::into)
    }
}

/// Measures echo requests with one bidirectional stream each.
pub(super) async fn request_reply(
    length: RunLength,
    body_bytes: usize,
    in_flight: usize,
) -> RunResult {
    let pair = ConnectionPair::new().await;
    let server = pair.server.clone();
    let mut serving = JoinSet::new();
    serving.spawn(async move {
        let mut replying = JoinSet::new();
        while let Ok((mut send, mut recv)) = server.accept_bi().await {
            while replying.try_join_next().is_some() {}
            replying.spawn(async move {
                let body = recv.read_to_end(1 << 20).await.unwrap();
                send.write_all(&body).await.unwrap();
                send.finish().unwrap();
            });
        }
    });
    let run = load(length, body_bytes, in_flight)
        .run(|_| RequestTarget(pair.client.clone()))
        .await;
    serving.shutdown().await;
    pair.close().await;
    run
}

struct PushTarget {
    connection: quinn::Connection,
    sent: u64,
    received: Arc<AtomicU64>,
}

impl Target for PushTarget {
    type Error = BoxError;

    async fn op(&mut self, payload: &Bytes, _: u64) -> BenchResult {
        while self.sent - self.received.load(Ordering::Relaxed) >= max_in_flight(Transport::Quic) {
            tokio::task::yield_now().await;
        }
        self.sent += 1;
        let mut send = self.connection.open_uni().await?;
        send.write_all(payload).await?;
        send.finish().map_err(Into::into)
    }
}

/// Measures pushes with one unidirectional stream each.
pub(super) async fn push(length: RunLength, body_bytes: usize) -> RunResult {
    let pair = ConnectionPair::new().await;
    let received = Arc::new(AtomicU64::new(0));
    let server = pair.server.clone();
    let counted = received.clone();
    let mut receiving = JoinSet::new();
    receiving.spawn(async move {
        while let Ok(mut recv) = server.accept_uni().await {
            recv.read_to_end(1 << 20).await.unwrap();
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    let mut pushing = Some(PushTarget {
        connection: pair.client.clone(),
        sent: 0,
        received,
    });
    let run = load(length, body_bytes, 1)
        .run(|_| pushing.take().unwrap())
        .await;
    receiving.shutdown().await;
    pair.close().await;
    run
}

struct StreamTarget(quinn::SendStream);

impl Target for StreamTarget {
    type Error = BoxError;

    async fn op(&mut self, payload: &Bytes, _: u64) -> BenchResult {
        self.0.write_all(payload).await.map_err(Into::into)
    }
}

/// Measures writes into a single stream.
pub(crate) async fn stream(length: RunLength, full_length: bool) -> RunResult {
    let pair = ConnectionPair::new().await;
    let server = pair.server.clone();
    let mut receiving = JoinSet::new();
    receiving.spawn(async move {
        let mut recv = server.accept_uni().await.unwrap();
        let mut buffer = vec![0; STREAM_CHUNK_BYTES];
        while let Ok(Some(_)) = recv.read(&mut buffer).await {}
    });
    let mut streaming = Some(StreamTarget(pair.client.open_uni().await.unwrap()));
    let mut load = load(length, STREAM_CHUNK_BYTES, 1);
    if full_length {
        load.length = RunLength::Operations(STREAM_WRITES);
    }
    let run = load.run(|_| streaming.take().unwrap()).await;
    receiving.shutdown().await;
    pair.close().await;
    run
}

/// Returns the median handshake time from a new socket in microseconds.
pub(crate) async fn connect(window: Duration) -> f64 {
    let listener = QuicListener::new(FEW_STREAMS);
    let mut samples = Vec::new();
    let started = Instant::now();
    while started.elapsed() < window {
        let start = Instant::now();
        let client_endpoint = endpoint(None);
        let (client, _server) = listener.connect_from(&client_endpoint).await;
        samples.push(start.elapsed());
        client.close(0u32.into(), b"");
        client_endpoint.wait_idle().await;
    }
    median_micros(samples)
}

/// Both ends of a set of idle connections.
pub(crate) struct IdleConnections {
    listener: QuicListener,
    client_endpoint: quinn::Endpoint,
    connections: Vec<(quinn::Connection, quinn::Connection)>,
}

/// Adds `count` idle connections from one client.
pub(crate) async fn idle(existing: Option<IdleConnections>, count: usize) -> IdleConnections {
    let mut idle = existing.unwrap_or_else(|| IdleConnections {
        listener: QuicListener::new(FEW_STREAMS),
        client_endpoint: endpoint(None),
        connections: Vec::new(),
    });
    for _ in 0..count {
        let both = idle.listener.connect_from(&idle.client_endpoint).await;
        idle.connections.push(both);
    }
    idle
}
