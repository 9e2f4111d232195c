//! The keys of an issuer, from PEM or a JSON Web Key Set (RFC 7517).

use aws_lc_rs::digest::{SHA256, digest};
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Header};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, SubjectPublicKeyInfoDer, alg_id};
use serde::Deserialize;
use serde_json::{Map, Value};
use weida_engine::config::files::text_file;
use x509_cert::der::{Any, Decode as _};
use x509_cert::spki::SubjectPublicKeyInfoRef;

/// The shortest HMAC secret (RFC 7518 §3.2).
pub(crate) const MIN_SECRET_BYTES: usize = 32;

/// The most keys of one issuer. A token without a key ID is checked against each.
const MAX_KEYS: usize = 64;

/// The keys that can sign the tokens of one issuer.
#[derive(Default)]
pub(crate) struct KeySet(Vec<Key>);

/// One key of an issuer.
pub(super) struct Key {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the issuer names one.
    algorithm: Option<Algorithm>,
    pub(super) decoding: DecodingKey,
    /// Identifies the key across reloads.
    pub(super) digest: Box<[u8]>,
}

/// The reason why some bytes are not a usable set of keys.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyError {
    #[error("not a JSON Web Key Set")]
    Json,
    #[error(transparent)]
    Text(#[from] text_file::NotUtf8),
    #[error("no public key for RSA, P-256, P-384 or Ed25519 signatures")]
    Empty,
    #[error("more than {MAX_KEYS} keys")]
    TooMany,
}

impl KeySet {
    /// Creates the set with one HMAC secret. It is empty if the secret is too short.
    pub(crate) fn from_secret(secret: &[u8]) -> Self {
        let key = DecodingKey::from_secret(secret).ok().and_then(Key::new);
        Self(Vec::from_iter(key))
    }

    /// Parses PEM public keys and certificates, or a JSON Web Key Set.
    pub(crate) fn parse_file(bytes: &[u8]) -> Result<Self, KeyError> {
        let pem = text_file::decode_pem(bytes);
        if pem.trim_start().starts_with('{') {
            return Self::new(json_keys(text_file::decode(bytes)?.as_bytes())?);
        }
        let bytes = pem.as_bytes();
        let certificates = CertificateDer::pem_slice_iter(bytes).map_while(Result::ok);
        let certified = certificates.filter_map(|der| {
            let certificate = webpki::EndEntityCert::try_from(&der).ok()?;
            Some(certificate.subject_public_key_info())
        });
        let keys = SubjectPublicKeyInfoDer::pem_slice_iter(bytes).map_while(Result::ok);
        let keys = keys.chain(certified).filter_map(|der| public_key(&der));
        let keys = Vec::from_iter(keys.filter_map(Key::new));
        if keys.is_empty() {
            Err(KeyError::Empty)
        } else {
            Self::new(keys)
        }
    }

    /// Parses a JSON Web Key Set from a server. Symmetric keys are skipped, as they are public.
    ///
    /// The result may be empty, because an issuer can withdraw its last key.
    pub(crate) fn parse_published(bytes: &[u8]) -> Result<Self, KeyError> {
        let mut keys = json_keys(bytes)?;
        keys.retain(|key| !key.is_secret());
        Self::new(keys)
    }

    fn new(keys: Vec<Key>) -> Result<Self, KeyError> {
        match keys.len() {
            0..=MAX_KEYS => Ok(Self(keys)),
            _ => Err(KeyError::TooMany),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the set has a symmetric key.
    pub(crate) fn has_secret(&self) -> bool {
        self.0.iter().any(Key::is_secret)
    }

    /// Returns the digest of each key.
    pub(super) fn digests(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|key| &*key.digest)
    }

    /// Returns the keys that may have signed a token with this header.
    pub(super) fn candidates<'a>(&'a self, header: &'a Header) -> impl Iterator<Item = &'a Key> {
        self.0.iter().filter(|key| {
            (key.id.is_none() || header.kid.is_none() || key.id == header.kid)
                && key.algorithm.is_none_or(|only| only == header.alg)
                && key.decoding.family() == header.alg.family()
        })
    }
}

impl Key {
    fn new(decoding: DecodingKey) -> Option<Self> {
        let (DecodingKeyKind::SecretOrDer(bytes)
        | DecodingKeyKind::RsaModulusExponent { n: bytes, .. }) = decoding.kind();
        (bytes.len() >= MIN_SECRET_BYTES).then_some(())?;
        Some(Self {
            id: None,
            algorithm: None,
            digest: digest(&SHA256, bytes).as_ref().into(),
            decoding,
        })
    }

    fn is_secret(&self) -> bool {
        self.decoding.family() == AlgorithmFamily::Hmac
    }
}

/// Returns the signature keys of a JSON Web Key Set, and skips all others (RFC 7517 §5).
fn json_keys(bytes: &[u8]) -> Result<Vec<Key>, KeyError> {
    let key = |value: &Value| {
        let jwk = Jwk::deserialize(value).ok()?;
        matches!(
            jwk.common.public_key_use,
            None | Some(PublicKeyUse::Signature)
        )
        .then_some(())?;
        let algorithm = value.get("alg").map(Algorithm::deserialize);
        let key = Key::new(DecodingKey::from_jwk(&jwk).ok()?)?;
        Some(Key {
            id: jwk.common.key_id,
            algorithm: algorithm.transpose().ok()?,
            ..key
        })
    };
    let document: Map<String, Value> = serde_json::from_slice(bytes).or(Err(KeyError::Json))?;
    let entries = document.get("keys").and_then(Value::as_array);
    let entries = entries.ok_or(KeyError::Json)?;
    let keys = Vec::from_iter(entries.iter().filter_map(key));
    // Only a well-formed set may withdraw all keys. Each key has a type (RFC 7517 §4.1).
    let is_well_formed = entries.iter().all(|entry| entry["kty"].is_string());
    if keys.is_empty() && !is_well_formed {
        Err(KeyError::Json)
    } else {
        Ok(keys)
    }
}

/// Extracts the key from a `SubjectPublicKeyInfo` (RFC 5280 §4.1).
fn public_key(der: &[u8]) -> Option<DecodingKey> {
    let info = SubjectPublicKeyInfoRef::from_der(der).ok()?;
    let algorithm = Any::encode_from(&info.algorithm).ok()?;
    let algorithm = algorithm.value();
    let key = info.subject_public_key.as_bytes()?;
    if algorithm == &*alg_id::RSA_ENCRYPTION {
        Some(DecodingKey::from_rsa_der(key))
    } else if algorithm == &*alg_id::ECDSA_P256 || algorithm == &*alg_id::ECDSA_P384 {
        Some(DecodingKey::from_ec_der(key))
    } else {
        (algorithm == &*alg_id::ED25519).then(|| DecodingKey::from_ed_der(key))
    }
}
