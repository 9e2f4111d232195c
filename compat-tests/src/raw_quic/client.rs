//! The client side of a raw QUIC peer.

use std::net::SocketAddr;
use std::sync::Arc;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionError, TransportConfig, VarInt};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{Key, Raw, loopback, provider, with_step_timeout};

/// Connection options of a raw client.
#[derive(Debug)]
pub struct DialOptions {
    /// The ALPN identifier to offer.
    pub alpn: &'static [u8],
    /// The client's key, if it presents one.
    pub key: Option<Key>,
    /// The QUIC settings.
    pub transport: TransportConfig,
    /// The endpoint to connect from. If `None`, a new one is created.
    pub from: Option<quinn::Endpoint>,
}

impl Default for DialOptions {
    fn default() -> Self {
        let mut transport = TransportConfig::default();
        transport.max_concurrent_uni_streams(VarInt::from_u32(4096));
        transport.max_idle_timeout(None);
        Self {
            alpn: b"weida/0",
            key: None,
            transport,
            from: None,
        }
    }
}

impl DialOptions {
    /// Returns a TLS configuration that accepts any server.
    pub fn tls(&self) -> rustls::ClientConfig {
        let builder = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCert(provider())));
        let mut tls = match &self.key {
            None => builder.with_no_client_auth(),
            Some(key) => builder
                .with_client_auth_cert(key.chain.clone(), key.der())
                .unwrap(),
        };
        tls.alpn_protocols = vec![self.alpn.to_vec()];
        tls
    }

    /// Performs the QUIC handshake with `server`, without sending a HELLO.
    pub async fn dial(self, server: SocketAddr) -> Result<Raw, ConnectionError> {
        let tls = self.tls();
        self.dial_tls(tls, server).await
    }

    /// Like [`dial`](Self::dial), with another TLS configuration.
    pub async fn dial_tls(
        self,
        tls: rustls::ClientConfig,
        server: SocketAddr,
    ) -> Result<Raw, ConnectionError> {
        let crypto = QuicClientConfig::try_from(tls).unwrap();
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(Arc::new(self.transport));
        let endpoint = self.from.unwrap_or_else(socket);
        let connecting = endpoint.connect_with(config, server, "localhost").unwrap();
        Ok(Raw {
            connection: with_step_timeout(connecting).await?,
            _endpoint: endpoint,
        })
    }
}

/// Creates a client endpoint on loopback.
pub fn socket() -> quinn::Endpoint {
    quinn::Endpoint::client(loopback()).unwrap()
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
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.3 only".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            signed,
            &self.0.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
