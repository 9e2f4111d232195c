//! A raw QUIC peer, as client or server.
//!
//! It uses only quinn and rustls, and encodes every frame by hand so that frames can be malformed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, TransportConfig, VarInt};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

pub(crate) use crate::hostile::raw_server::{
    HELLO, Key, Raw, RawServer, TIMEOUT, loopback, provider, with_step_timeout,
};

/// Waits until `condition` holds.
pub(crate) async fn eventually(mut condition: impl FnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !condition() {
        let has_time = tokio::time::Instant::now() < deadline;
        assert!(has_time, "the condition never held");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Encodes a frame: the magic byte, `kind`, the length of `header`, and `header` itself.
pub(crate) fn frame(kind: u8, header: &[u8]) -> Vec<u8> {
    let mut frame = vec![0x57, kind];
    match header.len() {
        short @ 0..0x40 => frame.push(u8::try_from(short).unwrap()),
        middle @ 0x40..0x4000 => {
            frame.extend((0x4000 | u16::try_from(middle).unwrap()).to_be_bytes());
        }
        long => frame.extend((0x8000_0000 | u32::try_from(long).unwrap()).to_be_bytes()),
    }
    frame.extend_from_slice(header);
    frame
}

/// Encodes a CBOR text string.
pub(crate) fn text(text: &str) -> Vec<u8> {
    let mut out = match text.len() {
        short @ 0..24 => vec![0x60 | u8::try_from(short).unwrap()],
        byte @ 24..256 => vec![0x78, u8::try_from(byte).unwrap()],
        long => {
            let [high, low] = u16::try_from(long).unwrap().to_be_bytes();
            vec![0x79, high, low]
        }
    };
    out.extend_from_slice(text.as_bytes());
    out
}

/// Encodes a DATA frame with only a path.
pub(crate) fn data(path: &str) -> Vec<u8> {
    data_with(path, 0, &[])
}

/// Encodes a DATA frame for `path`. `more` contains `count` further entries in ascending key order.
pub(crate) fn data_with(path: &str, count: u8, more: &[u8]) -> Vec<u8> {
    let mut header = vec![0xA1 + count, 0x00];
    header.extend(text(path));
    header.extend_from_slice(more);
    frame(1, &header)
}

/// Encodes a SUBSCRIBE (kind 3) or UNSUBSCRIBE (kind 4) frame.
pub(crate) fn subscription(kind: u8, path: &str, filter: &str) -> Vec<u8> {
    let mut header = vec![0xA2, 0x00];
    header.extend(text(path));
    header.push(0x01);
    header.extend(text(filter));
    frame(kind, &header)
}

/// Encodes an ERROR frame with `code`.
pub(crate) fn error(code: u8) -> Vec<u8> {
    frame(2, &[0xA1, 0x00, code])
}

impl Key {
    /// Appends `more` certificates to the chain.
    pub(crate) fn with_extra_certs(mut self, more: usize) -> Self {
        let leaf = self.chain[0].clone();
        self.chain.extend(std::iter::repeat_n(leaf, more));
        self
    }

    /// Appends `more` certificates of slightly more than `bytes` each to the chain.
    pub(crate) fn with_large_certs(mut self, more: usize, bytes: usize) -> Self {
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
}

/// Connection options of a raw client.
pub(crate) struct DialOptions {
    pub(crate) alpn: &'static [u8],
    pub(crate) key: Option<Key>,
    pub(crate) transport: TransportConfig,
    /// The endpoint to connect from. If `None`, a new one is created.
    pub(crate) from: Option<quinn::Endpoint>,
}

impl Default for DialOptions {
    fn default() -> Self {
        let mut transport = TransportConfig::default();
        transport.max_concurrent_uni_streams(VarInt::from_u32(4096));
        Self {
            alpn: b"weida/0",
            key: None,
            transport,
            from: None,
        }
    }
}

impl DialOptions {
    pub(crate) fn tls(&self) -> rustls::ClientConfig {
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
    pub(crate) async fn dial(self, server: SocketAddr) -> Result<Raw, ConnectionError> {
        let tls = self.tls();
        self.dial_tls(tls, server).await
    }

    pub(crate) async fn dial_tls(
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
pub(crate) fn socket() -> quinn::Endpoint {
    quinn::Endpoint::client(loopback()).unwrap()
}

impl Raw {
    /// Connects to `server` and exchanges HELLOs.
    pub(crate) async fn dial(server: SocketAddr) -> Self {
        let raw = DialOptions::default().dial(server).await.unwrap();
        raw.exchange_hello().await;
        raw
    }

    pub(crate) async fn with_hello(self) -> Self {
        self.exchange_hello().await;
        self
    }

    /// Exchanges HELLOs.
    pub(crate) async fn exchange_hello(&self) {
        self.write_stream(HELLO).await;
        self.expect_hello().await;
    }

    pub(crate) async fn expect_hello(&self) {
        assert_eq!(self.read_stream().await, HELLO);
    }

    /// Asserts that the peer neither opens a stream nor closes the connection for 100 ms.
    pub(crate) async fn assert_idle(&self) {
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
    pub(crate) async fn open_uni(&self, bytes: &[u8]) -> SendStream {
        let mut stream = with_step_timeout(self.connection.open_uni()).await.unwrap();
        drop(with_step_timeout(stream.write_all(bytes)).await);
        stream
    }

    /// Writes `bytes` on a new bidirectional stream and leaves it open.
    pub(crate) async fn open_bi(&self, bytes: &[u8]) -> (SendStream, RecvStream) {
        let (mut send, recv) = with_step_timeout(self.connection.open_bi()).await.unwrap();
        drop(with_step_timeout(send.write_all(bytes)).await);
        (send, recv)
    }

    /// Sends a complete request and returns the bytes of the reply stream.
    pub(crate) async fn request(&self, bytes: &[u8]) -> Vec<u8> {
        let (mut send, mut recv) = self.open_bi(bytes).await;
        drop(send.finish());
        with_step_timeout(recv.read_to_end(1 << 20)).await.unwrap()
    }

    /// Accepts the next bidirectional stream.
    pub(crate) async fn accept_bi(&self) -> (SendStream, RecvStream) {
        with_step_timeout(self.connection.accept_bi())
            .await
            .unwrap()
    }

    pub(crate) fn assert_open(&self) {
        let closed = self.connection.close_reason();
        assert!(closed.is_none(), "{closed:?}");
    }

    /// Waits for the peer to close, and returns the error code and reason phrase.
    pub(crate) async fn wait_for_close(&self) -> (u64, String) {
        match with_step_timeout(self.connection.closed()).await {
            ConnectionError::ApplicationClosed(close) => (
                close.error_code.into_inner(),
                String::from_utf8(close.reason.to_vec()).unwrap(),
            ),
            other => panic!("{other}"),
        }
    }

    /// Asserts that the peer closes the connection with `code`.
    pub(crate) async fn assert_closed_with(&self, code: u64) {
        let (found, reason) = self.wait_for_close().await;
        assert_eq!(found, code, "closed with {reason:?}");
    }
}

/// Asserts that the peer sends STOP_SENDING with `code`.
pub(crate) async fn assert_stopped(stream: &SendStream, code: u32) {
    let found = with_step_timeout(stream.stopped()).await.unwrap();
    assert_eq!(found, Some(VarInt::from_u32(code)));
}

/// Returns `true` if the peer has not stopped the stream.
pub(crate) async fn is_unstopped(stream: &SendStream) -> bool {
    let stopped = tokio::time::timeout(Duration::ZERO, stream.stopped());
    stopped.await.is_err()
}

/// Asserts that the peer resets the stream with `code`.
pub(crate) async fn assert_reset(stream: &mut RecvStream, code: u32) {
    let mut buffer = [0; 64];
    loop {
        match with_step_timeout(stream.read(&mut buffer)).await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("a FIN instead of RESET({code})"),
            Err(ReadError::Reset(found)) => {
                assert_eq!(found, VarInt::from_u32(code));
                return;
            }
            Err(other) => panic!("{other}"),
        }
    }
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
