//! The causes and remedies of failed handshakes, at a listener and with a broker.

use weida_engine::metrics::RefusedCause;
use weida_engine::{Reason, remedy};

use crate::monitor::{EventKind, MonitorEvent};
use crate::zmtp::{ProtocolCode, Violation};

/// The remedy for a peer that accepts the connection, but not the handshake.
pub(super) const CHECK_HANDSHAKE: &str = "Check that the port in `url` serves ZeroMQ, and that \
                                          `pattern` and the login or keys suit the peer.";

/// The usual mistakes that a handshake shows.
#[derive(Debug, Clone, Copy)]
enum Mistake {
    OtherProtocol,
    SocketType,
    Mechanism,
    ServerKey,
}

impl Mistake {
    fn of(event: &MonitorEvent) -> Option<Self> {
        if event.kind != EventKind::HANDSHAKE_FAILED_PROTOCOL {
            None
        } else if event.value == ProtocolCode::MECHANISM_MISMATCH.value() {
            Some(Self::Mechanism)
        } else if event.value == ProtocolCode::CRYPTOGRAPHIC.value() {
            Some(Self::ServerKey)
        } else if event.detail.starts_with("incompatible socket type") {
            // This and the next share their codes with other violations.
            Some(Self::SocketType)
        } else if event.detail == Violation::NotZmtp.to_string() {
            Some(Self::OtherProtocol)
        } else {
            None
        }
    }
}

/// Describes a handshake that has failed at a listener.
pub(super) fn at_listener(event: &MonitorEvent) -> (RefusedCause, Reason) {
    use RefusedCause::{Malformed, NotAuthenticated};

    let (cause, text, remedy) = match Mistake::of(event) {
        Some(Mistake::OtherProtocol) => (
            Malformed,
            "handshake failed: the peer does not speak ZeroMQ",
            "Give the clients the port of a listener for their protocol.",
        ),
        Some(Mistake::SocketType) => (
            Malformed,
            "handshake failed: the peer's socket type does not suit the listener's",
            "Change the peers' socket type, or the listener's `pattern`. The log names both.",
        ),
        Some(Mistake::Mechanism) => (
            NotAuthenticated,
            "handshake failed: the peer uses another security mechanism",
            "Use the same one on both sides: NULL for `auth = [\"anonymous\"]`, PLAIN for \
             passwords, or CURVE with a `curve` table.",
        ),
        Some(Mistake::ServerKey) => (
            NotAuthenticated,
            "handshake failed: the peer expects another CURVE key than the listener's",
            "If the listener's key has changed, restore the old one. Otherwise give the peers its \
             public key.",
        ),
        // libzmq closes without a word when it finds the mistake first.
        None => (
            Malformed,
            "handshake failed: the peer broke it off, or sent invalid data",
            "Check that the peers speak ZeroMQ 4 or later, with a socket type for the listener's \
             `pattern`, and with its security mechanism.",
        ),
    };
    (cause, Reason::advised(text, remedy))
}

/// Returns the remedy for a failed attempt to connect.
pub(super) fn remedy_for(event: &MonitorEvent) -> &'static str {
    match (event.kind, Mistake::of(event)) {
        // The error of a resolver has no code.
        (EventKind::CLOSED, _) if event.detail.contains("lookup address") => remedy::CORRECT_HOST,
        (EventKind::CLOSED, _) => remedy::START_SERVER,
        (EventKind::HANDSHAKE_FAILED_AUTH, _) => {
            "Correct `username` and the password, or have the peer admit the gateway's CURVE key."
        }
        (_, Some(Mistake::OtherProtocol)) => {
            "Correct the port in `url`, because this one serves another protocol than ZeroMQ."
        }
        (_, Some(Mistake::SocketType)) => {
            "Set `pattern` to the gateway's own socket type, such as `sub` for a PUB peer."
        }
        (_, Some(Mistake::Mechanism)) => {
            "Use the peer's mechanism: `plain = true` with a login for PLAIN, a `curve` table for \
             CURVE, or neither."
        }
        (_, Some(Mistake::ServerKey) | None) => CHECK_HANDSHAKE,
    }
}
