//! The password hashes that `mosquitto_passwd` writes. They are fast, so the gateway creates one
//! only for a random password.

use std::fmt;
use std::num::NonZeroU32;

use aws_lc_rs::{digest, pbkdf2};
use data_encoding::{BASE64, BASE64_NOPAD};
use subtle::ConstantTimeEq as _;

/// The most iterations of a hash, so that one line of a file cannot make a login take minutes.
const MAX_ITERATIONS: u32 = 10_000_000;

/// A salted SHA-512 or PBKDF2-HMAC-SHA-512 hash.
#[derive(Clone)]
pub(super) struct Sha512Hash {
    /// The PBKDF2 iteration count, or `None` for the SHA-512 of the password and the salt.
    iterations: Option<NonZeroU32>,
    salt: Vec<u8>,
    output: [u8; digest::SHA512_OUTPUT_LEN],
}

impl fmt::Debug for Sha512Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sha512Hash").finish_non_exhaustive()
    }
}

impl Sha512Hash {
    /// Parses `$6$SALT$HASH` or `$7$ITERATIONS$SALT$HASH`. The salt and the hash are Base64.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (iterations, rest) = match text.strip_prefix("$7$") {
            Some(rest) => {
                let (count, rest) = rest.split_once('$')?;
                let count = count.parse().ok().filter(|count| *count <= MAX_ITERATIONS);
                (Some(NonZeroU32::new(count?)?), rest)
            }
            None => (None, text.strip_prefix("$6$")?),
        };
        let decode = |text: &str| {
            let text = text.trim_end_matches('=');
            BASE64_NOPAD.decode(text.as_bytes()).ok()
        };
        let (salt, output) = rest.split_once('$')?;
        Some(Self {
            iterations,
            salt: decode(salt)?,
            output: decode(output)?.try_into().ok()?,
        })
    }

    /// Returns the `$6$` hash of a password, with a new salt of the size that Mosquitto expects.
    pub(super) fn create(password: &[u8]) -> String {
        let salt: [u8; 12] = rand::random();
        let output = salted_digest(password, &salt);
        format!(
            "$6${}${}",
            BASE64.encode(&salt),
            BASE64.encode(output.as_ref())
        )
    }

    pub(super) fn iterations(&self) -> u32 {
        self.iterations.map_or(1, NonZeroU32::get)
    }

    /// Checks a password, comparing in constant time.
    pub(super) fn matches(&self, password: &[u8]) -> bool {
        let salt = &self.salt;
        let output = &self.output;
        if let Some(count) = self.iterations {
            let algorithm = pbkdf2::PBKDF2_HMAC_SHA512;
            return pbkdf2::verify(algorithm, count, salt, password, output).is_ok();
        }
        salted_digest(password, salt).as_ref().ct_eq(output).into()
    }
}

fn salted_digest(password: &[u8], salt: &[u8]) -> digest::Digest {
    let mut context = digest::Context::new(&digest::SHA512);
    context.update(password);
    context.update(salt);
    context.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by `mosquitto_passwd` for the password `a secret`.
    const HASHES: [&str; 2] = [
        "$6$0FaaM5CBj33619fS$rU2Ur9PcsjbyrT2HK12z/FEIBi2zAUp4O3WnHIFW\
         mmRopzeXiNO+CaaSma4kxG/BoQkKf+dKSVN6slNKEWrcUA==",
        "$7$101$IbEX8DJRSsEZjuUY$4A2C88pZCm8owkOcuCzls+CHyWeLcDR3YdTI\
         P1goWP1dCUEaHcmzU8RlEmidd/qYPloxdlA1Y/Mg/3c/NMwp6w==",
    ];

    #[test]
    fn only_the_correct_password_matches() {
        for text in HASHES {
            let hash = Sha512Hash::parse(text).unwrap();
            assert!(hash.matches(b"a secret"), "{text}");
            assert!(!hash.matches(b"a secreT") && !hash.matches(b""), "{text}");
        }
    }

    #[test]
    fn truncated_and_costly_hashes_are_rejected() {
        for text in HASHES {
            for end in 0..text.trim_end_matches('=').len() {
                assert!(Sha512Hash::parse(&text[..end]).is_none(), "{end}");
            }
        }
        for count in ["$0$", "$10000001$"] {
            assert!(Sha512Hash::parse(&HASHES[1].replace("$101$", count)).is_none());
        }
    }
}
