//! Connection negotiation. Each peer computes the result independently from the two HELLOs.

// See `docs/internals/wire-protocol.md#connection-setup`.

use weida_core::{Error, GuaranteeError, GuaranteeSet};

use crate::{error::EncodeError, header::Hello};

/// Capability 1: the peer accepts DATAGRAM frames and FLOW streams.
pub const CAPABILITY_DATAGRAM: u64 = 1;
/// Capability 2: the peer sends and accepts one REPORT stream. QUIC only.
pub const CAPABILITY_PATH_REPORT: u64 = 2;

/// The negotiated parameters of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Agreed {
    /// Highest version that both peers support.
    pub version: u64,
    /// Largest header that the peer accepts, in bytes. Limits outgoing headers only.
    pub send_max_header_bytes: u64,
    /// The weaker of the two offers.
    pub guarantees: GuaranteeSet,
    /// Whether flows and datagrams may be sent.
    pub datagrams: bool,
    /// Whether each side sends one REPORT stream.
    pub path_report: bool,
}

/// Error for incompatible peers. The connection is closed with NEGOTIATION_FAILED.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NegotiateError {
    /// No version in common.
    #[error("no common protocol version")]
    NoCommonVersion,
    /// The peer requires a capability that is not supported locally.
    #[error("the peer requires capability {capability}")]
    UnsupportedRequiredCapability {
        /// The capability code.
        capability: u64,
    },
    /// The peers differ in a guarantee dimension whose values are not ordered.
    #[error("incompatible guarantees")]
    Incomparable(#[source] GuaranteeError),
    /// The intersection of the offers is weaker than one peer requires.
    #[error(
        "the guarantees that both peers offer are weaker than {} requires",
        if *.peers_requirement { "the remote peer" } else { "this peer" }
    )]
    GuaranteeNotOffered {
        /// `true` if the unmet requirement is the remote peer's.
        peers_requirement: bool,
    },
}

/// Negotiates the connection parameters from the local and the remote HELLO.
///
/// # Errors
///
/// Returns a [`NegotiateError`] for the first incompatibility found.
pub fn negotiate(ours: &Hello, theirs: &Hello) -> Result<Agreed, NegotiateError> {
    let common = ours
        .versions
        .iter()
        .filter(|version| theirs.versions.contains(version));
    let version = *common.max().ok_or(NegotiateError::NoCommonVersion)?;
    for &capability in &theirs.required_capabilities {
        if !ours.capabilities.contains(&capability) {
            return Err(NegotiateError::UnsupportedRequiredCapability { capability });
        }
    }
    let guarantees = ours
        .offered
        .intersect(&theirs.offered)
        .map_err(NegotiateError::Incomparable)?;
    for (required, peers_requirement) in [(&theirs.required, true), (&ours.required, false)] {
        if !guarantees.reaches(required) {
            return Err(NegotiateError::GuaranteeNotOffered { peers_requirement });
        }
    }
    let both = |code| ours.capabilities.contains(&code) && theirs.capabilities.contains(&code);
    Ok(Agreed {
        version,
        send_max_header_bytes: theirs.max_header_bytes,
        guarantees,
        datagrams: both(CAPABILITY_DATAGRAM),
        path_report: both(CAPABILITY_PATH_REPORT),
    })
}

impl Agreed {
    /// Checks a header's length against the peer's limit.
    ///
    /// # Errors
    ///
    /// [`EncodeError::HeaderTooLarge`].
    pub const fn check_header_len(&self, header_bytes: usize) -> Result<(), EncodeError> {
        if header_bytes as u64 > self.send_max_header_bytes {
            return Err(EncodeError::HeaderTooLarge {
                header_bytes,
                max_bytes: self.send_max_header_bytes,
            });
        }
        Ok(())
    }
}

impl From<NegotiateError> for Error {
    fn from(error: NegotiateError) -> Self {
        Self::Negotiation(match error {
            NegotiateError::Incomparable(source) => format!("{error}: {source}"),
            _ => error.to_string(),
        })
    }
}
