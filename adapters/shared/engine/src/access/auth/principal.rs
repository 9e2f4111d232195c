//! The patterns with which ACL rules and bans name principals.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer};
use weida_core::Fingerprint;

use super::Identity;
use crate::config::invalid;

/// How a principal was authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PrincipalKind {
    /// By a password or token.
    User,
    /// By a client certificate, and named by the SHA-256 of its public key.
    Cert,
    /// By a client certificate, and named by its subject.
    CertSubject,
    /// By the kernel, on a Unix socket.
    Uid,
    /// By a CURVE key.
    CurveKey,
    /// By the key of a weida peer.
    Peer,
    /// Not authenticated.
    Anonymous,
}

/// An entry of `acl.principals`. It displays as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrincipalPattern {
    kind: PrincipalKind,
    text: Box<str>,
    is_prefix: bool,
}

impl PrincipalPattern {
    /// Returns the kind of principals that the pattern matches.
    #[must_use]
    pub const fn kind(&self) -> PrincipalKind {
        self.kind
    }

    /// Returns the pattern without a trailing `*`, such as `user:sensor-`, and whether it had one.
    #[must_use]
    pub fn parts(&self) -> (&str, bool) {
        (&self.text, self.is_prefix)
    }

    /// Returns whether the pattern matches a principal, such as `user:ann`.
    #[must_use]
    pub fn matches(&self, principal: &str) -> bool {
        if self.is_prefix {
            principal.starts_with(&*self.text)
        } else {
            principal == &*self.text
        }
    }

    /// Returns whether the pattern matches one of a client's names, or a value of its claims.
    #[must_use]
    pub fn matches_identity(&self, identity: &Identity) -> bool {
        let Some((claim, wanted)) = self.claim() else {
            return identity.names().any(|name| self.matches(name));
        };
        let mut values = identity.claims().filter(|(name, _)| *name == claim);
        values.any(|(_, value)| {
            !value.is_empty() && (value == wanted || self.is_prefix && value.starts_with(wanted))
        })
    }

    /// Returns whether the pattern may match a client of which only the principal is known.
    #[must_use]
    pub fn may_match(&self, principal: &str) -> bool {
        self.matches(principal)
            || self.kind == PrincipalKind::CertSubject && principal.starts_with("cert:")
            || self.claim().is_some() && principal.starts_with("user:")
    }

    /// Returns the name and the value of a `claim:` pattern.
    pub(crate) fn claim(&self) -> Option<(&str, &str)> {
        self.text.strip_prefix("claim:")?.split_once('=')
    }
}

/// The forms of a [`PrincipalPattern`], for error messages.
const FORMS: &str = "`user:NAME`, `cert:SHA256`, `cert-subject:CN=NAME`, `cert-subject:SAN=NAME`, \
                     `uid:N`, `curve-key:Z85`, `peer:sha256:HEX`, `peer:*`, `group:NAME`, \
                     `claim:NAME=VALUE` or `anonymous`";

/// The error for a text that is not a [`PrincipalPattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected {FORMS}")]
pub struct InvalidPrincipal;

impl FromStr for PrincipalPattern {
    type Err = InvalidPrincipal;

    fn from_str(text: &str) -> Result<Self, InvalidPrincipal> {
        const Z85_LEN: usize = 40;
        let (class, name) = text.split_once(':').unwrap_or((text, ""));
        // `*` is also a character of Z85.
        let is_whole_key = class == "curve-key" && name.len() == Z85_LEN;
        let prefix = if is_whole_key {
            None
        } else {
            name.strip_suffix('*')
        };
        let stem = prefix.unwrap_or(name);
        let is_prefix = prefix.is_some();
        let has_len = |len| {
            if is_prefix {
                stem.len() < len
            } else {
                stem.len() == len
            }
        };
        let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let is_z85 = |byte: u8| byte.is_ascii_graphic() && !b"\"',;\\_`|~".contains(&byte);
        let is_subject =
            matches!(name.split_once('='), Some(("CN" | "SAN", rest)) if !rest.is_empty());
        let is_claim = (name.split_once('='))
            .is_some_and(|(claim, value)| !claim.is_empty() && !value.is_empty());
        let mut stem = stem.to_owned();
        let kind = match class {
            "anonymous" if text == class => PrincipalKind::Anonymous,
            "user" if !name.is_empty() => PrincipalKind::User,
            "claim" if is_claim => PrincipalKind::User,
            "cert" if has_len(64) && stem.bytes().all(is_hex) => PrincipalKind::Cert,
            "cert-subject" if name == "*" || is_subject => PrincipalKind::CertSubject,
            "curve-key" if has_len(Z85_LEN) && stem.bytes().all(is_z85) => PrincipalKind::CurveKey,
            "group" if !name.is_empty() => PrincipalKind::Peer,
            "peer" if name == "*" => PrincipalKind::Peer,
            "peer" => {
                let key: Fingerprint = name.parse().or(Err(InvalidPrincipal))?;
                stem = key.to_string();
                PrincipalKind::Peer
            }
            "uid" => {
                stem = name.parse::<u32>().or(Err(InvalidPrincipal))?.to_string();
                PrincipalKind::Uid
            }
            _ => return Err(InvalidPrincipal),
        };
        let text = match kind {
            PrincipalKind::Anonymous => text.into(),
            _ => format!("{class}:{stem}").into(),
        };
        Ok(Self {
            kind,
            text,
            is_prefix,
        })
    }
}

impl<'de> Deserialize<'de> for PrincipalPattern {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(|InvalidPrincipal| {
            let help = if text.contains([':', '*']) || text.is_empty() {
                format!("write {FORMS}")
            } else {
                format!("write \"user:{text}\" for the user of this name")
            };
            invalid("E050", format!("{text:?} is not a principal"), help)
        })
    }
}

impl fmt::Display for PrincipalPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.text, if self.is_prefix { "*" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn principal_patterns_match_whole_names_or_prefixes() {
        let pattern = |text: &str| text.parse::<PrincipalPattern>();
        let sensors = pattern("user:sensor-*").unwrap();
        assert!(sensors.matches("user:sensor-7") && !sensors.matches("user:ann"));
        let ann = Identity::user("ann").with_claims([("r", "x"), ("r", "admin"), ("s", "")]);
        let matches = ["claim:r=admin", "claim:r=ad*", "claim:r=ad", "claim:s=*"]
            .map(|text| pattern(text).unwrap().matches_identity(&ann));
        assert_eq!(matches, [true, true, false, false]);
        let subject = pattern("cert-subject:CN=a").unwrap();
        assert!(subject.may_match("cert:00") && !subject.may_match("user:ann"));
        let key = format!("curve-key:{}*", "a".repeat(39));
        assert_eq!(pattern(&key).unwrap().parts(), (&*key, false));
        for invalid in [
            "ann",
            "user:",
            "claim:roles",
            "claim:roles=",
            "anonymous:",
            "cert:AB*",
            "uid:*",
            "peer:sha256:1*",
        ] {
            assert_eq!(pattern(invalid), Err(InvalidPrincipal), "{invalid}");
        }
    }
}
