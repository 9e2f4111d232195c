//! TLS configuration for clients and bindings, and extraction of the [`PeerIdentity`] from a
//! handshake.
//!
//! Every connection performs a full TLS 1.3 handshake with the provider that the Cargo features
//! select. The process-wide default provider is neither used nor installed. Session resumption and
//! 0-RTT are disabled, so every certificate is verified against the current trust. See
//! `docs/internals/wire-protocol.md#quic-and-tls`.

use std::fmt;
use std::sync::{Arc, OnceLock};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, ServerName};
use weida_core::identity::TransportProof;
use weida_core::{Error, Fingerprint, PeerIdentity, Result};

use crate::identity::{Identity, IdentitySource, leaf_fingerprint};
use crate::trust::{ClientTrust, Trust, TrustSource};

mod recheck;
#[cfg(test)]
mod tests;
mod verify;

pub(crate) use recheck::TrustCheck;
pub(crate) use verify::ClientVerifier;
use verify::ServerVerifier;

/// ALPN token of application connections.
pub const ALPN: &[u8] = b"weida/0";
/// ALPN token of consensus connections, which use the same framing but never carry application
/// traffic.
pub const RAFT_ALPN: &[u8] = b"weida-raft/0";

/// Maximum number of certificates in a retained peer chain.
pub(crate) const MAX_CHAIN_CERTS: usize = 8;
/// Maximum total DER size of a retained peer chain.
pub(crate) const MAX_CHAIN_BYTES: usize = 32 * 1024;
/// Maximum length of a peer's reason phrase that is included in an error.
const MAX_PEER_TEXT_BYTES: usize = 256;

/// The ALPN token of a binding or client. Each side uses exactly one, so a mismatch fails the
/// handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Alpn {
    /// `weida/0`: application connections.
    #[default]
    Weida,
    /// `weida-raft/0`: consensus connections.
    Raft,
}

impl Alpn {
    /// Returns the token's bytes.
    pub const fn token(self) -> &'static [u8] {
        match self {
            Self::Weida => ALPN,
            Self::Raft => RAFT_ALPN,
        }
    }
}

/// TLS configuration of a dialing endpoint.
///
/// Endpoints share a pooled connection only if their configurations are equal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClientTls {
    /// The server keys and certificate authorities to trust.
    pub trust: TrustSource,
    /// The client identity. With `None` the client is anonymous, and bindings that require client
    /// authentication reject it.
    pub identity: Option<IdentitySource>,
    /// The ALPN token to request.
    pub alpn: Alpn,
}

impl ClientTls {
    /// Creates an anonymous client configuration with `trust`.
    pub fn new(trust: impl Into<TrustSource>) -> Self {
        Self {
            trust: trust.into(),
            identity: None,
            alpn: Alpn::default(),
        }
    }

    /// Sets the identity to present if the server requests a certificate.
    ///
    /// ```no_run
    /// # async fn f(runtime: weida::Runtime) -> weida::Result<()> {
    /// use weida::{ClientTls, Identity, Trust};
    ///
    /// let identity = Identity::from_pem_file("client.pem");
    /// let pusher = runtime.pusher(ClientTls::new(Trust::by_address()).with_identity(identity));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_identity(mut self, identity: impl Into<IdentitySource>) -> Self {
        self.identity = Some(identity.into());
        self
    }

    /// Requests `alpn` instead of [`Alpn::Weida`].
    #[must_use]
    pub fn with_alpn(mut self, alpn: Alpn) -> Self {
        self.alpn = alpn;
        self
    }
}

impl From<Trust> for ClientTls {
    fn from(trust: Trust) -> Self {
        Self::new(trust)
    }
}

impl From<TrustSource> for ClientTls {
    fn from(trust: TrustSource) -> Self {
        Self::new(trust)
    }
}

/// TLS configuration of a binding.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServerTls {
    /// The server identity, which is read for each handshake.
    pub identity: IdentitySource,
    /// The client keys to accept. If set, clients must authenticate, except with
    /// [`ClientTrust::AnyKeyOrNone`]. With `None`, no certificate is requested and all clients are
    /// anonymous.
    pub client_trust: Option<ClientTrust>,
    /// The ALPN token to offer.
    pub alpn: Alpn,
}

impl ServerTls {
    /// Creates a configuration that serves `identity` and accepts anonymous clients.
    pub fn new(identity: impl Into<IdentitySource>) -> Self {
        Self {
            identity: identity.into(),
            client_trust: None,
            alpn: Alpn::default(),
        }
    }

    /// Requires clients to authenticate with a key that a [`Trust`] or [`TrustSource`] accepts, or
    /// with any key for [`ClientTrust::AnyKey`].
    ///
    /// ```no_run
    /// # async fn f(listener: weida::Listener, client_key: weida::Fingerprint)
    /// # -> weida::Result<()> {
    /// use weida::{Identity, ServerTls, Trust};
    ///
    /// let identity = Identity::from_pem_file("server.pem");
    /// let tls = ServerTls::new(identity).require_client(Trust::pin(client_key));
    /// let _binding = listener.bind_quic(([0, 0, 0, 0], 7443).into(), tls).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn require_client(mut self, trust: impl Into<ClientTrust>) -> Self {
        self.client_trust = Some(trust.into());
        self
    }

    /// Offers `alpn` instead of [`Alpn::Weida`].
    #[must_use]
    pub fn with_alpn(mut self, alpn: Alpn) -> Self {
        self.alpn = alpn;
        self
    }
}

impl From<Identity> for ServerTls {
    fn from(identity: Identity) -> Self {
        Self::new(identity)
    }
}

impl From<IdentitySource> for ServerTls {
    fn from(identity: IdentitySource) -> Self {
        Self::new(identity)
    }
}

/// The DER certificate chain that a peer presented, leaf first.
///
/// Only the leaf's public key is guaranteed to belong to the peer. The application must validate
/// any other content itself. A chain has at most 8 certificates and 32 KiB, and is cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct PeerChain(Arc<[CertificateDer<'static>]>);

impl PeerChain {
    fn within_bounds(chain: &[CertificateDer<'static>]) -> Option<Self> {
        let (leaf, rest) = chain.split_first()?;
        chain_fits(leaf, rest).then(|| Self(chain.into()))
    }

    /// Returns the leaf certificate, whose public key identifies the peer.
    pub fn leaf(&self) -> &[u8] {
        &self.0[0]
    }

    /// Iterates over the certificates, leaf first.
    pub fn certs(&self) -> impl ExactSizeIterator<Item = &[u8]> + '_ {
        self.0.iter().map(|cert| &**cert)
    }
}

impl fmt::Debug for PeerChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes: usize = self.certs().map(<[u8]>::len).sum();
        f.debug_struct("PeerChain")
            .field("certs", &self.0.len())
            .field("bytes", &bytes)
            .finish()
    }
}

/// Returns whether a chain is within the limits for being retained.
fn chain_fits(leaf: &CertificateDer<'_>, rest: &[CertificateDer<'_>]) -> bool {
    let bytes = rest.iter().fold(leaf.len(), |sum, cert| sum + cert.len());
    rest.len() < MAX_CHAIN_CERTS && bytes <= MAX_CHAIN_BYTES
}

/// The TLS parameters of one connection attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DialTlsParams<'a> {
    /// The endpoint's TLS configuration.
    pub(crate) tls: &'a ClientTls,
    /// The key in the dialed address, which overrides pins and anchors.
    pub(crate) address_key: Option<Fingerprint>,
    /// On a reconnect, the key of the first connection. It is required in addition to the trust
    /// check.
    pub(crate) previous_key: Option<Fingerprint>,
}

/// The TLS configuration and certificate verifier of one connection attempt.
pub(crate) struct DialCrypto {
    /// For `quinn::ClientConfig::new`.
    pub(crate) config: Arc<QuicClientConfig>,
    verifier: Arc<ServerVerifier>,
}

impl DialCrypto {
    /// Returns the server key that the verifier rejected, if any.
    pub(crate) fn rejected_key(&self) -> Option<Fingerprint> {
        self.verifier.rejected_key()
    }

    /// Converts a failed handshake to [`Error::Untrusted`] if the server's key was rejected, or to
    /// [`Error::Tls`] for another TLS failure on either side. Returns `None` for errors unrelated
    /// to TLS.
    pub(crate) fn failure(&self, error: &quinn::ConnectionError) -> Option<Error> {
        match self.rejected_key() {
            Some(presented) => Some(Error::Untrusted(presented)),
            None => handshake_failure(error),
        }
    }
}

/// Builds the TLS configuration for one connection attempt from the current identity and trust.
///
/// # Errors
///
/// Fails if the trust is empty and the address has no key, or if credentials fail
/// to load.
pub(crate) fn client_crypto(dial: DialTlsParams<'_>) -> Result<DialCrypto> {
    let verifier = Arc::new(ServerVerifier::new(&dial)?);
    let builder = rustls::ClientConfig::builder_with_provider(Arc::clone(provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(invalid_config)?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone());
    let mut config = match &dial.tls.identity {
        None => builder.with_no_client_auth(),
        Some(source) => {
            let presented = source.loaded_identity()?.certified;
            builder.with_client_cert_resolver(Arc::new(FixedClientCert(presented)))
        }
    };
    config.alpn_protocols = vec![dial.tls.alpn.token().to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    config.enable_early_data = false;
    let config = QuicClientConfig::try_from(config).map_err(invalid_config)?;
    Ok(DialCrypto {
        config: Arc::new(config),
        verifier,
    })
}

/// The TLS configuration of a binding, and its verifier if clients must authenticate.
pub(crate) struct ServerCrypto {
    pub(crate) config: Arc<QuicServerConfig>,
    pub(crate) verifier: Option<Arc<ClientVerifier>>,
}

/// Builds the TLS configuration of a binding. Identity and trust are read for each handshake, so
/// changing them needs no rebind.
///
/// # Errors
///
/// Fails if credentials fail to load or the client trust is empty.
pub(crate) fn server_crypto(tls: &ServerTls) -> Result<ServerCrypto> {
    tls.identity.loaded_identity()?;
    let builder = rustls::ServerConfig::builder_with_provider(Arc::clone(provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(invalid_config)?;
    let verifier = tls.client_trust.clone().map(ClientVerifier::new);
    let verifier = verifier.transpose()?.map(Arc::new);
    let builder = match verifier.clone() {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier),
    };
    let mut config = builder.with_cert_resolver(Arc::new(CurrentServerCert(tls.identity.clone())));
    config.alpn_protocols = vec![tls.alpn.token().to_vec()];
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    let config = QuicServerConfig::try_from(config).map_err(invalid_config)?;
    Ok(ServerCrypto {
        config: Arc::new(config),
        verifier,
    })
}

/// Returns the TLS server name for `host`, removing the brackets of an IPv6 literal. Only DNS names
/// are sent as SNI.
///
/// # Errors
///
/// Returns [`Error::InvalidAddress`] if `host` is neither a DNS name nor an IP address.
pub(crate) fn server_name(host: &str) -> Result<&str> {
    let bare = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(host);
    match ServerName::try_from(bare) {
        Ok(_) => Ok(bare),
        Err(_) => Err(Error::InvalidAddress(format!(
            "{host:?} is neither a DNS name nor an IP address"
        ))),
    }
}

/// Returns the authenticated peer and, if within the size limits, its certificate chain. Both are
/// `None` for an anonymous client.
///
/// This is the only function that creates a [`PeerIdentity::Key`]. The handshake must be complete,
/// so that the peer's `CertificateVerify` has been checked.
pub(crate) fn authenticated_peer(
    connection: &quinn::Connection,
) -> (Option<PeerIdentity>, Option<PeerChain>) {
    let chain = connection
        .peer_identity()
        .and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    let Some(chain) = chain else {
        return (None, None);
    };
    let Some(fingerprint) = chain.first().and_then(|leaf| leaf_fingerprint(leaf).ok()) else {
        return (None, None);
    };
    let proof = TransportProof::HandshakeKey(fingerprint);
    #[expect(
        clippy::disallowed_methods,
        reason = "the TLS handshake verified this key"
    )]
    let peer = PeerIdentity::__from_proof_verified_by_the_transport(proof);
    (Some(peer), PeerChain::within_bounds(&chain))
}

/// Returns [`Error::Tls`] if `error` is a TLS failure on either side.
pub(crate) fn handshake_failure(error: &quinn::ConnectionError) -> Option<Error> {
    let (code, reason) = match error {
        quinn::ConnectionError::TransportError(error) => (error.code, error.reason.clone()),
        quinn::ConnectionError::ConnectionClosed(close) => (
            close.error_code,
            String::from_utf8_lossy(&close.reason).into_owned(),
        ),
        quinn::ConnectionError::VersionMismatch
        | quinn::ConnectionError::ApplicationClosed(_)
        | quinn::ConnectionError::Reset
        | quinn::ConnectionError::TimedOut
        | quinn::ConnectionError::LocallyClosed
        | quinn::ConnectionError::CidsExhausted => return None,
    };
    let alert = alert(code)?;
    let description = match alert {
        42 => "bad certificate",
        48 => "unknown certificate authority",
        49 => "access denied",
        116 => "the peer requires a client certificate",
        120 => "the peer does not support this protocol (ALPN)",
        _ => "handshake failed",
    };
    let mut text = format!("{description} (alert {alert})");
    if !reason.is_empty() {
        let len = reason.floor_char_boundary(MAX_PEER_TEXT_BYTES.min(reason.len()));
        text.push_str(": ");
        text.extend(reason[..len].escape_debug());
    }
    Some(Error::Tls(text))
}

/// Returns whether the peer sent the generic `handshake_failure` alert. It does so if it cannot
/// load its trust configuration, which may be temporary.
pub(crate) fn is_transient_failure(error: &quinn::ConnectionError) -> bool {
    match error {
        quinn::ConnectionError::ConnectionClosed(close) => {
            alert(close.error_code) == Some(HANDSHAKE_FAILURE)
        }
        _ => false,
    }
}

/// Returns whether the peer sent an alert about our certificate (RFC 8446 §6.2).
pub(crate) fn is_distrusted(error: &quinn::ConnectionError) -> bool {
    matches!(error, quinn::ConnectionError::ConnectionClosed(close)
        if matches!(alert(close.error_code), Some(42..=46 | 48 | 49)))
}

/// The generic TLS `handshake_failure` alert.
const HANDSHAKE_FAILURE: u64 = 40;

/// Extracts the TLS alert from a QUIC error code in the range 0x0100..=0x01ff (RFC 9001 §4.8).
fn alert(code: quinn::TransportErrorCode) -> Option<u64> {
    u64::from(code)
        .checked_sub(0x100)
        .filter(|alert| *alert < 0x100)
}

/// Returns the crypto provider without installing it as the process default.
#[cfg_attr(
    not(feature = "aws-lc-rs"),
    expect(deprecated, reason = "the program has chosen `ring`")
)]
pub(crate) fn provider() -> &'static Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    PROVIDER.get_or_init(|| Arc::new(crate::crypto::provider::default_provider()))
}

fn invalid_config(error: impl fmt::Display) -> Error {
    Error::Tls(format!("invalid TLS configuration: {error}"))
}

/// Presents a fixed client certificate, regardless of the server's CA hints.
#[derive(Debug)]
struct FixedClientCert(Arc<CertifiedKey>);

impl rustls::client::ResolvesClientCert for FixedClientCert {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _sigschemes: &[rustls::SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Presents the current certificate of an identity source.
#[derive(Debug)]
struct CurrentServerCert(IdentitySource);

impl rustls::server::ResolvesServerCert for CurrentServerCert {
    fn resolve(&self, _hello: rustls::server::ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0
            .loaded_identity()
            .ok()
            .map(|material| material.certified)
    }
}
