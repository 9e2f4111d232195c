//! Extracts the public key, the names and the dates from a certificate or a revocation list, without
//! validating it.
//!
//! `x509-cert` decodes only the fields that are needed. Its `Certificate` fails on oddities that
//! rustls accepts and devices have, such as a padded serial number or a UUID as an identifier.

use std::time::{SystemTime, UNIX_EPOCH};

use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use weida_engine::Principal;
use weida_engine::access::auth::Identity;
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::asn1::{AnyRef, ObjectIdentifier};
use x509_cert::der::oid::db::{rfc4519, rfc5280, rfc5912 as oid};
use x509_cert::der::{Decode as _, Reader as _, SliceReader};
use x509_cert::ext::Extension;
use x509_cert::time::Time;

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
        let fields = Fields::of(der)?;
        Some(Self {
            spki_sha256: Sha256::digest(fields.public_key).into(),
            common_name: common_name(fields.subject),
            alternative_name: fields.alternative_name(),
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

// The context-specific tags of RFC 5280 §4.1, §4.2.1.6 and §5.1, and of RFC 4055 §3.1.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const LIST_EXTENSIONS: u8 = 0xa0;
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
const PSS_HASH: u8 = 0xa0;

/// The universal tag of an integer.
const INTEGER: u8 = 0x02;

/// The encoded fields of a `TBSCertificate` (RFC 5280 §4.1).
struct Fields<'a> {
    has_version: bool,
    serial: &'a [u8],
    issuer: &'a [u8],
    validity: &'a [u8],
    subject: &'a [u8],
    public_key: &'a [u8],
    extensions: Option<&'a [u8]>,
}

impl<'a> Fields<'a> {
    fn of(der: &'a [u8]) -> Option<Self> {
        let mut fields = elements(elements(der)?.first()?)?;
        let has_version = tagged(fields.first()?, VERSION).is_some();
        if has_version {
            fields.remove(0);
        }
        let [serial, _algorithm, issuer, validity, subject, public_key] = *fields.first_chunk()?;
        Some(Self {
            has_version,
            serial,
            issuer,
            validity,
            subject,
            public_key,
            extensions: tagged(fields.last()?, EXTENSIONS),
        })
    }

    fn alternative_names(&self) -> Option<Extension> {
        let mut extensions = elements(self.extensions?)?.into_iter();
        let found = extensions.find(|der| identifier(der) == Some(rfc5280::ID_CE_SUBJECT_ALT_NAME));
        Extension::from_der(found?).ok()
    }

    fn alternative_name(&self) -> Option<Box<str>> {
        let extension = self.alternative_names()?;
        let mut names = elements(extension.extn_value.as_bytes())?.into_iter();
        text(names.find_map(|name| tagged(name, DNS_NAME).or_else(|| tagged(name, URI)))?)
    }
}

/// The fields of a `CertificateList` (RFC 5280 §5.1), without their tags and lengths.
pub(crate) struct ListFields<'a> {
    pub(crate) has_version: bool,
    pub(crate) issuer: &'a [u8],
    pub(crate) this_update: SystemTime,
    pub(crate) next_update: Option<SystemTime>,
    /// The encoded number, or empty without one.
    pub(crate) number: &'a [u8],
    /// The scope of a list that covers only some of its issuer's certificates.
    pub(crate) distribution_point: Option<&'a [u8]>,
    /// The bytes that the signature covers.
    pub(crate) signed: &'a [u8],
    pub(crate) algorithm: &'a [u8],
    pub(crate) signature: &'a [u8],
}

impl<'a> ListFields<'a> {
    pub(crate) fn of(der: &'a [u8]) -> Option<Self> {
        let [signed, algorithm, signature] = *elements(der)?.first_chunk()?;
        let mut fields = elements(signed)?;
        let has_version = tagged(fields.first()?, INTEGER).is_some();
        if has_version {
            fields.remove(0);
        }
        let [_algorithm, issuer, this_update] = *fields.first_chunk()?;
        let extensions = tagged(fields.last()?, LIST_EXTENSIONS).and_then(elements);
        let extension = |id| {
            let mut all = extensions.iter().flatten();
            let found = all.find(|der| identifier(der) == Some(id))?;
            content(elements(found)?.last()?)
        };
        Some(Self {
            has_version,
            issuer: content(issuer)?,
            this_update: time(this_update)?,
            next_update: fields.get(3).and_then(|der| time(der)),
            number: extension(rfc5280::ID_CE_CRL_NUMBER).unwrap_or_default(),
            distribution_point: extension(rfc5280::ID_CE_ISSUING_DISTRIBUTION_POINT),
            signed,
            algorithm: content(algorithm)?,
            // The first byte of a bit string counts its unused bits.
            signature: content(signature)?.get(1..)?,
        })
    }
}

/// Returns the issuer and the serial number of a DER certificate, without their tags and lengths.
pub(crate) fn serial_number(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let fields = Fields::of(der)?;
    content(fields.issuer).zip(content(fields.serial))
}

/// Returns the `SubjectPublicKeyInfo` of a DER certificate of any version.
pub(crate) fn public_key(der: &[u8]) -> Option<&[u8]> {
    Some(Fields::of(der)?.public_key)
}

/// Returns the common name of the issuer of a DER certificate.
pub(crate) fn issuer_name(der: &[u8]) -> Option<Box<str>> {
    common_name(Fields::of(der)?.issuer)
}

/// Returns whether a DER certificate names `other` as its issuer. This verifies nothing.
pub(crate) fn names_as_issuer(der: &[u8], other: &[u8]) -> bool {
    let both = Fields::of(der).zip(Fields::of(other));
    both.is_some_and(|(own, other)| own.issuer == other.subject)
}

/// Returns the `notBefore` field of a DER certificate.
pub(crate) fn not_before(der: &[u8]) -> Option<SystemTime> {
    time(elements(Fields::of(der)?.validity)?.first()?)
}

/// Returns the `notAfter` field of a DER certificate.
pub(crate) fn not_after(der: &[u8]) -> Option<SystemTime> {
    time(elements(Fields::of(der)?.validity)?.get(1)?)
}

/// Hashes a DER certificate with the hash function of its signature, or with SHA-256 in place of MD5
/// and SHA-1 (RFC 5929 §4.1). Returns `None` for a signature without one, such as Ed25519.
pub(crate) fn end_point_hash(der: &[u8]) -> Option<Vec<u8>> {
    const ECDSA_WITH_SHA_1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.1");

    let mut algorithm = *elements(der)?.get(1)?;
    if identifier(algorithm)? == oid::ID_RSASSA_PSS {
        let parameters = elements(elements(algorithm)?.get(1)?)?;
        algorithm = tagged(parameters.first()?, PSS_HASH)?;
    }
    let hash: &[u8] = match identifier(algorithm)? {
        oid::MD_5_WITH_RSA_ENCRYPTION | oid::SHA_1_WITH_RSA_ENCRYPTION | ECDSA_WITH_SHA_1 => {
            &Sha256::digest(der)
        }
        oid::SHA_224_WITH_RSA_ENCRYPTION | oid::ECDSA_WITH_SHA_224 | oid::ID_SHA_224 => {
            &Sha224::digest(der)
        }
        oid::SHA_256_WITH_RSA_ENCRYPTION | oid::ECDSA_WITH_SHA_256 | oid::ID_SHA_256 => {
            &Sha256::digest(der)
        }
        oid::SHA_384_WITH_RSA_ENCRYPTION | oid::ECDSA_WITH_SHA_384 | oid::ID_SHA_384 => {
            &Sha384::digest(der)
        }
        oid::SHA_512_WITH_RSA_ENCRYPTION | oid::ECDSA_WITH_SHA_512 | oid::ID_SHA_512 => {
            &Sha512::digest(der)
        }
        _ => return None,
    };
    Some(hash.to_vec())
}

/// Returns whether a certificate lacks the `version` field, whose default is version 1.
pub(crate) fn is_version_1(der: &[u8]) -> bool {
    Fields::of(der).is_some_and(|fields| !fields.has_version)
}

/// Returns whether a certificate has the `subjectAltName` extension.
pub(crate) fn has_alternative_name(der: &[u8]) -> bool {
    Fields::of(der).is_some_and(|fields| fields.alternative_names().is_some())
}

/// Returns the content of the value at the start of `der`.
fn content(der: &[u8]) -> Option<&[u8]> {
    let mut reader = SliceReader::new(der).ok()?;
    AnyRef::decode(&mut reader).ok().map(AnyRef::value)
}

/// Returns the content of a value if it has `tag`.
fn tagged(der: &[u8], tag: u8) -> Option<&[u8]> {
    der.starts_with(&[tag]).then(|| content(der))?
}

/// Returns the encoded elements of a sequence or set.
fn elements(der: &[u8]) -> Option<Vec<&[u8]>> {
    let mut reader = SliceReader::new(content(der)?).ok()?;
    let mut elements = Vec::new();
    while !reader.is_finished() {
        elements.push(reader.tlv_bytes().ok()?);
    }
    Some(elements)
}

/// Returns the identifier of an algorithm, an attribute or an extension.
fn identifier(der: &[u8]) -> Option<ObjectIdentifier> {
    SliceReader::new(content(der)?).ok()?.decode().ok()
}

fn time(der: &[u8]) -> Option<SystemTime> {
    Some(UNIX_EPOCH + Time::from_der(der).ok()?.to_unix_duration())
}

/// Returns a name if it is UTF-8 of 1 to 256 bytes without control characters.
fn text(bytes: &[u8]) -> Option<Box<str>> {
    let text = std::str::from_utf8(bytes).ok()?;
    let clean = !text.is_empty() && text.len() <= 256 && !text.contains(char::is_control);
    clean.then(|| text.into())
}

fn common_name(subject: &[u8]) -> Option<Box<str>> {
    let mut names = Vec::new();
    for set in elements(subject)? {
        for attribute in elements(set)? {
            if identifier(attribute) == Some(rfc4519::COMMON_NAME) {
                let attribute = AttributeTypeAndValue::from_der(attribute).ok()?;
                names.push(text(attribute.value.value())?);
            }
        }
    }
    // CAs and servers disagree on which of several names counts, so a name that the CA never
    // checked could be chosen.
    let name = names.pop()?;
    names.iter().all(|other| *other == name).then_some(name)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
    fn both_time_formats_are_parsed() {
        let expected = Some(UNIX_EPOCH + Duration::from_secs(19_783 * 86_400));
        assert_eq!(time(b"\x17\x0d240301000000Z"), expected);
        assert_eq!(time(b"\x18\x0f20240301000000Z"), expected);
        assert_eq!(time(b"\x17\x0d241301000000Z"), None);
    }

    #[test]
    fn truncated_certificate_has_no_expiry() {
        let ca = weida_testkit::TestCa::new().unwrap();
        assert!(not_after(ca.der()).is_some());
        for length in 0..ca.der().len() {
            assert_eq!(not_after(&ca.der()[..length]), None, "{length} bytes");
        }
    }

    #[test]
    fn odd_fields_do_not_hide_the_others() {
        let mut params = rcgen::CertificateParams::new(["a.example".to_owned()]).unwrap();
        params.serial_number = Some(vec![7; 32].into());
        params.not_before = rcgen::date_time_ymd(1960, 1, 1);
        let private = rcgen::CustomExtension::from_oid_content(&[2, 25, u64::MAX], vec![]);
        params.custom_extensions.push(private);
        let wide = rcgen::DnValue::UniversalString("factory".try_into().unwrap());
        let subject = &mut params.distinguished_name;
        subject.push(rcgen::DnType::OrganizationName, wide);
        subject.push(rcgen::DnType::CommonName, "press_7");
        let key = rcgen::KeyPair::generate().unwrap();
        let signed = params.self_signed(&key).unwrap();
        assert!(x509_cert::Certificate::from_der(signed.der()).is_err());
        let parsed = ClientCertificate::parse(signed.der()).unwrap();
        assert_eq!(parsed.subject(), Some("press_7"));
        assert_eq!(parsed.alternative_name.as_deref(), Some("a.example"));
        assert!(not_after(signed.der()).is_some());
    }

    #[test]
    fn several_common_names_give_no_name() {
        let (mut der, _) = certificate("press-7", &[]);
        // Turn the organization of the issuer and of the subject into a second common name.
        for index in 0..der.len() {
            if der[index..].starts_with(&[0x06, 3, 0x55, 0x04, 0x0a]) {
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
