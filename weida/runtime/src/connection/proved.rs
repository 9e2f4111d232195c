//! Whom a handshake proved.

use weida_core::identity::TransportProof;
use weida_core::{LocalPrincipal, PeerIdentity};

use crate::tls::PeerChain;

/// What is known about a connection when its handshake is done.
#[derive(Debug)]
pub(crate) struct Proved {
    /// Whom the handshake proved; `None` for an anonymous client.
    pub(crate) peer: Option<PeerIdentity>,
    /// The chain behind it, when it fits the bound.
    pub(crate) chain: Option<PeerChain>,
}

impl Proved {
    /// The kernel named the peer. `[weida S8-1, ID-9]`
    #[expect(
        clippy::disallowed_methods,
        reason = "the principal comes from SO_PEERCRED"
    )]
    pub(crate) fn by_the_kernel(principal: LocalPrincipal) -> Self {
        let proof = TransportProof::KernelPrincipal(principal);
        Self {
            peer: Some(PeerIdentity::__from_proof_verified_by_the_transport(proof)),
            chain: None,
        }
    }
}
