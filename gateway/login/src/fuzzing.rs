//! The body of the fuzz target `credentials`.

use aws_lc_rs::hmac;
use data_encoding::BASE64URL_NOPAD;
use http::StatusCode;
use weida_engine::config::Secret;

use crate::jwt::{self, Issuer};
use crate::keys::KeySet;
use crate::passwd::PasswordFile;
use crate::{JwtConfig, callout};

const SECRET: &str = "a secret of thirty-two bytes, ok";

/// Checks that no token, key set, callout response or password file causes a panic, and that no
/// token is accepted without the issuer's key.
///
/// The first line of `data` is also used as the header of a token, and the rest as its claims.
///
/// # Panics
/// Panics if the property does not hold.
pub fn credentials(data: &[u8]) {
    drop(KeySet::parse_file(data));
    assert!(!KeySet::parse_published(data).is_ok_and(|keys| keys.has_secret()));
    drop(PasswordFile::parse(data));
    if let Ok(Some(_)) = callout::parse_response(StatusCode::OK, data, "ann") {
        let body: serde_json::Value = serde_json::from_slice(data).expect("it was parsed");
        assert_eq!(body["allow"], true);
    }

    let config = JwtConfig {
        secret: Some(Secret::new(SECRET)),
        ..JwtConfig::default()
    };
    let issuers = [Issuer::load(&config, &[]).expect("a secret needs no file")];
    let parts = data.splitn(2, |byte| *byte == b'\n');
    let parts: Vec<_> = parts.map(|part| BASE64URL_NOPAD.encode(part)).collect();
    let message = parts.join(".");
    let signed = |secret: &str| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let tag = hmac::sign(&key, message.as_bytes());
        format!("{message}.{}", BASE64URL_NOPAD.encode(tag.as_ref()))
    };
    let verify = |token: &[u8]| jwt::verify_with_known_keys(&issuers, token);
    for forged in [
        data,
        format!("{message}.").as_bytes(),
        signed("").as_bytes(),
    ] {
        assert!(verify(forged).is_err());
    }
    if let Ok((identity, issuance)) = verify(signed(SECRET).as_bytes()) {
        assert!(identity.expiry().is_some() && issuers[0].accepts(&issuance));
    }
}
