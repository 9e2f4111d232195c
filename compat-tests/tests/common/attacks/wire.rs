//! A byte stream to the gateway, with or without TLS.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use regex::bytes::Regex;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use weida_testkit::{TIMEOUT, TestCa};

use super::user::Credential;

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// A connection that keeps what it has received. Methods return `None` once it is closed.
pub(crate) struct Wire {
    stream: Box<dyn Stream>,
    received: Vec<u8>,
}

pub(crate) fn tls_builder() -> rustls::ConfigBuilder<rustls::ClientConfig, rustls::WantsVerifier> {
    let provider = Arc::new(weida_testkit::crypto_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider);
    builder
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
}

impl Wire {
    /// Connects, with TLS if given the server's authority and the client's certificate.
    pub(crate) async fn connect(
        address: SocketAddr,
        tls: Option<(&TestCa, &Credential)>,
    ) -> Option<Self> {
        let tcp = TcpStream::connect(address).await.ok()?;
        tcp.set_nodelay(true).ok()?;
        let stream: Box<dyn Stream> = match tls {
            None => Box::new(tcp),
            Some((authority, credential)) => {
                let mut roots = rustls::RootCertStore::empty();
                roots.add(authority.der().to_vec().into()).unwrap();
                let cert = CertificateDer::from_pem_slice(credential.cert_pem.as_bytes()).unwrap();
                let key = PrivateKeyDer::from_pem_slice(credential.key_pem.as_bytes()).unwrap();
                let config = tls_builder().with_root_certificates(roots);
                let config = config.with_client_auth_cert(vec![cert], key).unwrap();
                let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
                Box::new(connector.connect(address.ip().into(), tcp).await.ok()?)
            }
        };
        let received = Vec::new();
        Some(Self { stream, received })
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Option<()> {
        self.stream.write_all(bytes).await.ok()?;
        self.stream.flush().await.ok()
    }

    async fn fill(&mut self) -> Option<()> {
        let count = self.stream.read_buf(&mut self.received).await.ok()?;
        (count > 0).then_some(())
    }

    /// Removes and returns the next `count` bytes.
    pub(crate) async fn read(&mut self, count: usize) -> Option<Vec<u8>> {
        while self.received.len() < count {
            timeout(TIMEOUT, self.fill()).await.expect("a response")?;
        }
        Some(self.received.drain(..count).collect())
    }

    /// Removes and returns the bytes up to the end of `pattern`.
    pub(crate) async fn read_through(&mut self, pattern: &[u8]) -> Option<Vec<u8>> {
        let end = timeout(TIMEOUT, self.find(pattern)).await;
        self.read(end.expect("a response")?).await
    }

    /// Returns whether `pattern` has arrived, or does so `within` this time.
    pub(crate) async fn receives(&mut self, pattern: &[u8], within: Duration) -> bool {
        matches!(timeout(within, self.find(pattern)).await, Ok(Some(_)))
    }

    async fn find(&mut self, pattern: &[u8]) -> Option<usize> {
        // Unoptimized, a search with `windows` takes seconds after a large message.
        let pattern = Regex::new(&regex::escape(str::from_utf8(pattern).unwrap())).unwrap();
        loop {
            if let Some(found) = pattern.find(&self.received) {
                return Some(found.end());
            }
            self.fill().await?;
        }
    }

    pub(crate) async fn is_closed(&mut self, within: Duration) -> bool {
        let closed = async { while self.fill().await.is_some() {} };
        timeout(within, closed).await.is_ok()
    }
}
