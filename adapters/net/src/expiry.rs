//! Extracts the validity period of an X.509 certificate, which rustls does not expose.

use std::time::SystemTime;

use crate::certificate::{element, validity};

const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// Returns the `notAfter` field of a DER certificate (RFC 5280 §4.1).
pub(crate) fn not_after(der: &[u8]) -> Option<SystemTime> {
    let (validity, _) = validity(der)?;
    let (_not_before, rest) = element(validity, *validity.first()?)?;
    time(rest)
}

/// Returns the `notBefore` field of a DER certificate.
pub(crate) fn not_before(der: &[u8]) -> Option<SystemTime> {
    time(validity(der)?.0)
}

/// Parses a `UTCTime` (`YYMMDDHHMMSSZ`) or a `GeneralizedTime` (`YYYYMMDDHHMMSSZ`).
fn time(bytes: &[u8]) -> Option<SystemTime> {
    let (century, text) = match element(bytes, UTC_TIME) {
        Some((text, _)) if *text.first()? < b'5' => ("20", text),
        Some((text, _)) => ("19", text),
        None => ("", element(bytes, GENERALIZED_TIME)?.0),
    };
    let text = format!("{century}{}", str::from_utf8(text).ok()?);
    let field = |start| text.get(start..start + 2);
    let date = format!("{}-{}-{}", text.get(..4)?, field(4)?, field(6)?);
    let clock = format!("{}:{}:{}", field(8)?, field(10)?, field(12)?);
    humantime::parse_rfc3339(&format!("{date}T{clock}Z")).ok()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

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
}
