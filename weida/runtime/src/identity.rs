//! The local identity: a private key, its certificate chain and its fingerprint.
//!
//! Peers are identified by their public key; the certificate exists because TLS requires one.
//! [`IdentitySource`] handles rotation, `trust.rs` decides which peers to accept, and `tls.rs`
//! builds the TLS configurations. See `docs/internals/wire-protocol.md#identity`.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use weida_core::{Error, Fingerprint, Result, text_file};
use zeroize::Zeroizing;

use crate::reset::ResetKey;

mod events;
mod files;
mod generate;
mod key_file;
mod pem;
mod source;
#[cfg(test)]
mod tests;

pub use events::{IdentityEvent, IdentityEvents};
pub use files::FilesOptions;
pub use source::{IdentitySource, WeakIdentitySource};

pub(crate) use events::IdentityEventSender;

/// A source of PEM data.
///
/// In-memory bytes are zeroized when dropped.
#[derive(Clone)]
pub enum Pem {
    /// PEM bytes already in memory.
    Bytes(Zeroizing<Vec<u8>>),
    /// A PEM file, read when the TLS configuration is built.
    File(PathBuf),
}

impl Pem {
    /// Returns the text for the PEM parser, reading the file if necessary.
    pub(crate) fn load(&self) -> Result<Zeroizing<Vec<u8>>> {
        let bytes = match self {
            Self::Bytes(bytes) => bytes.clone(),
            Self::File(path) => std::fs::read(path).map(Zeroizing::new).map_err(|source| {
                let path = path.clone();
                Error::PemFile { path, source }
            })?,
        };
        let text = text_file::decode_pem(&bytes).into_owned();
        Ok(Zeroizing::new(text.into_bytes()))
    }
}

/// Omits the bytes, which may contain a private key.
impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes(_) => f.write_str("Pem::Bytes(..)"),
            Self::File(path) => f.debug_tuple("Pem::File").field(path).finish(),
        }
    }
}

impl PartialEq for Pem {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Bytes(left), Self::Bytes(right)) => left.as_slice() == right.as_slice(),
            (Self::File(left), Self::File(right)) => left == right,
            (Self::Bytes(_), Self::File(_)) | (Self::File(_), Self::Bytes(_)) => false,
        }
    }
}

impl Eq for Pem {}

impl Hash for Pem {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self {
            Self::Bytes(bytes) => {
                0u8.hash(state);
                bytes.as_slice().hash(state);
            }
            Self::File(path) => {
                1u8.hash(state);
                path.hash(state);
            }
        }
    }
}

impl From<PathBuf> for Pem {
    fn from(path: PathBuf) -> Self {
        Self::File(path)
    }
}

/// A certificate chain and its private key.
///
/// Peers pin the [fingerprint](Identity::fingerprint), which is a digest of the public key. It does
/// not change when the certificate is renewed with the same key.
///
/// ```
/// use weida::Identity;
///
/// let identity = Identity::generate()?;
/// let restored = Identity::from_pem(identity.to_pem()?, identity.to_pem()?);
/// assert_eq!(identity.fingerprint()?, restored.fingerprint()?);
/// # Ok::<(), weida::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The certificate chain, leaf first.
    pub cert_chain: Pem,
    /// The private key.
    pub key: Pem,
}

impl Identity {
    /// Generates a self-signed ECDSA P-256 identity in memory, valid from 1975 to 4096.
    ///
    /// The certificate contains no names, so peers can trust it only by fingerprint. To keep the
    /// identity across restarts, use [`Identity::load_or_create`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Tls`] if key generation or signing fails.
    pub fn generate() -> Result<Self> {
        generate::self_signed(Vec::new())
    }

    /// Generates a self-signed identity for `names` (DNS names or IP addresses). Peers can also use
    /// its certificate as a trust anchor and verify the host name.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Tls`] if a name is invalid or signing fails.
    pub fn generate_for(names: impl IntoIterator<Item = impl Into<String>>) -> Result<Self> {
        generate::self_signed(names.into_iter().map(Into::into).collect())
    }

    /// Loads the identity in the file at `path`. If there is no such file, generates an identity
    /// and stores it there, readable only by its owner. This call blocks.
    ///
    /// ```
    /// # let folder = tempfile::tempdir()?;
    /// # let path = folder.path().join("me.pem");
    /// let created = weida::Identity::load_or_create(&path)?;
    /// let loaded = weida::Identity::load_or_create(&path)?;
    /// assert_eq!(created.fingerprint()?, loaded.fingerprint()?);
    /// # Ok::<(), weida::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] or [`Error::PemFile`] if the file cannot be created or read, and
    /// [`Error::Tls`] if it is not a valid identity or other users have access to it.
    /// An existing file is never replaced.
    pub fn load_or_create(path: impl AsRef<std::path::Path>) -> Result<Self> {
        key_file::load_or_create(path.as_ref())
    }

    /// Creates an identity from PEM data in memory.
    ///
    /// Both arguments may be the same document, because unrelated sections are skipped. An owned
    /// `Vec` or `String` is moved without copying and zeroized on drop. A borrowed buffer is
    /// copied, and the caller remains responsible for zeroizing the original.
    pub fn from_pem(cert_chain: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        Self {
            cert_chain: Pem::Bytes(Zeroizing::new(cert_chain.into())),
            key: Pem::Bytes(Zeroizing::new(key.into())),
        }
    }

    /// Creates an identity from a certificate file and a key file. The files are read on use.
    pub fn from_pem_files(cert_chain: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self {
            cert_chain: Pem::File(cert_chain.into()),
            key: Pem::File(key.into()),
        }
    }

    /// Creates an identity from one file that contains both chain and key, as produced by
    /// [`Identity::to_pem`].
    pub fn from_pem_file(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        Self::from_pem_files(path.clone(), path)
    }

    /// Returns the fingerprint of the public key, which peers can pin.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PemFile`] if the chain cannot be read, and
    /// [`Error::Tls`] if it is invalid.
    pub fn fingerprint(&self) -> Result<Fingerprint> {
        let chain = self.load_chain()?;
        leaf_fingerprint(&chain[0])
    }

    /// Returns the certificate chain as PEM. It contains no private key and may be published.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PemFile`] if the chain cannot be read, and
    /// [`Error::Tls`] if it is invalid.
    pub fn certificate_pem(&self) -> Result<String> {
        let mut out = String::new();
        for cert in self.load_chain()? {
            pem::encode_into(&mut out, "CERTIFICATE", &cert);
        }
        Ok(out)
    }

    /// Returns the certificate chain and the private key as one PEM document.
    ///
    /// The result is not zeroized automatically. Wrap it in `zeroize::Zeroizing`, and store it in a
    /// file that only its owner can read.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PemFile`] if the chain or the key cannot be read, and
    /// [`Error::Tls`] if it is invalid.
    pub fn to_pem(&self) -> Result<String> {
        let mut out = self.certificate_pem()?;
        let key = SecretKey(self.load_key()?);
        // Reserve first, so that a reallocation cannot leave a copy of the key in freed memory.
        out.reserve(pem::encoded_len("RSA PRIVATE KEY", key.der().len()));
        pem::encode_into(&mut out, key.label(), key.der());
        Ok(out)
    }

    /// Loads the chain, leaf first. The result is never empty.
    fn load_chain(&self) -> Result<Vec<CertificateDer<'static>>> {
        let pem = self.cert_chain.load()?;
        let chain = CertificateDer::pem_slice_iter(&pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| Error::Tls("certificate chain is not valid PEM".into()))?;
        if chain.is_empty() {
            return Err(Error::Tls(
                "no certificate found in the certificate PEM".into(),
            ));
        }
        Ok(chain)
    }

    fn load_key(&self) -> Result<PrivateKeyDer<'static>> {
        let pem = self.key.load()?;
        // Discard the parser's error, because it could quote the key.
        PrivateKeyDer::from_pem_slice(&pem)
            .map_err(|_| Error::Tls("no private key found in the key PEM".into()))
    }

    /// Loads the chain and the key, and checks that they match.
    pub(crate) fn load(&self) -> Result<LoadedIdentity> {
        let chain = self.load_chain()?;
        let fingerprint = leaf_fingerprint(&chain[0])?;
        let key = SecretKey(self.load_key()?);
        let signer = crate::crypto::provider::sign::any_supported_type(&key.0).map_err(|_| {
            let text = "unsupported private key; use ECDSA (a named curve: P-256 or P-384), \
                        Ed25519 or RSA (2048 to 4096 bits)";
            Error::Tls(text.into())
        })?;
        let certified = CertifiedKey::new(chain, signer);
        certified
            .keys_match()
            .map_err(|_| Error::Tls("private key does not match the certificate".into()))?;
        Ok(LoadedIdentity {
            fingerprint,
            certified: Arc::new(certified),
            key: Arc::new(key),
        })
    }
}

/// A DER private key that is zeroized on drop.
struct SecretKey(PrivateKeyDer<'static>);

impl SecretKey {
    fn der(&self) -> &[u8] {
        self.0.secret_der()
    }

    fn label(&self) -> &'static str {
        match &self.0 {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        }
    }
}

impl Drop for SecretKey {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.0);
    }
}

/// A parsed and validated identity, ready for TLS handshakes.
#[derive(Clone)]
pub(crate) struct LoadedIdentity {
    /// Digest of the leaf's public key.
    pub(crate) fingerprint: Fingerprint,
    /// The chain and signing key for rustls.
    pub(crate) certified: Arc<CertifiedKey>,
    key: Arc<SecretKey>,
}

impl LoadedIdentity {
    /// Derives the stateless reset key for a binding at `addr`.
    pub(crate) fn reset_key(&self, addr: SocketAddr) -> ResetKey {
        ResetKey::new(self.key.der(), addr)
    }
}

impl fmt::Debug for LoadedIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoadedIdentity")
            .field("fingerprint", &self.fingerprint)
            .finish_non_exhaustive()
    }
}

/// Returns the SHA-256 digest of a certificate's DER SubjectPublicKeyInfo, including the outer
/// SEQUENCE.
///
/// # Errors
///
/// Returns [`Error::Tls`] if webpki cannot parse the certificate.
pub(crate) fn leaf_fingerprint(leaf: &CertificateDer<'_>) -> Result<Fingerprint> {
    let parsed = webpki::EndEntityCert::try_from(leaf)
        .map_err(|_| Error::Tls("leaf certificate cannot be parsed".into()))?;
    Ok(Fingerprint::of_spki(&parsed.subject_public_key_info()))
}
