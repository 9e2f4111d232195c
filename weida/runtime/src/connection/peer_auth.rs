//! The result of peer authentication.

use weida_core::identity::TransportProof;
use weida_core::{LocalPrincipal, PeerIdentity};

use crate::access::AcceptedConnection;
use crate::tls::{PeerChain, TrustCheck};

/// The peer's identity as established by the transport handshake.
#[derive(Debug)]
pub(crate) struct PeerAuth {
    /// The authenticated peer, or `None` if it is anonymous.
    pub(crate) peer: Option<PeerIdentity>,
    /// The peer's certificate chain, unless it exceeds the size limit.
    pub(crate) chain: Option<PeerChain>,
    /// Set if the peer was accepted because of a trust that can change or expire.
    pub(crate) trust: Option<Box<TrustCheck>>,
    /// Set if an access policy controls the connection.
    pub(crate) access: Option<AcceptedConnection>,
}

impl PeerAuth {
    /// The identity of an in-process peer.
    pub(crate) const ANONYMOUS: Self = Self {
        peer: None,
        chain: None,
        trust: None,
        access: None,
    };

    /// Creates the identity of a Unix socket peer from its kernel-provided credentials.
    #[expect(
        clippy::disallowed_methods,
        reason = "the principal comes from SO_PEERCRED"
    )]
    pub(crate) fn from_peer_credentials(principal: LocalPrincipal) -> Self {
        let proof = TransportProof::KernelPrincipal(principal);
        Self {
            peer: Some(PeerIdentity::__from_proof_verified_by_the_transport(proof)),
            ..Self::ANONYMOUS
        }
    }
}
