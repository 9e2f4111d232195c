//! A QUIC server built on quinn and rustls alone, for tests that read and write weida's wire format
//! byte by byte.
//!
//! Test binaries include this file with `#[path]`.

use std::future::{Future, IntoFuture as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quinn::ConnectionError;
use quinn::crypto::rustls::QuicServerConfig;
use rustls::crypto::CryptoProvider;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

/// The time limit for one step.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(8);

/// The HELLO frame of a peer with default settings. See `docs/wire-protocol.md#test-vectors`.
pub(crate) const HELLO: &[u8] = &[
    0x57, 0x00, 0x10, 0xA5, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x08, 0x00, 0x03,
    0x80, 0x04, 0x80,
];

/// Awaits `future`, and panics if it exceeds the time limit.
pub(crate) async fn with_step_timeout<F: Future>(future: F) -> F::Output {
    let result = tokio::time::timeout(TIMEOUT, future).await;
    result.expect("took too long")
}

pub(crate) fn loopback() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

/// A key pair and a self-signed certificate.
#[derive(Clone)]
pub(crate) struct Key {
    pub(crate) pem: (String, String),
    pub(crate) chain: Vec<CertificateDer<'static>>,
    key: Vec<u8>,
}

impl Key {
    pub(crate) fn generate() -> Self {
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        Self {
            pem: (generated.cert.pem(), generated.signing_key.serialize_pem()),
            chain: vec![generated.cert.der().clone()],
            key: generated.signing_key.serialize_der(),
        }
    }

    /// Returns the key's fingerprint.
    pub(crate) fn fingerprint(&self) -> weida::Fingerprint {
        let identity = weida::Identity::from_pem(self.pem.0.clone(), self.pem.1.clone());
        identity.fingerprint().unwrap()
    }

    /// Returns the private key in the form that rustls accepts.
    pub(crate) fn der(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.clone()).into()
    }
}

/// A raw QUIC server for weida endpoints to dial.
pub(crate) struct RawServer {
    endpoint: quinn::Endpoint,
    key: Key,
}

impl RawServer {
    pub(crate) fn bind() -> Self {
        Self::bind_with(b"weida/0", |_| {})
    }

    pub(crate) fn bind_with(alpn: &[u8], adjust: impl FnOnce(&mut rustls::ServerConfig)) -> Self {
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

    pub(crate) fn url(&self, path: &str) -> String {
        format!("weida://{}@{}{path}", self.key.fingerprint(), self.addr())
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.endpoint.local_addr().unwrap()
    }

    /// Accepts the next connection without sending anything.
    pub(crate) async fn accept(&self) -> Result<Raw, ConnectionError> {
        let incoming = with_step_timeout(self.endpoint.accept()).await.unwrap();
        Ok(Raw {
            connection: with_step_timeout(incoming.into_future()).await?,
            _endpoint: self.endpoint.clone(),
        })
    }
}

/// A connection of a raw peer.
pub(crate) struct Raw {
    pub(crate) connection: quinn::Connection,
    pub(crate) _endpoint: quinn::Endpoint,
}

impl Raw {
    /// Reads the next unidirectional stream to its end.
    pub(crate) async fn read_stream(&self) -> Vec<u8> {
        let mut stream = with_step_timeout(self.connection.accept_uni())
            .await
            .unwrap();
        with_step_timeout(stream.read_to_end(64 << 20))
            .await
            .unwrap()
    }

    /// Writes `bytes` on a unidirectional stream and finishes it.
    pub(crate) async fn write_stream(&self, bytes: &[u8]) {
        // The connection may already be closed. The test checks that separately.
        if let Ok(mut stream) = with_step_timeout(self.connection.open_uni()).await {
            drop(with_step_timeout(stream.write_all(bytes)).await);
            drop(stream.finish());
        }
    }
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
