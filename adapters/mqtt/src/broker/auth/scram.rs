//! The server side of SCRAM-SHA-256 (RFC 5802, RFC 7677), independent of MQTT packets.
//!
//! The server stores only a [`Verifier`], which is not sufficient to log in.

use data_encoding::BASE64;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq as _;
pub(crate) use weida_engine::access::auth::scram::Verifier;
use weida_engine::access::auth::scram::{Key, sign};
use weida_engine::access::auth::{ClientInfo, Identity, LoginError, Security};

use crate::config::Listener;

/// The Authentication Method name.
pub(crate) const METHOD: &str = "SCRAM-SHA-256";
/// Maximum size of a client message.
const MAX_TEXT_BYTES: usize = 1024;

/// A login that waits for the client's proof.
pub(crate) struct ScramLogin {
    challenge: Challenge,
    /// The identity that a valid proof gets. `None` for an unknown user.
    identity: Option<Identity>,
}

impl ScramLogin {
    /// Parses the client-first message and returns the server-first message.
    pub(crate) fn start(
        security: &Security,
        client_first: &[u8],
    ) -> Result<(Self, String), LoginError> {
        let nonce = BASE64.encode(&rand::random::<[u8; 18]>());
        let mut identity = None;
        let started = Challenge::start(client_first, &nonce, |user| {
            let verifier;
            (verifier, identity) = security.scram(user);
            verifier
        });
        let (challenge, server_first) =
            started.ok_or(LoginError::Denied("malformed SCRAM message"))?;
        Ok((
            Self {
                challenge,
                identity,
            },
            server_first,
        ))
    }

    /// Returns the unverified user name.
    pub(crate) fn user(&self) -> &str {
        &self.challenge.user
    }

    /// Verifies the client-final message under the login throttle. Returns the identity and the
    /// server-final message.
    pub(crate) fn finish(
        self,
        security: &Security,
        listener: &Listener,
        client: ClientInfo<'_>,
        client_final: &[u8],
    ) -> Result<(Identity, String), LoginError> {
        let user = self.user().to_owned();
        let login = super::login(listener, client, &user, client_final);
        if security.is_throttled(&login) {
            return Err(LoginError::Throttled);
        }
        let verified = self.identity.zip(self.challenge.finish(client_final));
        verified.ok_or_else(|| {
            security.record_failure(&login);
            LoginError::WRONG_PASSWORD
        })
    }
}

/// An exchange that waits for the client's proof.
struct Challenge {
    user: String,
    verifier: Verifier,
    /// The encoded GS2 header, which the client must repeat.
    binding: String,
    nonce: String,
    /// The `AuthMessage` so far.
    auth_message: String,
}

impl Challenge {
    /// Parses the client-first message and returns the server-first message. `find` returns the
    /// user's verifier or a decoy.
    fn start(
        first: &[u8],
        server_nonce: &str,
        find: impl FnOnce(&str) -> Verifier,
    ) -> Option<(Self, String)> {
        let first = parse_text(first)?;
        // `n`: no channel binding. `y`: the client supports it and correctly assumes that the
        // server does not.
        let (header, bare) = match first.split_at_checked(2)? {
            ("n," | "y,", rest) => {
                let end = 2 + rest.find(',')? + 1;
                first.split_at(end)
            }
            _ => return None,
        };
        // An authorization identity is not supported.
        (header.len() == 3).then_some(())?;
        let mut fields = bare.split(',');
        let user = decode_user_name(fields.next()?.strip_prefix("n=")?)?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        (!nonce.is_empty()).then_some(())?;
        let verifier = find(&user);
        let nonce = format!("{nonce}{server_nonce}");
        let salt = BASE64.encode(&verifier.salt);
        let server_first = format!("r={nonce},s={salt},i={}", verifier.iterations);
        let challenge = Self {
            user,
            verifier,
            binding: BASE64.encode(header.as_bytes()),
            nonce,
            auth_message: format!("{bare},{server_first}"),
        };
        Some((challenge, server_first))
    }

    /// Verifies the client-final message, and returns the server-final message.
    fn finish(self, last: &[u8]) -> Option<String> {
        let (without_proof, proof) = parse_text(last)?.rsplit_once(",p=")?;
        let mut fields = without_proof.split(',');
        let binding = fields.next()?.strip_prefix("c=")?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        (binding == self.binding && nonce == self.nonce).then_some(())?;
        let proof: Key = BASE64.decode(proof.as_bytes()).ok()?.try_into().ok()?;
        let auth_message = format!("{},{without_proof}", self.auth_message);
        let mut client_key = sign(&self.verifier.stored_key, auth_message.as_bytes());
        for (byte, proof) in client_key.iter_mut().zip(proof) {
            *byte ^= proof;
        }
        let stored_key: Key = Sha256::digest(client_key).into();
        if stored_key.ct_ne(&self.verifier.stored_key).into() {
            return None;
        }
        let signature = sign(&self.verifier.server_key, auth_message.as_bytes());
        Some(format!("v={}", BASE64.encode(&signature)))
    }
}

fn parse_text(bytes: &[u8]) -> Option<&str> {
    if bytes.len() > MAX_TEXT_BYTES {
        return None;
    }
    std::str::from_utf8(bytes).ok()
}

/// Decodes and normalizes a user name. `=2C` is a comma, `=3D` an equals sign, and any other `=` is
/// invalid.
fn decode_user_name(encoded: &str) -> Option<String> {
    let mut parts = encoded.split('=');
    let mut name = parts.next()?.to_owned();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        name.push(match code {
            "2C" => ',',
            "3D" => '=',
            _ => return None,
        });
        name.push_str(rest);
    }
    let name = stringprep::saslprep(&name).ok()?.into_owned();
    (!name.is_empty()).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";
    const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const CLIENT_FINAL: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                        p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    fn pencil_verifier(_: &str) -> Verifier {
        let salt = BASE64.decode(SALT.as_bytes()).unwrap();
        Verifier::new("pencil", salt, 4096.try_into().unwrap()).unwrap()
    }

    fn start_challenge(first: &str) -> Option<(Challenge, String)> {
        Challenge::start(first.as_bytes(), SERVER_NONCE, pencil_verifier)
    }

    #[test]
    fn matches_the_rfc_7677_example() {
        let (challenge, server_first) =
            start_challenge("n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
        let expected = format!("r=rOprNGfwEbeRWgbNEkqO{SERVER_NONCE},s={SALT},i=4096");
        assert_eq!(server_first, expected);
        assert_eq!(challenge.user, "user");
        assert_eq!(
            challenge.finish(CLIENT_FINAL.as_bytes()).unwrap(),
            "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
        );
    }

    #[test]
    fn corrupt_or_malformed_messages_are_rejected() {
        for at in 0..CLIENT_FINAL.len() {
            let (challenge, _) = start_challenge("n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
            let mut corrupt = CLIENT_FINAL.as_bytes().to_vec();
            corrupt[at] ^= 1;
            assert!(challenge.finish(&corrupt).is_none(), "{at}");
            let (challenge, _) = start_challenge("n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
            assert!(challenge.finish(&corrupt[..at]).is_none(), "{at}");
        }
        for first in [
            "",
            "n,",
            "n,,",
            "n,,n=user",
            "n,,n=user,r=",
            "n,a=root,n=user,r=x",
            "p=tls-exporter,,n=user,r=x",
            "n,,m=new,n=user,r=x",
            "n,,n=us=2Xer,r=x",
            "n,,n=,r=x",
        ] {
            assert!(start_challenge(first).is_none(), "{first}");
        }
        let (escaped, _) = start_challenge("y,,n=a=2Cb=3D,r=x").unwrap();
        assert_eq!(escaped.user, "a,b=");
    }

    #[test]
    fn stored_verifier_round_trips() {
        let line = weida_engine::access::auth::scram::hash("pencil").unwrap();
        let verifier = Verifier::parse(&line).unwrap();
        assert!(verifier.matches(b"pencil") && !verifier.matches(b"pencils"));
        assert!(Verifier::parse(&line.replace("i=15000", "i=1")).is_none());
        assert!(Verifier::parse("$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$aGFzaGhhc2g").is_none());
    }
}
