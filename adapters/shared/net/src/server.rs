//! Accepts TLS connections, and keeps verifying their client certificates while they are open.

mod memory;
mod stream;

use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{Acceptor, ClientHello, ResolvesServerCertUsingSni, WebPkiClientVerifier};
use rustls::{CertificateError, HandshakeKind, ServerConfig};
use rustls_pki_types::{CertificateDer, UnixTime};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_rustls::LazyConfigAcceptor;
use tracing::error;
use weida_engine::access::account::Account;
use weida_engine::access::auth::Permit;
use weida_engine::adapter::refusal::LoggedCertificate;
use weida_engine::config::ServerTlsConfig;

pub(crate) use self::memory::HelloTooLong;
use self::memory::{RecordMeter, TlsMemory};
pub use self::stream::ServerStream;
use crate::certificate::not_after;
use crate::tls::{client_verifier, provider, read_identity};
use crate::{ClientCertificate, TlsError};

/// How often the system time is compared with a certificate's expiry. The system time can jump,
/// for example when a device without a real-time clock first reaches its time server.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The TLS configuration of a listener, which a reload can replace. Clones share it.
#[derive(Clone)]
pub struct ServerTls {
    active: Arc<watch::Sender<ActiveTls>>,
}

/// New certificates for a [`ServerTls`]. Dropping this value changes nothing.
#[derive(Debug)]
#[must_use = "the listener serves the old certificates until this is committed"]
pub struct PreparedTls {
    target: ServerTls,
    next: ActiveTls,
}

/// The content of a listener's TLS files.
#[derive(Debug, Clone)]
struct ActiveTls {
    config: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    /// A digest of the client CAs, the revocation lists and `client_auth`. Open connections are
    /// verified again only if it changes.
    trust: [u8; 32],
    /// Whether the files were unusable, so that every handshake fails.
    is_refusing: bool,
}

impl ActiveTls {
    fn refusing(alpn: Vec<Vec<u8>>) -> Self {
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
        server.alpn_protocols = alpn;
        Self {
            config: Arc::new(server),
            verifier: WebPkiClientVerifier::no_client_auth(),
            trust: [0; 32],
            is_refusing: true,
        }
    }

    fn load(config: &ServerTlsConfig, alpn: Vec<Vec<u8>>) -> Result<Self, TlsError> {
        let (verifier, trust) = client_verifier(config)?;
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_cert_resolver(read_identity(&config.cert_file, &config.key_file)?);
        server.alpn_protocols = alpn;
        server.ticketer = Ticketer::new()?;
        // rustls gives each TLS 1.3 ticket a nonce of 32 bytes. wolfSSL has room for 8 by default,
        // and ends the connection. So only TLS 1.2 resumes sessions.
        server.send_tls13_tickets = 0;
        Ok(Self {
            config: Arc::new(server),
            verifier,
            trust,
            is_refusing: false,
        })
    }
}

impl ServerTls {
    /// Reads the files of `config`. A client that offers none of the names in `alpn` is accepted
    /// without a name.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid.
    pub fn load(config: &ServerTlsConfig, alpn: &[&[u8]]) -> Result<Self, TlsError> {
        let alpn = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        let active = Arc::new(watch::Sender::new(ActiveTls::load(config, alpn)?));
        Ok(Self { active })
    }

    /// Like [`load`](Self::load), but logs an unusable file. The server then refuses every client
    /// until a reload finds usable files.
    #[must_use]
    pub fn load_or_refuse(config: &ServerTlsConfig, alpn: &[&[u8]]) -> Self {
        Self::load(config, alpn).unwrap_or_else(|error| {
            error!(code = "LIF040", err = %error, "TLS files are unusable, rejecting all clients");
            let alpn = alpn.iter().map(|protocol| protocol.to_vec()).collect();
            let active = Arc::new(watch::Sender::new(ActiveTls::refusing(alpn)));
            Self { active }
        })
    }

    /// Reads the files of `config` for a reload. The ALPN protocols stay the same.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid, unless the server already refuses every client.
    /// The active certificates stay in use.
    pub fn prepare_reload(&self, config: &ServerTlsConfig) -> Result<PreparedTls, TlsError> {
        let active = self.active.borrow().clone();
        let next = match ActiveTls::load(config, active.config.alpn_protocols.clone()) {
            Err(_) if active.is_refusing => active,
            loaded => loaded?,
        };
        Ok(PreparedTls {
            target: self.clone(),
            next,
        })
    }

    /// Performs the handshake with the active certificates. The caller sets the timeout.
    ///
    /// # Errors
    ///
    /// Fails if the handshake fails, or if it resumes a session whose client certificate is no
    /// longer valid.
    pub async fn accept<S>(&self, stream: S) -> io::Result<(ServerStream<S>, TlsClient)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.accept_with(stream, None).await
    }

    /// Like [`accept`](Self::accept), but within the limits of the listener that issued `permit`.
    pub(crate) async fn accept_with<S>(
        &self,
        stream: S,
        permit: Option<&Permit>,
    ) -> io::Result<(ServerStream<S>, TlsClient)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let active = self.active.borrow().clone();
        if active.is_refusing {
            return Err(io::Error::other("the listener's TLS files are unusable"));
        }
        let stream = RecordMeter::new(stream);
        let memory = Arc::clone(&stream.memory);
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        memory.lock().has_hello = true;
        let config = config_for(&hello.client_hello(), active.config);
        // `into_stream` already signs. Boxed, because each enclosing future would hold a copy.
        let exchange = Box::pin(async { hello.into_stream(config).await });
        let accepted = match permit {
            Some(permit) => permit.exchange_keys(exchange).await,
            None => exchange.await,
        };
        let stream = accepted.map_err(blame_clock)?;
        let (_, connection) = stream.get_ref();
        let chain: Arc<[_]> = connection.peer_certificates().unwrap_or_default().into();
        let client = TlsClient {
            listener: self.clone(),
            trust: active.trust,
            verified_at: SystemTime::now(),
            chain,
            memory,
        };
        // rustls takes the chain of a resumed session from the ticket, without verifying it.
        let is_resumed = connection.handshake_kind() == Some(HandshakeKind::Resumed);
        if is_resumed || self.active.borrow().trust != client.trust {
            let denied = |error| io::Error::new(io::ErrorKind::PermissionDenied, error);
            client.verify().map_err(denied)?;
        }
        Ok((ServerStream::new(stream), client))
    }
}

/// Turns ALPN off for a client that offers only other names, which rustls would refuse. A port has
/// one protocol, and device SDKs offer their vendor's name for it, such as `x-amzn-mqtt-ca`.
fn config_for(hello: &ClientHello<'_>, mut config: Arc<ServerConfig>) -> Arc<ServerConfig> {
    let is_known = |name: &[u8]| config.alpn_protocols.iter().any(|own| own == name);
    if hello.alpn().is_some_and(|mut names| !names.any(is_known)) {
        Arc::make_mut(&mut config).alpn_protocols.clear();
    }
    config
}

/// Names the system clock in the error for a client certificate that is not valid yet.
fn blame_clock(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        )) => io::Error::new(error.kind(), CertificateRejected::NotValidYet),
        _ => error,
    }
}

impl PreparedTls {
    /// Activates the certificates. If the client CAs or revocation lists have changed, each
    /// [`TlsClient::rejected`] verifies its client again.
    pub fn commit(self) {
        self.target.active.send_if_modified(|active| {
            let is_trust_changed = active.trust != self.next.trust;
            *active = self.next;
            is_trust_changed
        });
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls").finish_non_exhaustive()
    }
}

/// The reason why a listener no longer accepts the client of an established TLS connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CertificateRejected {
    /// A certificate of the chain has expired.
    #[error("the client certificate has expired")]
    Expired,
    /// A certificate of the chain is not valid yet.
    #[error("the client certificate is not valid yet; check the system clock")]
    NotValidYet,
    /// A certificate of the chain is on a revocation list.
    #[error("the client certificate has been revoked")]
    Revoked,
    /// The chain does not lead to a client CA.
    #[error("the client certificate is no longer trusted")]
    Untrusted,
    /// The client has presented no certificate.
    #[error("the listener now requires a client certificate")]
    Missing,
}

/// The client of an established TLS connection, with or without a certificate. Clones are cheap.
#[derive(Debug, Clone)]
pub struct TlsClient {
    listener: ServerTls,
    /// The [`ActiveTls::trust`] of the handshake.
    trust: [u8; 32],
    verified_at: SystemTime,
    chain: Arc<[CertificateDer<'static>]>,
    memory: Arc<Mutex<TlsMemory>>,
}

impl TlsClient {
    /// Charges the buffers of the client's stream to `account`, for as long as the stream exists.
    pub fn charge_to(&self, account: &Arc<Account>) {
        self.memory.lock().charge_to(account);
    }

    /// Sets whether the client's unfinished message has a turn. If so, its records do not wait for
    /// memory, because those of other clients may be waiting for this message.
    pub fn set_has_turn(&self, has_turn: bool) {
        self.memory.lock().has_turn = has_turn;
    }

    /// Returns whether a record of the client waits for memory.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.memory.lock().is_waiting
    }

    /// Parses the client's certificate, if it has presented one.
    #[must_use]
    pub fn certificate(&self) -> Option<ClientCertificate> {
        ClientCertificate::parse(self.chain.first()?)
    }

    /// Describes the client's certificate for the log of a refusal, if it has presented one.
    #[must_use]
    pub fn logged_certificate(&self) -> Option<LoggedCertificate> {
        let certificate = self.certificate()?;
        Some(LoggedCertificate {
            key: format!("sha256:{}", HEXLOWER.encode(certificate.spki_sha256())),
            subject: certificate.subject().map(str::to_owned),
        })
    }

    /// Returns the SHA-256 of the client's certificate, if it has presented one.
    #[must_use]
    pub fn digest(&self) -> Option<[u8; 32]> {
        Some(Sha256::digest(self.chain.first()?).into())
    }

    /// Verifies the client against the listener's current CAs and revocation lists, at the current
    /// time. This costs a signature check for each certificate and revocation list.
    ///
    /// # Errors
    ///
    /// Fails if a new handshake with the same certificates would fail.
    pub fn verify(&self) -> Result<(), CertificateRejected> {
        let verifier = Arc::clone(&self.listener.active.borrow().verifier);
        let Some((leaf, intermediates)) = self.chain.split_first() else {
            return if verifier.client_auth_mandatory() {
                Err(CertificateRejected::Missing)
            } else {
                Ok(())
            };
        };
        if !verifier.offer_client_auth() {
            return Err(CertificateRejected::Untrusted);
        }
        match verifier.verify_client_cert(leaf, intermediates, UnixTime::now()) {
            Ok(_) => Ok(()),
            Err(rustls::Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => Err(CertificateRejected::Expired),
            Err(rustls::Error::InvalidCertificate(CertificateError::Revoked)) => {
                Err(CertificateRejected::Revoked)
            }
            Err(_) => Err(CertificateRejected::Untrusted),
        }
    }

    /// Waits until the chain expires, or a reload withdraws the trust in it.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe, but a new call repeats the verification that an earlier reload
    /// caused. Create the future once per connection.
    pub async fn rejected(&self) -> CertificateRejected {
        let mut reloads = self.listener.active.subscribe();
        let mut trust = self.trust;
        let mut expiry = self.next_expiry(self.verified_at);
        loop {
            let now = SystemTime::now();
            let current = reloads.borrow_and_update().trust;
            if current != trust || expiry.is_some_and(|expiry| expiry <= now) {
                if let Err(reason) = self.verify() {
                    return reason;
                }
                trust = current;
                expiry = self.next_expiry(now);
            }
            let remaining = expiry.and_then(|expiry| expiry.duration_since(now).ok());
            let pause = remaining.unwrap_or_default().min(CLOCK_CHECK_INTERVAL);
            tokio::select! {
                // `self` owns the sender, so the channel stays open.
                _ = reloads.changed() => {}
                () = tokio::time::sleep(pause), if expiry.is_some() => {}
            }
        }
    }

    /// Returns the first time after `now` at which a certificate of the chain becomes invalid. A
    /// client may send certificates that the path does not need, so this only triggers a check.
    fn next_expiry(&self, now: SystemTime) -> Option<SystemTime> {
        let last_seconds = self.chain.iter().filter_map(|der| not_after(der));
        // The validity period includes `notAfter` (RFC 5280 §4.1.2.5).
        let ends = last_seconds.map(|second| second + Duration::from_secs(1));
        ends.filter(|end| *end > now).min()
    }
}

#[cfg(test)]
mod tests;
