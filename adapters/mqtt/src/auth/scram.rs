//! SCRAM-SHA-256: a password that is proved without being said. [RFC 5802] [RFC 7677] [mqtt 9.3]
//!
//! Texts of the method and the mathematics, no packets. Of a password only a [`Verifier`] is stored: whoever reads it cannot log in.

use data_encoding::BASE64;
use sha2::{Digest, Sha256};
pub(crate) use weida_bridge::auth::scram::Verifier;
use weida_bridge::auth::scram::{Key, sign};

use super::password::same;

/// How CONNECT and AUTH call it.
pub(crate) const METHOD: &str = "SCRAM-SHA-256";
/// Longest text of a client that is looked at.
const MAX_TEXT_BYTES: usize = 1024;

/// An exchange that waits for the client's proof.
pub(crate) struct Challenge {
    user: String,
    verifier: Verifier,
    /// The client's channel binding, which it repeats under its proof.
    binding: String,
    nonce: String,
    /// What both sides have said so far, as the proof covers it.
    said: String,
}

/// A client that proved its password.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Proved {
    pub(crate) user: String,
    /// Our own proof, for the client.
    pub(crate) answer: String,
}

impl Challenge {
    /// Reads the client's first text and answers it. `find` knows the verifier of a user, or one of nobody.
    pub(crate) fn begin(
        first: &[u8],
        own_nonce: &str,
        find: impl FnOnce(&str) -> Verifier,
    ) -> Option<(Self, String)> {
        let first = text(first)?;
        // `n`: no channel binding. `y`: the client could, and believes that we cannot, which is so.
        let (header, bare) = match first.split_at_checked(2)? {
            ("n," | "y,", rest) => {
                let end = 2 + rest.find(',')? + 1;
                first.split_at(end)
            }
            _ => return None,
        };
        // Acting for another user is not offered.
        (header.len() == 3).then_some(())?;
        let mut fields = bare.split(',');
        let user = name(fields.next()?.strip_prefix("n=")?)?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        (!nonce.is_empty()).then_some(())?;
        let verifier = find(&user);
        let nonce = format!("{nonce}{own_nonce}");
        let salt = BASE64.encode(&verifier.salt);
        let answer = format!("r={nonce},s={salt},i={}", verifier.iterations);
        let challenge = Self {
            user,
            verifier,
            binding: BASE64.encode(header.as_bytes()),
            nonce,
            said: format!("{bare},{answer}"),
        };
        Some((challenge, answer))
    }

    /// Who the client says it is.
    pub(crate) fn user(&self) -> &str {
        &self.user
    }

    /// Checks the client's last text.
    pub(crate) fn finish(self, last: &[u8]) -> Option<Proved> {
        let (unproved, proof) = text(last)?.rsplit_once(",p=")?;
        let mut fields = unproved.split(',');
        let binding = fields.next()?.strip_prefix("c=")?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        (binding == self.binding && nonce == self.nonce).then_some(())?;
        let proof: Key = BASE64.decode(proof.as_bytes()).ok()?.try_into().ok()?;
        let said = format!("{},{unproved}", self.said);
        let mut client_key = sign(&self.verifier.stored_key, said.as_bytes());
        for (byte, proof) in client_key.iter_mut().zip(proof) {
            *byte ^= proof;
        }
        let shown: Key = Sha256::digest(client_key).into();
        same(&shown, &self.verifier.stored_key).then_some(())?;
        let signature = sign(&self.verifier.server_key, said.as_bytes());
        Some(Proved {
            user: self.user,
            answer: format!("v={}", BASE64.encode(&signature)),
        })
    }
}

fn text(bytes: &[u8]) -> Option<&str> {
    let short = bytes.len() <= MAX_TEXT_BYTES;
    std::str::from_utf8(bytes).ok().filter(|_| short)
}

/// A user name as it is stored: `=2C` is a comma, `=3D` an equals sign, and no other `=` may stand.
fn name(spelled: &str) -> Option<String> {
    let mut parts = spelled.split('=');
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
    const OWN: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const LAST: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                        p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    fn pencil(_: &str) -> Verifier {
        let salt = BASE64.decode(SALT.as_bytes()).unwrap();
        Verifier::new("pencil", salt, 4096.try_into().unwrap()).unwrap()
    }

    fn begin(first: &str) -> Option<(Challenge, String)> {
        Challenge::begin(first.as_bytes(), OWN, pencil)
    }

    /// The exchange of RFC 7677 section 3, byte for byte.
    #[test]
    fn mqtt_9_3_the_example_of_the_standard() {
        let (challenge, answer) = begin("n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
        let expected = format!("r=rOprNGfwEbeRWgbNEkqO{OWN},s={SALT},i=4096");
        assert_eq!(answer, expected);
        let proved = challenge.finish(LAST.as_bytes()).unwrap();
        assert_eq!(proved.user, "user");
        assert_eq!(
            proved.answer,
            "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
        );
    }

    /// No changed byte of the proof or of what it covers is accepted, and nothing panics.
    #[test]
    fn mqtt_9_3_every_byte_is_covered() {
        for at in 0..LAST.len() {
            let (challenge, _) = begin("n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
            let mut odd = LAST.as_bytes().to_vec();
            odd[at] ^= 1;
            assert!(challenge.finish(&odd).is_none(), "{at}");
            let (challenge, _) = begin("n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
            assert!(challenge.finish(&odd[..at]).is_none(), "{at}");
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
            assert!(begin(first).is_none(), "{first}");
        }
        let (odd, _) = begin("y,,n=a=2Cb=3D,r=x").unwrap();
        assert_eq!(odd.user(), "a,b=");
    }

    #[test]
    fn mqtt_9_3_a_stored_line_is_read_back() {
        let line = weida_bridge::auth::scram::hash("pencil").unwrap();
        let verifier = Verifier::parse(&line).unwrap();
        assert!(verifier.matches(b"pencil") && !verifier.matches(b"pencils"));
        assert!(Verifier::parse(&line.replace("i=15000", "i=1")).is_none());
        assert!(Verifier::parse("$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$aGFzaGhhc2g").is_none());
    }
}
