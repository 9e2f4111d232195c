//! A raw QUIC peer, as client or server. It uses only quinn and rustls, so it can send malformed
//! frames.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::future::{Future, IntoFuture as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicServerConfig;
use quinn::{ConnectionError, RecvStream, SendStream};
use rustls::crypto::CryptoProvider;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use weida_testkit::TIMEOUT;

mod client;

pub use client::{DialOptions, socket};

/// The HELLO frame of a peer with default settings. See
/// `docs/internals/wire-protocol.md#test-vectors`.
pub const HELLO: &[u8] = &[
    0x57, 0x00, 0x10, 0xA5, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x08, 0x00, 0x03,
    0x80, 0x04, 0x80,
];

/// Awaits `future`, and panics if it exceeds the time limit.
pub async fn with_step_timeout<F: Future>(future: F) -> F::Output {
    let result = tokio::time::timeout(TIMEOUT, future).await;
    result.expect("took too long")
}

/// Returns the loopback address with port 0.
pub fn loopback() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

/// A key pair and a self-signed certificate.
#[derive(Debug, Clone)]
pub struct Key {
    /// The certificate and the private key as PEM.
    pub pem: (String, String),
    /// The certificate as DER.
    pub chain: Vec<CertificateDer<'static>>,
    key: Vec<u8>,
}

impl Key {
    /// Generates a key and its certificate.
    pub fn generate() -> Self {
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        Self {
            pem: (generated.cert.pem(), generated.signing_key.serialize_pem()),
            chain: vec![generated.cert.der().clone()],
            key: generated.signing_key.serialize_der(),
        }
    }

    /// Appends `more` certificates to the chain.
    pub fn with_extra_certs(mut self, more: usize) -> Self {
        let leaf = self.chain[0].clone();
        self.chain.extend(std::iter::repeat_n(leaf, more));
        self
    }

    /// Appends `more` certificates of slightly more than `bytes` each to the chain.
    pub fn with_large_certs(mut self, more: usize, bytes: usize) -> Self {
        let mut params = rcgen::CertificateParams::new(["large".to_owned()]).unwrap();
        // Pad with an unknown, non-critical extension.
        let oid = [1, 3, 6, 1, 4, 1, 99_999, 1];
        let filler = rcgen::CustomExtension::from_oid_content(&oid, vec![0; bytes]);
        params.custom_extensions.push(filler);
        let signing = rcgen::KeyPair::generate().unwrap();
        let large = params.self_signed(&signing).unwrap();
        let large = large.der().clone();
        self.chain.extend(std::iter::repeat_n(large, more));
        self
    }

    /// Returns the key's fingerprint.
    pub fn fingerprint(&self) -> weida::Fingerprint {
        let identity = weida::Identity::from_pem(self.pem.0.clone(), self.pem.1.clone());
        identity.fingerprint().unwrap()
    }

    /// Returns the private key in the form that rustls accepts.
    pub fn der(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.clone()).into()
    }
}

/// A raw QUIC server for weida endpoints to dial.
#[derive(Debug)]
pub struct RawServer {
    endpoint: quinn::Endpoint,
    key: Key,
}

impl RawServer {
    /// Binds a server with weida's ALPN identifier.
    pub fn bind() -> Self {
        Self::bind_with(b"weida/0", |_| {})
    }

    /// Binds a server with this ALPN identifier and an adjusted TLS configuration.
    pub fn bind_with(alpn: &[u8], adjust: impl FnOnce(&mut rustls::ServerConfig)) -> Self {
        let key = Key::generate();
        let mut tls = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(key.chain.clone(), key.der())
            .unwrap();
        tls.alpn_protocols = vec![alpn.to_vec()];
        adjust(&mut tls);
        let crypto = QuicServerConfig::try_from(tls).unwrap();
        let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        let endpoint = quinn::Endpoint::server(config, loopback()).unwrap();
        Self { endpoint, key }
    }

    /// Returns the weida URL of `path` on this server.
    pub fn url(&self, path: &str) -> String {
        format!("weida://{}@{}{path}", self.key.fingerprint(), self.addr())
    }

    /// Returns the bound address.
    pub fn addr(&self) -> SocketAddr {
        self.endpoint.local_addr().unwrap()
    }

    /// Accepts the next connection without sending anything.
    pub async fn accept(&self) -> Result<Raw, ConnectionError> {
        let incoming = with_step_timeout(self.endpoint.accept()).await.unwrap();
        Ok(Raw {
            connection: with_step_timeout(incoming.into_future()).await?,
            _endpoint: self.endpoint.clone(),
        })
    }
}

/// A connection of a raw peer.
#[derive(Debug)]
pub struct Raw {
    /// The QUIC connection.
    pub connection: quinn::Connection,
    /// The endpoint, which must outlive the connection.
    pub _endpoint: quinn::Endpoint,
}

impl Raw {
    /// Connects to `server` and exchanges HELLOs.
    pub async fn dial(server: SocketAddr) -> Self {
        let raw = DialOptions::default().dial(server).await.unwrap();
        raw.exchange_hello().await;
        raw
    }

    /// Exchanges HELLOs, and returns the connection.
    pub async fn with_hello(self) -> Self {
        self.exchange_hello().await;
        self
    }

    /// Exchanges HELLOs.
    pub async fn exchange_hello(&self) {
        self.write_stream(HELLO).await;
        self.expect_hello().await;
    }

    /// Asserts that the next stream is a HELLO with default settings.
    pub async fn expect_hello(&self) {
        assert_eq!(self.read_stream().await, HELLO);
    }

    /// Asserts that the peer neither opens a stream nor closes the connection for 100 ms.
    pub async fn assert_idle(&self) {
        let timeout = Duration::from_millis(100);
        tokio::select! {
            stream = self.connection.accept_uni() => panic!("{stream:?}"),
            stream = self.connection.accept_bi() => panic!("{stream:?}"),
            () = tokio::time::sleep(timeout) => {}
        }
    }

    /// Writes `bytes` on a new unidirectional stream and leaves it open.
    ///
    /// Write errors are ignored, because the peer may close the connection in response.
    pub async fn open_uni(&self, bytes: &[u8]) -> SendStream {
        let mut stream = with_step_timeout(self.connection.open_uni()).await.unwrap();
        drop(with_step_timeout(stream.write_all(bytes)).await);
        stream
    }

    /// Writes `bytes` on a new bidirectional stream and leaves it open.
    pub async fn open_bi(&self, bytes: &[u8]) -> (SendStream, RecvStream) {
        let (mut send, recv) = with_step_timeout(self.connection.open_bi()).await.unwrap();
        drop(with_step_timeout(send.write_all(bytes)).await);
        (send, recv)
    }

    /// Sends a complete request and returns the bytes of the reply stream.
    pub async fn request(&self, bytes: &[u8]) -> Vec<u8> {
        let (mut send, mut recv) = self.open_bi(bytes).await;
        drop(send.finish());
        with_step_timeout(recv.read_to_end(1 << 20)).await.unwrap()
    }

    /// Accepts the next bidirectional stream.
    pub async fn accept_bi(&self) -> (SendStream, RecvStream) {
        with_step_timeout(self.connection.accept_bi())
            .await
            .unwrap()
    }

    /// Asserts that the connection is open.
    pub fn assert_open(&self) {
        let closed = self.connection.close_reason();
        assert!(closed.is_none(), "{closed:?}");
    }

    /// Waits for the peer to close, and returns the error code and reason phrase.
    pub async fn wait_for_close(&self) -> (u64, String) {
        match with_step_timeout(self.connection.closed()).await {
            ConnectionError::ApplicationClosed(close) => (
                close.error_code.into_inner(),
                String::from_utf8(close.reason.to_vec()).unwrap(),
            ),
            other => panic!("{other}"),
        }
    }

    /// Asserts that the peer closes the connection with `code`.
    pub async fn assert_closed_with(&self, code: u64) {
        let (found, reason) = self.wait_for_close().await;
        assert_eq!(found, code, "closed with {reason:?}");
    }

    /// Reads the next unidirectional stream to its end.
    pub async fn read_stream(&self) -> Vec<u8> {
        let mut stream = with_step_timeout(self.connection.accept_uni())
            .await
            .unwrap();
        with_step_timeout(stream.read_to_end(64 << 20))
            .await
            .unwrap()
    }

    /// Writes `bytes` on a unidirectional stream and finishes it.
    pub async fn write_stream(&self, bytes: &[u8]) {
        // The connection may already be closed. The test checks that separately.
        if let Ok(mut stream) = with_step_timeout(self.connection.open_uni()).await {
            drop(with_step_timeout(stream.write_all(bytes)).await);
            drop(stream.finish());
        }
    }
}

/// Returns the cryptography provider for rustls.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(weida_testkit::crypto_provider())
}
