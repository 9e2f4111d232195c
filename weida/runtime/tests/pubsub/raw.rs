//! A raw QUIC client and server that send arbitrary bytes.

use std::future::IntoFuture as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use weida::Identity;

use crate::world::with_timeout;

/// The default HELLO (test vector G2).
const HELLO: &[u8] = &[
    0x57, 0x00, 0x10, 0xA5, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x08, 0x00, 0x03,
    0x80, 0x04, 0x80,
];

/// A raw QUIC connection.
pub(crate) struct RawPeer {
    pub(crate) connection: quinn::Connection,
    _endpoint: quinn::Endpoint,
}

impl RawPeer {
    /// Connects to `server` and exchanges HELLOs.
    pub(crate) async fn dial(server: SocketAddr) -> Self {
        Self::dial_with(server, quinn::TransportConfig::default(), HELLO).await
    }

    pub(crate) async fn dial_with(
        server: SocketAddr,
        transport: quinn::TransportConfig,
        hello: &[u8],
    ) -> Self {
        let raw = Self::connect(server, transport).await;
        raw.send_frame(hello).await;
        assert_eq!(raw.next_frame().await, HELLO);
        raw
    }

    async fn connect(server: SocketAddr, transport: quinn::TransportConfig) -> Self {
        let mut tls = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCert(provider())))
            .with_no_client_auth();
        tls.alpn_protocols = vec![b"weida/0".to_vec()];
        let crypto = QuicClientConfig::try_from(tls).unwrap();
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(Arc::new(transport));
        let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let connecting = endpoint.connect_with(config, server, "localhost").unwrap();
        Self {
            connection: with_timeout(connecting).await.unwrap(),
            _endpoint: endpoint,
        }
    }

    /// Connects without reading the server's HELLO, which uses up the stream credit until
    /// [`RawPeer::grant_credit`].
    pub(crate) async fn stalled(server: SocketAddr, transport: quinn::TransportConfig) -> Self {
        let raw = Self::connect(server, transport).await;
        raw.send_frame(HELLO).await;
        raw
    }

    /// Grants the server more stream credit.
    pub(crate) fn grant_credit(&self) {
        self.connection
            .set_max_concurrent_uni_streams(4096u32.into());
    }

    /// Sends `bytes` and a FIN on a new unidirectional stream.
    pub(crate) async fn send_frame(&self, bytes: &[u8]) {
        let mut stream = self.connection.open_uni().await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.finish().unwrap();
    }

    pub(crate) async fn subscribe(&self, path: &str, filter: &str) {
        self.send_frame(&frame(3, path, filter)).await;
    }

    pub(crate) async fn unsubscribe(&self, path: &str, filter: &str) {
        self.send_frame(&frame(4, path, filter)).await;
    }

    /// Reads the next unidirectional stream to its end.
    pub(crate) async fn next_frame(&self) -> Vec<u8> {
        let mut stream = with_timeout(self.connection.accept_uni()).await.unwrap();
        with_timeout(stream.read_to_end(64 << 20)).await.unwrap()
    }

    /// Asserts that the peer neither opens a stream nor closes the connection for 150 ms.
    pub(crate) async fn assert_idle(&self) {
        let timeout = std::time::Duration::from_millis(150);
        tokio::select! {
            stream = self.connection.accept_uni() => panic!("{stream:?}"),
            stream = self.connection.accept_bi() => panic!("{stream:?}"),
            () = tokio::time::sleep(timeout) => {}
        }
        self.assert_open();
    }

    pub(crate) fn assert_open(&self) {
        let closed = self.connection.close_reason();
        assert!(closed.is_none(), "{closed:?}");
    }

    /// Waits for the peer to close, and returns the error code and reason phrase.
    pub(crate) async fn closed(&self) -> (u64, String) {
        match with_timeout(self.connection.closed()).await {
            quinn::ConnectionError::ApplicationClosed(close) => (
                close.error_code.into_inner(),
                String::from_utf8(close.reason.to_vec()).unwrap(),
            ),
            other => panic!("{other}"),
        }
    }
}

/// A raw QUIC server.
pub(crate) struct RawServer {
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) identity: Identity,
}

impl RawServer {
    pub(crate) fn bind() -> Self {
        let identity = Identity::generate().unwrap();
        let pem = identity.to_pem().unwrap();
        let chain = CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .unwrap();
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut tls = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        tls.alpn_protocols = vec![b"weida/0".to_vec()];
        let crypto = QuicServerConfig::try_from(tls).unwrap();
        let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        let local = (Ipv4Addr::LOCALHOST, 0).into();
        let endpoint = quinn::Endpoint::server(config, local).unwrap();
        Self { endpoint, identity }
    }

    pub(crate) fn url(&self, path: &str) -> String {
        let key = self.identity.fingerprint().unwrap();
        let addr = self.endpoint.local_addr().unwrap();
        format!("weida://{key}@{addr}{path}")
    }

    /// Accepts a connection and exchanges HELLOs.
    pub(crate) async fn accept(&self) -> RawPeer {
        let incoming = with_timeout(self.endpoint.accept()).await.unwrap();
        let raw = RawPeer {
            connection: with_timeout(incoming.into_future()).await.unwrap(),
            _endpoint: self.endpoint.clone(),
        };
        raw.send_frame(HELLO).await;
        assert_eq!(raw.next_frame().await, HELLO);
        raw
    }
}

/// Encodes a SUBSCRIBE (kind 3) or UNSUBSCRIBE (kind 4) frame.
pub(crate) fn frame(kind: u8, path: &str, filter: &str) -> Vec<u8> {
    let mut header = vec![0xA2, 0x00];
    text(&mut header, path);
    header.push(0x01);
    text(&mut header, filter);
    head(kind, &header)
}

/// Prefixes `header` with a preamble.
pub(crate) fn head(kind: u8, header: &[u8]) -> Vec<u8> {
    let mut frame = vec![0x57, kind];
    match header.len() {
        short @ 0..64 => frame.push(u8::try_from(short).unwrap()),
        long => frame.extend((0x4000 | u16::try_from(long).unwrap()).to_be_bytes()),
    }
    frame.extend_from_slice(header);
    frame
}

/// Appends a CBOR text string.
pub(crate) fn text(out: &mut Vec<u8>, text: &str) {
    match text.len() {
        short @ 0..24 => out.push(0x60 | u8::try_from(short).unwrap()),
        byte @ 24..256 => out.extend([0x78, u8::try_from(byte).unwrap()]),
        long => {
            out.push(0x79);
            out.extend(u16::try_from(long).unwrap().to_be_bytes());
        }
    }
    out.extend_from_slice(text.as_bytes());
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// A certificate verifier that accepts any server.
#[derive(Debug)]
struct AcceptAnyCert(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCert {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
