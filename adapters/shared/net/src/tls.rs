//! Builds rustls configurations from PEM files.
//!
//! Every configuration offers TLS 1.2 and 1.3 with the `aws-lc-rs` provider. The process-wide
//! default provider is neither used nor set.

mod client_verifier;
mod revocation;
pub(crate) mod verifier;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::WantsClientCert;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::VerifierBuilderError;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ConfigBuilder, InconsistentKeys, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use weida_engine::config::{Alpn, ClientTlsConfig, MIB, files};

pub(crate) use self::client_verifier::client_verifier;
pub use self::revocation::{UnusableList, revocation_list_expiry};
use self::verifier::BrokerVerifier;
use crate::InvalidPin;
use crate::certificate::{not_after, not_before, public_key};

/// The reason why TLS could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file could not be read.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// A file is malformed or lacks the expected PEM section.
    #[error("{} contains no valid PEM {expected}", path.display())]
    Pem {
        /// The file.
        path: PathBuf,
        /// The kind of section, such as `certificate`.
        expected: &'static str,
    },
    /// A private key needs a passphrase.
    #[error("the private key in {} is encrypted", .0.display())]
    EncryptedKey(PathBuf),
    /// The certificate of the private key is in the chain, but not at its start.
    #[error("the chain is in the wrong order: the key's certificate is number {0}, not the first")]
    ChainOrder(usize),
    /// A revocation list that is in effect cannot be used.
    #[error("cannot use a revocation list in {}: {problem}", path.display())]
    RevocationList {
        /// The file.
        path: PathBuf,
        /// What is wrong with the list.
        problem: UnusableList,
    },
    /// A key or certificate is unusable.
    #[error("invalid certificate or key: {0}")]
    Rustls(#[from] rustls::Error),
    /// The client CAs or revocation lists are unusable.
    #[error("invalid client CA or revocation list: {0}")]
    Verifier(#[from] VerifierBuilderError),
    /// An entry of `tls.pin` is invalid.
    #[error("invalid pin: {0}")]
    Pin(#[from] InvalidPin),
}

/// Builds the configuration of an HTTPS client. Without a `ca_file`, it trusts the system's root
/// certificates.
///
/// # Errors
///
/// Fails if a file is unreadable or invalid.
pub fn client_config(
    config: Option<&ClientTlsConfig>,
    alpn: &[&[u8]],
) -> Result<ClientConfig, TlsError> {
    let roots = match config.and_then(|config| config.ca_file.as_deref()) {
        Some(path) => read_roots(path)?,
        None => system_roots(),
    };
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    finish_client(builder, config, alpn)
}

/// Builds the configuration of a broker connection, which also applies `pin` and `alpn`.
/// `protocol_alpn` is offered if `alpn` is `true`. The caller applies `server_name`.
///
/// Pass a failed handshake to [`Disconnect::from_tls_error`](crate::Disconnect::from_tls_error).
///
/// # Errors
///
/// Fails if a file is unreadable or invalid, or if a pin is invalid.
pub fn broker_config(
    config: Option<&ClientTlsConfig>,
    protocol_alpn: &[&[u8]],
) -> Result<ClientConfig, TlsError> {
    let default = ClientTlsConfig::default();
    let config = config.unwrap_or(&default);
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(BrokerVerifier::new(config)?));
    match &config.alpn {
        Alpn::Off => finish_client(builder, Some(config), &[]),
        Alpn::Protocol => finish_client(builder, Some(config), protocol_alpn),
        Alpn::Name(name) => finish_client(builder, Some(config), &[name.as_bytes()]),
    }
}

fn finish_client(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    config: Option<&ClientTlsConfig>,
    alpn: &[&[u8]],
) -> Result<ClientConfig, TlsError> {
    let identity = config.and_then(|tls| tls.cert_file.as_deref().zip(tls.key_file.as_deref()));
    let mut client = match identity {
        Some((chain, key)) => builder.with_client_cert_resolver(read_identity(chain, key)?),
        None => builder.with_no_client_auth(),
    };
    client.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(client)
}

pub(crate) fn system_roots() -> RootCertStore {
    // A system store often has a few certificates that rustls cannot parse.
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

pub(crate) fn read_identity(chain: &Path, key: &Path) -> Result<Arc<SingleCertAndKey>, TlsError> {
    let identity = certified_key(read_certificates(chain)?, read_private_key(key)?)?;
    Ok(Arc::new(identity.into()))
}

/// Pairs a chain with its key. Unlike rustls's own constructor, this accepts X.509 version 1: it
/// is the peer that decides whether to trust the certificate.
pub(crate) fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, TlsError> {
    let key = provider().key_provider.load_private_key(key)?;
    let is_of_key =
        |certificate: &CertificateDer<'_>| key.public_key().as_deref() == public_key(certificate);
    match chain.iter().position(is_of_key) {
        Some(0) => Ok(CertifiedKey::new(chain, key)),
        Some(index) => Err(TlsError::ChainOrder(index + 1)),
        None => Err(TlsError::Rustls(InconsistentKeys::KeyMismatch.into())),
    }
}

/// Reads all certificates of a PEM file.
///
/// # Errors
///
/// Fails if the file is unreadable, malformed, or has no certificate.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_pem(path, "certificate")
}

/// Reads the first private key of a PEM file.
///
/// # Errors
///
/// Fails if the file is unreadable, malformed, or has no private key.
pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    Ok(read_pem(path, "private key")?.swap_remove(0))
}

fn read_roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots.add(certificate)?;
    }
    Ok(roots)
}

fn read_pem<T: PemObject>(path: &Path, expected: &'static str) -> Result<Vec<T>, TlsError> {
    let bytes = files::read_small(path, MIB).map_err(|error| TlsError::Read {
        path: path.into(),
        error,
    })?;
    parse_pem(&bytes, path, expected)
}

/// Parses all sections of type `T`. There is at least one.
pub(crate) fn parse_pem<T: PemObject>(
    bytes: &[u8],
    path: &Path,
    expected: &'static str,
) -> Result<Vec<T>, TlsError> {
    let text = files::text_file::decode_pem(bytes);
    match T::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<T>, _>>() {
        Ok(sections) if !sections.is_empty() => Ok(sections),
        // PKCS #8 has the word in its label, and OpenSSL's older format in a header.
        _ if expected == "private key" && text.contains("ENCRYPTED") => {
            Err(TlsError::EncryptedKey(path.into()))
        }
        _ => Err(TlsError::Pem {
            path: path.into(),
            expected,
        }),
    }
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Returns when the first certificate of a PEM file expires, or `None` if the file is unusable.
#[must_use]
pub fn certificate_expiry(path: &Path) -> Option<SystemTime> {
    not_after(read_certificates(path).ok()?.first()?)
}

/// Returns when the first certificate of a PEM file becomes valid, or `None` if the file is unusable.
#[must_use]
pub fn certificate_start(path: &Path) -> Option<SystemTime> {
    not_before(read_certificates(path).ok()?.first()?)
}

/// Returns when the last of the authorities in a PEM file expires, or `None` if the file is unusable.
#[must_use]
pub fn authority_expiry(path: &Path) -> Option<SystemTime> {
    let authorities = read_certificates(path).ok()?;
    authorities.iter().filter_map(|der| not_after(der)).max()
}

#[cfg(test)]
mod tests {
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls_pki_types::UnixTime;

    use super::*;

    /// Each file is from OpenSSL, and has a certificate for `localhost` and then its CA.
    #[test]
    fn certificates_are_accepted_only_with_their_signature() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/ecdsa");
        for name in "p256-sha512 p384-sha512 p521-sha256 p521-sha384 p521-sha512".split(' ') {
            let chain = read_certificates(&folder.join(format!("{name}.pem"))).unwrap();
            let mut roots = RootCertStore::empty();
            roots.add(chain[1].clone()).unwrap();
            let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
            let verifier = verifier.build().unwrap();
            let host = "localhost".try_into().unwrap();
            let verify = |der: &[u8]| {
                verifier.verify_server_cert(&der.into(), &[], &host, &[], UnixTime::now())
            };
            verify(&chain[0]).expect(name);
            let mut forged = chain[0].to_vec();
            *forged.last_mut().unwrap() ^= 1;
            verify(&forged).expect_err(name);
        }
    }
}
