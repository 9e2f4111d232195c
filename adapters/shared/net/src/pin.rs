//! The SHA-256 of a certificate or of its public key, as written in `tls.pin`.

use std::fmt;
use std::str::FromStr;

use data_encoding::{BASE64_NOPAD, HEXLOWER_PERMISSIVE};
use sha2::{Digest, Sha256};

/// A SHA-256 digest. It displays as `sha256:HEX`, like the gateway's other fingerprints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pin([u8; 32]);

/// The error for a text that is not a pin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a SHA-256 hash")]
pub struct InvalidPin(String);

impl Pin {
    /// Hashes a DER certificate or `SubjectPublicKeyInfo`.
    pub(crate) fn of(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }
}

impl FromStr for Pin {
    type Err = InvalidPin;

    /// Parses hexadecimal or Base64, with or without the labels of OpenSSL, curl and `sha256sum`.
    fn from_str(text: &str) -> Result<Self, InvalidPin> {
        let digest = |bytes: Vec<u8>| bytes.try_into().ok().map(Self);
        let hex = |word: &str| {
            let value = word.rsplit('=').next()?;
            let value = strip_label(value, "sha256:").unwrap_or(value);
            let digits = value.replace(':', "");
            digest(HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?)
        };
        let base64 = |value: &str| {
            let value = value.trim_end_matches('=');
            digest(BASE64_NOPAD.decode(value.as_bytes()).ok()?)
        };
        let parse_word = |word: &str| {
            // A value may itself start with a slash, so each label is tried.
            let labels = ["", "sha256//", "sha256/", "sha256:"].into_iter();
            let mut values = labels.filter_map(|label| strip_label(word, label));
            hex(word).or_else(|| values.find_map(base64))
        };
        let mut pins = text.split_whitespace().filter_map(parse_word);
        match (pins.next(), pins.next()) {
            (Some(pin), None) => Ok(pin),
            _ => Err(InvalidPin(text.to_owned())),
        }
    }
}

fn strip_label<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(label.len())?;
    start.eq_ignore_ascii_case(label).then_some(rest)
}

impl fmt::Display for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", HEXLOWER_PERMISSIVE.encode(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    const B64: &str = "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=";

    #[test]
    fn spellings_of_openssl_and_curl_are_accepted() {
        let pairs: Vec<_> = (0..32).map(|index| &HEX[2 * index..][..2]).collect();
        let colons = pairs.join(":").to_uppercase();
        for text in [
            HEX.to_owned(),
            colons.clone(),
            format!("sha256 Fingerprint={colons}"),
            format!("SHA256:{colons}"),
            format!("sha256:{HEX}"),
            format!("SHA2-256(stdin)= {HEX}"),
            format!("{HEX}  -"),
            B64.to_owned(),
            format!("sha256/{B64}"),
            format!("sha256//{B64}"),
            format!(" public key hash: sha256//{B64}\n"),
        ] {
            assert_eq!(text.parse(), Ok(Pin::of(b"abc")), "{text}");
        }
        assert_eq!(Pin::of(b"abc").to_string(), format!("sha256:{HEX}"));
    }

    #[test]
    fn other_hashes_and_lists_are_rejected() {
        for text in [
            String::new(),
            format!("SHA1 Fingerprint={}", &HEX[..40]),
            format!("{HEX}00"),
            format!("sha256//{B64};sha256//{B64}"),
            format!("{HEX} {HEX}"),
            "sha256é".to_owned(),
        ] {
            assert!(text.parse::<Pin>().is_err(), "{text}");
        }
    }
}
