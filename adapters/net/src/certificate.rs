//! Extracts the public key and the subject names from a certificate, without validating it.
//!
//! All parsing is bounds-checked, so an unusual encoding yields `None` instead of a panic.

use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use weida_engine::Principal;
use weida_engine::access::auth::Identity;

/// The key hash and names of a verified client certificate.
#[derive(Debug, Clone)]
pub struct ClientCertificate {
    spki_sha256: [u8; 32],
    common_name: Option<Box<str>>,
    alternative_name: Option<Box<str>>,
}

impl ClientCertificate {
    /// Parses a DER certificate. Returns `None` if its structure is not recognized.
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (subject, spki, after_spki) = subject_and_key(der)?;
        Some(Self {
            spki_sha256: Sha256::digest(spki).into(),
            common_name: common_name(subject),
            alternative_name: alternative_name(after_spki),
        })
    }

    /// Returns the SHA-256 hash of the `SubjectPublicKeyInfo`.
    #[must_use]
    pub const fn spki_sha256(&self) -> &[u8; 32] {
        &self.spki_sha256
    }

    /// Returns the identity of the certificate's holder. Its principal is `cert:SHA256`, its
    /// aliases are the `cert-subject:` names, and its user name is [`Self::subject`].
    #[must_use]
    pub fn identity(&self) -> Identity {
        let principal = Principal::certificate(&self.spki_sha256);
        let identity = Identity::new(principal).with_aliases(self.aliases());
        match self.subject() {
            Some(subject) => identity.with_user_name(subject),
            None => identity,
        }
    }

    /// Returns the common name, or else the first alternative name. A subject with several
    /// different common names counts as having none.
    #[must_use]
    pub fn subject(&self) -> Option<&str> {
        self.common_name
            .as_deref()
            .or(self.alternative_name.as_deref())
    }

    /// Returns the `cert-subject:` names that ACL rules can match.
    fn aliases(&self) -> Vec<Box<str>> {
        let mut aliases = Vec::new();
        if let Some(name) = &self.common_name {
            aliases.push(format!("cert-subject:CN={name}").into());
        }
        if let Some(name) = &self.alternative_name {
            aliases.push(format!("cert-subject:SAN={name}").into());
        }
        aliases
    }
}

const INTEGER: u8 = 0x02;
const BOOLEAN: u8 = 0x01;
const OCTET_STRING: u8 = 0x04;
const OBJECT_IDENTIFIER: u8 = 0x06;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const CONTEXT_0: u8 = 0xa0;
const CONTEXT_3: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];

/// Returns the `validity` field of a DER certificate, and the fields after it (RFC 5280 §4.1).
pub(crate) fn validity(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (certificate, _) = element(der, SEQUENCE)?;
    let (fields, _) = element(certificate, SEQUENCE)?;
    let mut rest = skip_if(fields, CONTEXT_0);
    // Skip the serial number, the signature algorithm and the issuer.
    for tag in [INTEGER, SEQUENCE, SEQUENCE] {
        (_, rest) = element(rest, tag)?;
    }
    element(rest, SEQUENCE)
}

/// Returns the subject, the whole `SubjectPublicKeyInfo`, and the fields after it.
fn subject_and_key(der: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (_validity, rest) = validity(der)?;
    let (subject, rest) = element(rest, SEQUENCE)?;
    let (_, after_spki) = element(rest, SEQUENCE)?;
    Some((
        subject,
        rest.get(..rest.len() - after_spki.len())?,
        after_spki,
    ))
}

/// Returns the `SubjectPublicKeyInfo` of a DER certificate of any version.
pub(crate) fn public_key(der: &[u8]) -> Option<&[u8]> {
    subject_and_key(der).map(|(_, spki, _)| spki)
}

/// Hashes a DER certificate with the hash function of its signature, or with SHA-256 in place of MD5
/// and SHA-1 (RFC 5929 §4.1). Returns `None` for a signature without one, such as Ed25519.
pub(crate) fn end_point_hash(der: &[u8]) -> Option<Vec<u8>> {
    // The prefixes of the object identifiers in RFC 4055, RFC 5758 and RFC 5754.
    const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01];
    const ECDSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04];
    const ECDSA_SHA2: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03];
    const SHA2: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02];
    const PSS: u8 = 10;

    let (certificate, _) = element(der, SEQUENCE)?;
    let (_, rest) = element(certificate, SEQUENCE)?;
    let (algorithm, _) = element(rest, SEQUENCE)?;
    let (mut id, parameters) = element(algorithm, OBJECT_IDENTIFIER)?;
    if id.split_last() == Some((&PSS, RSA)) {
        let (parameters, _) = element(parameters, SEQUENCE)?;
        let (hash, _) = element(parameters, CONTEXT_0)?;
        (id, _) = element(element(hash, SEQUENCE)?.0, OBJECT_IDENTIFIER)?;
    }
    Some(match id.split_last()? {
        (4 | 5 | 11, RSA) | (1, ECDSA | SHA2) | (2, ECDSA_SHA2) => Sha256::digest(der).to_vec(),
        (12, RSA) | (3, ECDSA_SHA2) | (2, SHA2) => Sha384::digest(der).to_vec(),
        (13, RSA) | (4, ECDSA_SHA2) | (3, SHA2) => Sha512::digest(der).to_vec(),
        (14, RSA) | (1, ECDSA_SHA2) | (4, SHA2) => Sha224::digest(der).to_vec(),
        _ => return None,
    })
}

/// Returns whether a certificate lacks the `version` field, whose default is version 1.
pub(crate) fn is_version_1(der: &[u8]) -> bool {
    let fields = element(der, SEQUENCE).and_then(|(content, _)| element(content, SEQUENCE));
    fields.is_some_and(|(fields, _)| fields.first() == Some(&INTEGER))
}

/// Returns whether a certificate has the `subjectAltName` extension.
pub(crate) fn has_alternative_name(der: &[u8]) -> bool {
    subject_and_key(der).is_some_and(|(_, _, rest)| alternative_names(rest).is_some())
}

/// Returns the content of the first element, which must have `tag`, and the remaining bytes.
pub(crate) fn element(bytes: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    let (found, content, rest) = any_element(bytes)?;
    (found == tag).then_some((content, rest))
}

fn any_element(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag, rest) = bytes.split_first()?;
    let (first, rest) = rest.split_first()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(*first), rest),
        0x81..=0x84 => {
            let count = usize::from(first & 0x7f);
            let digits = rest.get(..count)?;
            let length = digits.iter().fold(0, |n, d| (n << 8) | usize::from(*d));
            (length, rest.get(count..)?)
        }
        _ => return None,
    };
    Some((*tag, rest.get(..length)?, rest.get(length..)?))
}

fn skip_if(bytes: &[u8], tag: u8) -> &[u8] {
    element(bytes, tag).map_or(bytes, |(_, rest)| rest)
}

/// Returns a name if it is UTF-8 of 1 to 256 bytes without control characters.
fn text(bytes: &[u8]) -> Option<Box<str>> {
    let text = std::str::from_utf8(bytes).ok()?;
    let clean = !text.is_empty() && text.len() <= 256 && !text.contains(char::is_control);
    clean.then(|| text.into())
}

fn common_name(mut subject: &[u8]) -> Option<Box<str>> {
    let mut found = None;
    while let Some((mut set, rest)) = element(subject, SET) {
        while let Some((attribute, more)) = element(set, SEQUENCE) {
            if let Some((COMMON_NAME, value)) = element(attribute, OBJECT_IDENTIFIER) {
                let (_, name, _) = any_element(value)?;
                // CAs and servers disagree on which of several names counts, so a name that the
                // CA never checked could be chosen.
                if found.replace(name).is_some_and(|other| other != name) {
                    return None;
                }
            }
            set = more;
        }
        subject = rest;
    }
    text(found?)
}

fn alternative_name(after_spki: &[u8]) -> Option<Box<str>> {
    let mut names = alternative_names(after_spki)?;
    while let Some((tag, name, others)) = any_element(names) {
        if matches!(tag, DNS_NAME | URI) {
            return text(name);
        }
        names = others;
    }
    None
}

fn alternative_names(mut after_spki: &[u8]) -> Option<&[u8]> {
    while let Some((tag, content, rest)) = any_element(after_spki) {
        if tag == CONTEXT_3 {
            let (mut extensions, _) = element(content, SEQUENCE)?;
            while let Some((extension, more)) = element(extensions, SEQUENCE) {
                if let Some((SUBJECT_ALT_NAME, value)) = element(extension, OBJECT_IDENTIFIER) {
                    let (octets, _) = element(skip_if(value, BOOLEAN), OCTET_STRING)?;
                    return element(octets, SEQUENCE).map(|(names, _)| names);
                }
                extensions = more;
            }
        }
        after_spki = rest;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(common_name: &str, alternative: &[&str]) -> (Vec<u8>, Vec<u8>) {
        let key = rcgen::KeyPair::generate().unwrap();
        let names: Vec<String> = alternative.iter().map(|&n| n.into()).collect();
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params
            .distinguished_name
            .push(rcgen::DnType::OrganizationName, "factory");
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, common_name);
        let signed = params.self_signed(&key).unwrap();
        (
            signed.der().to_vec(),
            rcgen::PublicKeyData::subject_public_key_info(&key),
        )
    }

    #[test]
    fn key_and_subject_are_found() {
        let (der, spki) = certificate("press-7", &["press-7.plant.example"]);
        let parsed = ClientCertificate::parse(&der).unwrap();
        assert_eq!(
            parsed.spki_sha256(),
            &<[u8; 32]>::from(Sha256::digest(spki))
        );
        assert_eq!(parsed.subject(), Some("press-7"));
        assert_eq!(
            parsed.aliases(),
            [
                Box::from("cert-subject:CN=press-7"),
                Box::from("cert-subject:SAN=press-7.plant.example")
            ]
        );
    }

    #[test]
    fn several_common_names_give_no_name() {
        let (mut der, _) = certificate("press-7", &[]);
        // Turn the organization of the issuer and of the subject into a second common name.
        for index in 0..der.len() {
            if der[index..].starts_with(&[OBJECT_IDENTIFIER, 3, 0x55, 0x04, 0x0a]) {
                der[index + 4] = 0x03;
            }
        }
        let parsed = ClientCertificate::parse(&der).unwrap();
        assert_eq!(
            (parsed.subject(), parsed.identity().names().count()),
            (None, 1)
        );
    }

    #[test]
    fn end_point_uses_the_hash_of_the_signature() {
        use rustls::pki_types::CertificateDer;
        use rustls::pki_types::pem::PemObject as _;

        let hash = |pem: &str| {
            let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
            end_point_hash(&der).unwrap().len() * 8
        };
        assert_eq!(hash(include_str!("../tests/ecdsa/p521-sha256.pem")), 256);
        assert_eq!(hash(include_str!("../tests/ecdsa/p521-sha384.pem")), 384);
        assert_eq!(hash(include_str!("../tests/ecdsa/p256-sha512.pem")), 512);
    }

    #[test]
    fn truncated_or_corrupt_certificates_never_panic() {
        let (der, _) = certificate("press-7", &["a.example"]);
        for end in 0..der.len() {
            let _: Option<ClientCertificate> = ClientCertificate::parse(&der[..end]);
        }
        for index in 0..der.len() {
            let mut corrupt = der.clone();
            corrupt[index] ^= 0xff;
            let _: Option<ClientCertificate> = ClientCertificate::parse(&corrupt);
        }
    }
}
