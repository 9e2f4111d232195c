//! Peer identities: a public key authenticated by TLS, or a local user reported by the kernel.
//!
//! A [`Fingerprint`] is a plain value that can be parsed and compared. A [`PeerIdentity`] is the
//! result of authentication: only the transport creates one, never from data sent by a peer.

// See `docs/internals/design.md#peer-identity`.

use std::{fmt, ops::Deref};

use sha2::{Digest, Sha256};

use crate::hex::Hex;

/// SHA-256 digest of a public key: the DER `SubjectPublicKeyInfo` of a leaf certificate.
///
/// The text form is `sha256:` followed by 64 lowercase hex digits. Parsing also accepts uppercase
/// digits. A fingerprint does not imply authentication; see [`PeerIdentity`].
///
/// With the Cargo feature `serde`, it is serialized in its text form.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// Wraps a digest that was computed elsewhere.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Computes the digest of a DER `SubjectPublicKeyInfo`, including its outer SEQUENCE.
    pub fn of_spki(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }

    /// Returns the 32 digest bytes, as sent in DATA key 7.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Parses the text form.
    pub(crate) fn from_text(text: &str) -> Option<Self> {
        let hex = text.strip_prefix(TEXT_PREFIX)?.as_bytes();
        if hex.len() != 64 {
            return None;
        }
        let mut digest = [0; 32];
        for (byte, pair) in digest.iter_mut().zip(hex.chunks_exact(2)) {
            *byte = hex_digit(pair[0])? << 4 | hex_digit(pair[1])?;
        }
        Some(Self(digest))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(TEXT_PREFIX)?;
        Hex(&self.0).fmt(f)
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Fingerprint {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Fingerprint {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::from_text(&text)
            .ok_or_else(|| serde::de::Error::custom("expected `sha256:` and 64 hex digits"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

/// Credentials of the process at the other end of a local connection, as reported by the kernel.
///
/// Captured at connect time and fixed for the lifetime of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LocalPrincipal {
    /// Effective user ID. Use this for authorization.
    pub uid: u32,
    /// Primary group ID.
    pub gid: u32,
    /// Process ID, if the platform reports one. Informational; do not use it for authorization.
    pub pid: Option<u32>,
}

/// The authenticated identity of a peer.
///
/// A peer is authenticated by its key in the TLS handshake or by its kernel credentials. An
/// anonymous peer has no `PeerIdentity` and is represented as `None`.
///
/// The variants can be matched, and their contents dereference to the fingerprint or principal.
/// [`Proved`] has no public constructor, so an identity that a client merely claims cannot be
/// turned into a `PeerIdentity`:
///
/// ```compile_fail
/// # use weida_core::{Fingerprint, PeerIdentity};
/// let claimed: Fingerprint = Fingerprint::from_bytes([7; 32]);
/// let forged = PeerIdentity::Key(claimed);
/// ```
///
/// ```compile_fail
/// # use weida_core::{Fingerprint, PeerIdentity};
/// let forged: PeerIdentity = Fingerprint::from_bytes([7; 32]).into();
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PeerIdentity {
    /// A key authenticated by the TLS handshake.
    Key(Proved<Fingerprint>),
    /// Credentials reported by the kernel on a local transport.
    Local(Proved<LocalPrincipal>),
}

/// A value verified by the transport. Dereferences to `T`; only the transport can create one.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Proved<T>(T);

impl<T> Deref for Proved<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: PartialEq> PartialEq<T> for Proved<T> {
    fn eq(&self, other: &T) -> bool {
        self.0 == *other
    }
}

impl<T: fmt::Display> fmt::Display for Proved<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T: fmt::Debug> fmt::Debug for Proved<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl PeerIdentity {
    /// Creates an identity that the transport has just verified.
    ///
    /// Only for the runtime's TLS and Unix credential code; `clippy.toml` disallows it elsewhere.
    #[doc(hidden)]
    pub const fn __from_proof_verified_by_the_transport(proof: TransportProof) -> Self {
        match proof {
            TransportProof::HandshakeKey(fingerprint) => Self::Key(Proved(fingerprint)),
            TransportProof::KernelPrincipal(principal) => Self::Local(Proved(principal)),
        }
    }

    /// Returns the fingerprint if the peer was authenticated by its key.
    pub const fn key(&self) -> Option<Fingerprint> {
        match self {
            Self::Key(Proved(fingerprint)) => Some(*fingerprint),
            Self::Local(_) => None,
        }
    }

    /// Returns the local principal if the peer was authenticated by its kernel credentials.
    pub const fn local(&self) -> Option<LocalPrincipal> {
        match self {
            Self::Key(_) => None,
            Self::Local(Proved(principal)) => Some(*principal),
        }
    }
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(fingerprint) => fingerprint.fmt(f),
            Self::Local(Proved(LocalPrincipal {
                uid,
                gid,
                pid: None,
            })) => write!(f, "uid:{uid},gid:{gid}"),
            Self::Local(Proved(LocalPrincipal {
                uid,
                gid,
                pid: Some(pid),
            })) => {
                write!(f, "uid:{uid},gid:{gid},pid:{pid}")
            }
        }
    }
}

/// Result of the transport's authentication. See [`PeerIdentity`].
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum TransportProof {
    /// The peer's CertificateVerify was verified with this key.
    HandshakeKey(Fingerprint),
    /// Credentials from `SO_PEERCRED`.
    KernelPrincipal(LocalPrincipal),
}

const TEXT_PREFIX: &str = "sha256:";

pub(crate) const fn hex_digit(byte: u8) -> Option<u8> {
    match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        b'A'..=b'F' => Some(byte - b'A' + 10),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    const TEXT: &str = "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

    /// `TEXT` is the SHA-256 digest of the string `test`.
    #[test]
    fn text_form_round_trips_and_prints_lower_case() {
        let fingerprint: Fingerprint = TEXT.parse().unwrap();
        assert_eq!(fingerprint, Fingerprint::of_spki(b"test"));
        assert_eq!(fingerprint.to_string(), TEXT);
        let upper = format!("sha256:{}", TEXT[7..].to_uppercase());
        assert_eq!(upper.parse::<Fingerprint>().unwrap().to_string(), TEXT);
    }

    #[test]
    fn malformed_fingerprints_are_rejected() {
        assert!(TEXT.parse::<Fingerprint>().is_ok());
        let upper_prefix = TEXT.replace("sha256", "SHA256");
        let long = format!("{TEXT}0");
        let inner_space = TEXT.replace("9f86", " f86");
        let plus = TEXT.replace("9f86", "+f86");
        for bad in [
            "",
            "sha256:",
            &TEXT[..TEXT.len() - 1],
            &TEXT[7..],
            &upper_prefix,
            &long,
            &inner_space,
            &plus,
            "sha1:9f86",
        ] {
            let result = bad.parse::<Fingerprint>();
            assert!(
                matches!(result, Err(Error::InvalidFingerprint(_))),
                "{bad:?}"
            );
        }
    }

    #[test]
    fn identity_is_either_key_or_local() {
        let fingerprint = Fingerprint::of_spki(b"k");
        let principal = LocalPrincipal {
            uid: 1,
            gid: 2,
            pid: None,
        };
        assert_eq!(
            PeerIdentity::Key(Proved(fingerprint)).key(),
            Some(fingerprint)
        );
        assert_eq!(PeerIdentity::Key(Proved(fingerprint)).local(), None);
        assert_eq!(
            PeerIdentity::Local(Proved(principal)).local(),
            Some(principal)
        );
        assert_eq!(PeerIdentity::Local(Proved(principal)).key(), None);
        assert_eq!(
            PeerIdentity::Local(Proved(principal)).to_string(),
            "uid:1,gid:2"
        );
    }
}
