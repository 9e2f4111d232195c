//! The identity of an authenticated client, and the principal names that ACL rules match.

use sha2::{Digest, Sha256};
use weida_bridge::Principal;

/// The identity of an authenticated client.
#[derive(Debug, Clone)]
pub(crate) struct ClientIdentity {
    pub(crate) principal: Principal,
    /// The certificate subject, in the form that ACL rules use.
    subject: Option<Box<str>>,
}

impl ClientIdentity {
    pub(crate) fn user(name: &str) -> Self {
        Self {
            principal: Principal::user(name),
            subject: None,
        }
    }

    pub(crate) fn anonymous() -> Self {
        Self {
            principal: Principal::anonymous(),
            subject: None,
        }
    }

    /// Creates the identity for a certificate that TLS has verified. Returns `None` if the DER
    /// cannot be parsed.
    pub(crate) fn certificate(der: &[u8]) -> Option<Self> {
        let (key, name) = parse_certificate(der)?;
        Some(Self {
            principal: Principal::certificate(&Sha256::digest(key).into()),
            subject: name.map(|name| format!("cert-subject:CN={name}").into()),
        })
    }

    /// Returns every principal name under which an ACL rule can match this client.
    pub(crate) fn principal_names(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.principal.as_str()).chain(self.subject.as_deref())
    }
}

/// Returns the `SubjectPublicKeyInfo` of a certificate and the common name of its subject.
fn parse_certificate(der: &[u8]) -> Option<(&[u8], Option<&str>)> {
    const SEQUENCE: u8 = 0x30;
    let (body, _) = element(der, SEQUENCE)?;
    let (signed, _) = element(body, SEQUENCE)?;
    // The version field is absent in X.509 v1.
    let rest = element(signed, 0xa0).map_or(signed, |(_, rest)| rest);
    let (_, rest) = element(rest, 0x02)?;
    let (_, rest) = element(rest, SEQUENCE)?; // signature
    let (_, rest) = element(rest, SEQUENCE)?; // issuer
    let (_, rest) = element(rest, SEQUENCE)?; // validity
    let (subject, rest) = element(rest, SEQUENCE)?;
    let (_, after) = element(rest, SEQUENCE)?;
    let key = rest.get(..rest.len() - after.len())?;
    Some((key, common_name(subject)))
}

/// Returns the last common name, which is the most specific one.
fn common_name(mut subject: &[u8]) -> Option<&str> {
    let mut found = None;
    while let Some((set, rest)) = element(subject, 0x31) {
        if let Some((attribute, _)) = element(set, 0x30)
            && let Some((b"\x55\x04\x03", value)) = element(attribute, 0x06)
            && let Some(tag) = value.first()
            && let Some((name, _)) = element(value, *tag)
        {
            let text = std::str::from_utf8(name).ok();
            // Control characters could inject structure into an ACL rule or a log line.
            found = text.filter(|text| !text.is_empty() && !text.contains(char::is_control));
        }
        subject = rest;
    }
    found
}

/// Returns the content of the leading DER element if it has `tag`, and the bytes after it.
fn element(bytes: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    let (found, rest) = bytes.split_first()?;
    let (first, rest) = rest.split_first()?;
    let (size, rest) = match first {
        0..=0x7f => (usize::from(*first), rest),
        0x81..=0x83 => {
            let (digits, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
            let size = digits
                .iter()
                .fold(0, |size, digit| size << 8 | usize::from(*digit));
            (size, rest)
        }
        _ => return None,
    };
    (*found == tag).then(|| rest.split_at_checked(size))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_certificate_has_no_identity() {
        for malformed in [
            &b""[..],
            b"\x30",
            b"\x30\x84\xff\xff\xff\xff",
            b"\x30\x02\x30\x00",
        ] {
            assert!(ClientIdentity::certificate(malformed).is_none());
        }
    }
}
