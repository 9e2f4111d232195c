//! From an address to an open stream: every address of a name, then TLS. [gateway 2.5: resolve_all] [mqtt 13: TLS]

use std::future::Future;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::config::{Broker, BrokerAddr, BrokerTls};
use crate::error::TlsError;
use crate::io::{certificates, pem, prepare};

/// Between the first and the next address of one name.
const STAGGER: Duration = Duration::from_millis(250);

/// How a stream to a broker is made; tests make theirs in memory.
pub(super) trait Dial: Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    fn dial(
        &self,
        broker: &Broker,
        addr: &BrokerAddr,
    ) -> impl Future<Output = Result<Self::Stream, DialError>> + Send;
}

/// Why there is no stream.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    /// No such name, or nobody answers there.
    #[error("the broker cannot be reached")]
    Unreachable(#[source] io::Error),
    /// It took longer than `connect_timeout`.
    #[error("the connection attempt timed out (connect_timeout)")]
    TooSlow,
    /// Our own files.
    #[error("failed to load the TLS files for this broker")]
    Files(#[source] TlsError),
    /// The broker's certificate, or what it thinks of ours.
    #[error("the TLS handshake failed")]
    Handshake(#[source] io::Error),
}

/// TCP, with TLS where the address asks for it.
#[derive(Debug)]
pub(super) struct Tcp;

impl Dial for Tcp {
    type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

    async fn dial(&self, broker: &Broker, addr: &BrokerAddr) -> Result<Self::Stream, DialError> {
        let opened = async {
            let socket = connect(&addr.host, addr.port)
                .await
                .map_err(DialError::Unreachable)?;
            prepare(&socket);
            if !addr.tls {
                return Ok(Either::Left(socket));
            }
            let config = client_config(&broker.tls).map_err(DialError::Files)?;
            let name = broker.tls.server_name.as_deref().unwrap_or(&addr.host);
            let name = ServerName::try_from(name.to_owned())
                .map_err(|error| DialError::Handshake(io::Error::other(error)))?;
            let stream = TlsConnector::from(Arc::new(config)).connect(name, socket);
            let stream = stream.await.map_err(DialError::Handshake)?;
            Ok(Either::Right(Box::new(stream)))
        };
        timeout(broker.connect_timeout, opened)
            .await
            .unwrap_or(Err(DialError::TooSlow))
    }
}

/// The first address that answers; a silent one does not hold up the others.
async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let found = lookup_host((host, port)).await;
    // The system has no kind of its own for a name that is not known.
    let mut rest = found.map_err(|error| io::Error::new(io::ErrorKind::NotFound, error))?;
    let mut attempts = FuturesUnordered::new();
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    let mut more = true;
    loop {
        match rest.next().filter(|_| more) {
            Some(addr) => attempts.push(TcpStream::connect(addr)),
            None => more = false,
        }
        if attempts.is_empty() {
            return Err(last);
        }
        tokio::select! {
            Some(done) = attempts.next() => match done {
                Ok(socket) => return Ok(socket),
                Err(error) => last = error,
            },
            () = sleep(STAGGER), if more => {}
        }
    }
}

/// TLS 1.2 and 1.3 with the anchors of the file or of the system.
fn client_config(tls: &BrokerTls) -> Result<ClientConfig, TlsError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let versions = [&rustls::version::TLS13, &rustls::version::TLS12];
    let mut roots = RootCertStore::empty();
    match &tls.ca_file {
        Some(path) => {
            for anchor in certificates(path, "anchors")? {
                roots.add(anchor)?;
            }
        }
        None => {
            // Some of the system's may be odd; whoever needs one of those names a file.
            let (_added, _ignored) =
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
    }
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions)?
        .with_root_certificates(roots);
    let mut config = match (&tls.cert_file, &tls.key_file) {
        (Some(chain), Some(key)) => {
            let chain = certificates(chain, "certificates")?;
            builder.with_client_auth_cert(chain, private_key(key)?)?
        }
        _ => builder.with_no_client_auth(),
    };
    if tls.alpn {
        config.alpn_protocols = vec![b"mqtt".to_vec()];
    }
    Ok(config)
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_file(path).map_err(|source| pem(path, "a private key", source))
}
