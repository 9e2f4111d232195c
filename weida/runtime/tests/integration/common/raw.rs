//! A plain quinn client and server that send arbitrary bytes, for testing the runtime's side of
//! `docs/internals/wire-protocol.md`.

use std::net::SocketAddr;
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use weida::Identity;

use super::{loopback, with_timeout};

/// The HELLO frame that alpha.11 sends (test vector G2 in
/// `weida/protocol/tests/vectors/encodings.txt`).
pub(crate) const HELLO: &[u8] = &[
    0x57, 0x00, 0x10, 0xA5, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x08, 0x00, 0x03,
    0x80, 0x04, 0x80,
];

/// A HELLO with the datagram capability (test vector G3 in
/// `weida/protocol/tests/vectors/encodings.txt`).
pub(crate) const DATAGRAM_HELLO: &[u8] = &[
    0x57, 0x00, 0x11, 0xA5, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x08, 0x00, 0x03,
    0x81, 0x01, 0x04, 0x80,
];

fn provider() -> Arc<CryptoProvider> {
    Arc::new(weida_testkit::crypto_provider())
}

/// Converts an application error code to quinn's type.
pub(crate) fn code(code: u64) -> quinn::VarInt {
    quinn::VarInt::from_u64(code).unwrap()
}

/// A certificate verifier that accepts any server.
#[derive(Debug)]
struct AcceptAnyCert(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCert {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// A raw client connection.
pub(crate) struct RawClient {
    pub(crate) connection: Connection,
}

impl RawClient {
    pub(crate) async fn dial(addr: SocketAddr) -> Result<Self, ConnectionError> {
        Self::dial_with_alpn(addr, b"weida/0").await
    }

    pub(crate) async fn dial_with_alpn(
        addr: SocketAddr,
        alpn: &[u8],
    ) -> Result<Self, ConnectionError> {
        Self::dial_with_config(addr, alpn, quinn::TransportConfig::default()).await
    }

    /// Connects, allowing the server at most `streams` concurrent unidirectional streams.
    pub(crate) async fn dial_with_stream_limit(addr: SocketAddr, streams: u32) -> Self {
        let mut transport = quinn::TransportConfig::default();
        transport.max_concurrent_uni_streams(streams.into());
        let dialed = Self::dial_with_config(addr, b"weida/0", transport);
        with_timeout(dialed).await.unwrap()
    }

    pub(crate) async fn dial_with_config(
        addr: SocketAddr,
        alpn: &[u8],
        transport: quinn::TransportConfig,
    ) -> Result<Self, ConnectionError> {
        let mut tls = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCert(provider())))
            .with_no_client_auth();
        tls.alpn_protocols = vec![alpn.to_vec()];
        let config = QuicClientConfig::try_from(tls).unwrap();
        let mut endpoint = Endpoint::client(loopback()).unwrap();
        let mut config = quinn::ClientConfig::new(Arc::new(config));
        config.transport_config(Arc::new(transport));
        endpoint.set_default_client_config(config);
        let connection = endpoint.connect(addr, "localhost").unwrap().await?;
        Ok(Self { connection })
    }

    /// Connects and exchanges HELLOs.
    pub(crate) async fn handshake(addr: SocketAddr) -> Self {
        let raw = with_timeout(Self::dial(addr)).await.unwrap();
        exchange_hello(&raw.connection).await;
        raw
    }
}

/// Sends a HELLO and reads the peer's.
pub(crate) async fn exchange_hello(connection: &Connection) {
    send_uni(connection, HELLO).await;
    let hello = next_frame(connection).await;
    assert_eq!(&hello[..2], &[0x57, 0x00]);
}

/// Exchanges HELLOs that carry the datagram capability.
pub(crate) async fn exchange_datagram_hello(connection: &Connection) {
    send_uni(connection, DATAGRAM_HELLO).await;
    assert_eq!(next_frame(connection).await, DATAGRAM_HELLO);
}

/// Reads the next unidirectional stream to its end.
pub(crate) async fn next_frame(connection: &Connection) -> Vec<u8> {
    let mut stream = with_timeout(connection.accept_uni()).await.unwrap();
    with_timeout(stream.read_to_end(64 << 20)).await.unwrap()
}

/// Sends `bytes` and a FIN on a new unidirectional stream.
pub(crate) async fn send_uni(connection: &Connection, bytes: &[u8]) -> SendStream {
    let mut stream = open_uni(connection, bytes).await;
    // Some tests expect the peer to have stopped the stream already.
    drop(stream.finish());
    stream
}

/// Sends `bytes` on a new unidirectional stream and leaves it open.
pub(crate) async fn open_uni(connection: &Connection, bytes: &[u8]) -> SendStream {
    let mut stream = with_timeout(connection.open_uni()).await.unwrap();
    drop(stream.write_all(bytes).await);
    stream
}

/// Sends `bytes` and a FIN on a new bidirectional stream.
pub(crate) async fn send_bi(connection: &Connection, bytes: &[u8]) -> (SendStream, RecvStream) {
    let (mut send, recv) = with_timeout(connection.open_bi()).await.unwrap();
    drop(send.write_all(bytes).await);
    drop(send.finish());
    (send, recv)
}

/// Waits for the connection to close and returns the application error code.
pub(crate) async fn close_code(connection: &Connection) -> u64 {
    match with_timeout(connection.closed()).await {
        ConnectionError::ApplicationClosed(close) => close.error_code.into_inner(),
        other => panic!("not an application close: {other}"),
    }
}

/// Returns the STOP_SENDING code, or `None` if the stream was received completely.
pub(crate) async fn stop_code(stream: &SendStream) -> Option<u64> {
    with_timeout(stream.stopped())
        .await
        .unwrap()
        .map(quinn::VarInt::into_inner)
}

/// Returns `true` if a request to `echo_path` still gets a complete reply.
pub(crate) async fn is_alive(connection: &Connection, echo_path: &str) -> bool {
    let mut request = vec![0x57, 1, 3 + echo_path.len() as u8, 0xA1, 0x00];
    request.push(0x60 | echo_path.len() as u8);
    request.extend_from_slice(echo_path.as_bytes());
    request.extend_from_slice(b"ping");
    let (_send, mut recv) = send_bi(connection, &request).await;
    with_timeout(recv.read_to_end(1024)).await.is_ok()
}

/// A raw server endpoint with a fresh identity.
pub(crate) struct RawServer {
    pub(crate) endpoint: Endpoint,
    pub(crate) url: String,
}

impl RawServer {
    pub(crate) fn start(path: &str) -> Self {
        Self::start_with(path, quinn::EndpointConfig::default())
    }

    pub(crate) fn start_with(path: &str, quic: quinn::EndpointConfig) -> Self {
        let identity = Identity::generate().unwrap();
        let pem = identity.to_pem().unwrap();
        let chain: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
            .map(Result::unwrap)
            .collect();
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut tls = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        tls.alpn_protocols = vec![b"weida/0".to_vec()];
        let config = QuicServerConfig::try_from(tls).unwrap();
        let config = quinn::ServerConfig::with_crypto(Arc::new(config));
        let socket = std::net::UdpSocket::bind(loopback()).unwrap();
        let runtime = quinn::default_runtime().unwrap();
        let endpoint = Endpoint::new(quic, Some(config), socket, runtime).unwrap();
        let addr = endpoint.local_addr().unwrap();
        let fingerprint = identity.fingerprint().unwrap();
        Self {
            endpoint,
            url: format!("weida://{fingerprint}@{addr}{path}"),
        }
    }

    /// Returns the server's address, routed through the relay at `via`.
    pub(crate) fn url_via(&self, via: SocketAddr) -> String {
        let local = self.endpoint.local_addr().unwrap().to_string();
        self.url.replace(&local, &via.to_string())
    }

    /// Accepts a connection without exchanging HELLOs.
    pub(crate) async fn accept(&self) -> Connection {
        let incoming = with_timeout(self.endpoint.accept()).await.unwrap();
        with_timeout(incoming.accept().unwrap()).await.unwrap()
    }

    /// Accepts a connection and exchanges HELLOs.
    pub(crate) async fn accept_with_hello(&self) -> Connection {
        let connection = self.accept().await;
        exchange_hello(&connection).await;
        connection
    }
}
