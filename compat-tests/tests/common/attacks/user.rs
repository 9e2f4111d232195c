//! Users, each with a password, a key and a certificate authority of their own.

use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use sha2::{Digest as _, Sha256};

use super::listener::Login;

/// Passwords with their hashes in Mosquitto's format, which are cheap to verify.
const HASHES: [(&str, &str); 4] = [
    (
        "ann-1",
        "$7$101$frhV9EcdpNpXykdL$0F3huY3gKy/3Xy9hfJrphQeSgo1HZHHaReV7Nx88l2Gj\
      kq2TulV58MgYvdUcKOcQeaB8kWb0YHZhckWYWJhwEw==",
    ),
    (
        "ann-2",
        "$7$101$kEmGBbsXnNIsqIad$NUDxMbp/OT4TXsubwxMKglri1EQwz5c7Yn0BXSjMgSyQ\
      nXbdeErscoVoXJDWSc58S0/8AGDRdyBagHLyafqerw==",
    ),
    (
        "bob-1",
        "$7$101$pfw+rJEH/ptEmWWR$E6uVswfVPhmWLb3cDeo0LWk9hJbvNCVQg4jQZoZWBJhI\
      NxeHDnPrKHgEjxFaCsCUWsN+2bmnZIjg+5koshG2zA==",
    ),
    (
        "eve-1",
        "$7$101$xUVuzVXOEKcYx9UD$/R9DxEUuaD4QtAjLkCTfrts3Hj8Mzc0V2FkzkIihRXxv\
      arLm38fM59Nw7zK9rgqlm/vEilRa9CRvUoC+bfGmhg==",
    ),
];
/// The key of the tokens, which has the size of a SHA-256 block.
pub(crate) const TOKEN_KEY: [u8; 64] = [b'k'; 64];
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A user, and what the gateway's configuration says about them.
pub(crate) struct User {
    pub(crate) name: &'static str,
    /// Whether the configuration accepts the user's credential.
    pub(crate) is_known: bool,
    pub(crate) has_permission: bool,
    pub(crate) password: String,
    pub(crate) authority_pem: String,
    authority: Issuer<'static, KeyPair>,
    key: KeyPair,
}

/// Everything that a client may present. The listener decides which part it uses.
pub(crate) struct Credential {
    pub(crate) user: &'static str,
    password: String,
    token: String,
    pub(crate) cert_pem: String,
    pub(crate) key_pem: String,
}

impl User {
    pub(crate) fn new(name: &'static str, has_permission: bool) -> Self {
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("authority of {name}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority_key = KeyPair::generate().unwrap();
        Self {
            name,
            is_known: true,
            has_permission,
            password: format!("{name}-1"),
            authority_pem: params.self_signed(&authority_key).unwrap().pem(),
            authority: Issuer::new(params, authority_key),
            key: KeyPair::generate().unwrap(),
        }
    }

    pub(crate) fn password_hash(&self) -> &'static str {
        let entry = HASHES
            .iter()
            .find(|(password, _)| *password == self.password);
        entry.unwrap().1
    }

    /// Replaces the password and the key.
    pub(crate) fn change_secret(&mut self) {
        self.password = format!("{}-2", self.name);
        self.key = KeyPair::generate().unwrap();
    }

    pub(crate) fn credential(&self) -> Credential {
        self.credential_for(DAY)
    }

    /// Returns a credential whose certificate and token expire after `lifetime`.
    pub(crate) fn credential_for(&self, lifetime: Duration) -> Credential {
        self.issue(&self.key, lifetime)
    }

    pub(crate) fn credential_with_new_key(&self) -> Credential {
        self.issue(&KeyPair::generate().unwrap(), DAY)
    }

    /// Returns a credential with the user's name, and a wrong password, signature and key.
    pub(crate) fn guess(&self, number: usize) -> Credential {
        let credential = self.credential_with_new_key();
        let (signed, _) = credential.token.rsplit_once('.').unwrap();
        let signature = BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(number.to_string()));
        Credential {
            password: format!("guess-{number}"),
            token: format!("{signed}.{signature}"),
            ..credential
        }
    }

    fn issue(&self, key: &KeyPair, lifetime: Duration) -> Credential {
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, self.name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now + lifetime;
        Credential {
            user: self.name,
            password: self.password.clone(),
            token: token(self.name, now + lifetime),
            cert_pem: params.signed_by(key, &self.authority).unwrap().pem(),
            key_pem: key.serialize_pem(),
        }
    }
}

/// Returns a token for `subject`, signed with HS256.
fn token(subject: &str, expiry: Duration) -> String {
    let claims = serde_json::json!({
        "sub": subject, "iss": "i", "aud": "a", "exp": expiry.as_secs(), "roles": ["x", "data"],
    });
    let parts = [r#"{"alg":"HS256"}"#, &claims.to_string()];
    let signed = parts
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part))
        .join(".");
    let hash =
        |pad: u8, data: &[u8]| Sha256::digest([&TOKEN_KEY.map(|byte| byte ^ pad), data].concat());
    let signature = hash(0x5C, &hash(0x36, signed.as_bytes()));
    format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}

impl Credential {
    /// Returns what the client sends as its password.
    pub(crate) fn password(&self, login: Login) -> &str {
        match login {
            Login::Token => &self.token,
            Login::Secret | Login::Certificate => &self.password,
        }
    }

    pub(crate) fn identity(&self) -> weida::Identity {
        weida::Identity::from_pem(self.cert_pem.clone(), self.key_pem.clone())
    }
}
