//! Failures of sending to a weida peer, and their mapping to route outcomes and report codes.
//! `docs/internals/wire-protocol.md#refusal-codes` lists the codes.

use std::time::Duration;

use weida::{Error, StopReason, TransferFailure, codes};
use weida_broker::ReadError;
use weida_core::LossCause;
use weida_engine::{
    Completer, DeliveryId, DropCause, Outcome, Reason, Refusal, RequestFailure, remedy,
};

// Rejection codes that a gateway sends in a delivery report at `weida::REFUSED_LEVEL`, in addition
// to the protocol's stream stop codes (`docs/internals/wire-protocol.md#error-codes`).
const TOO_LARGE: u64 = ReadError::TooLarge.code();
pub(crate) const BAD_NAME: u64 = 65;
const HEADERS_TOO_LARGE: u64 = 66;
pub(crate) const EXPIRED: u64 = 67;
pub(crate) const NOT_AUTHORIZED: u64 = 68;
const NO_REPLY: u64 = 69;

/// The remedy for a peer that does not accept this gateway's key, or gives it no permission.
pub(crate) const ADMIT_KEY: &str = "At a hub, admit this gateway's key with the command `sites \
                                    add SITE KEY`. If the peer knows the key, give it permission in \
                                    an `[[acl]]` rule.";

/// A peer that dialed a listener has not accepted this gateway's key.
pub(crate) const OWN_KEY_REJECTED: Reason = Reason::advised(
    "handshake failed: the peer expects another key than this gateway's",
    "If this gateway has lost its key, restore `identity.key` from a backup, and restart. \
     Otherwise write the key that `weida-gateway identity show` prints into the peers' URLs.",
);
/// Any other handshake at a listener has failed.
pub(crate) const PEER_KEY_REJECTED: Reason = Reason::advised(
    "handshake failed: the peer has no key, is not trusted, or is not a weida client",
    "Give each peer a key. If `identity.trust` is set, add their keys or their authority to it.",
);
/// The ACL gives a peer's key no permission at any path.
pub(crate) const KEY_NOT_ADMITTED: Reason = Reason::advised(
    "no ACL rule gives the peer's key a permission",
    "If the key is that of your site, admit it with `weida-gateway sites add NAME KEY`. If it is \
     admitted, or is a program's, give it permission in an `[[acl]]` rule, and reload.",
);
/// A peer may use a path, but nothing there serves what it does.
pub(crate) const PATH_NOT_SERVED: Reason = Reason::advised(
    "no route serves the path with the peer's pattern",
    "Correct the path or the pattern at the peers, or add a route for them, and reload.",
);
/// The longest time between two attempts of a site that does not accept its hub's key.
pub(crate) const MAX_REFUSED_PAUSE: Duration = Duration::from_mins(10);

/// Returns the remedy for the code with which a peer has refused a path.
pub(crate) const fn remedy_for_code(code: u64) -> Option<&'static str> {
    match code {
        codes::UNKNOWN_ENDPOINT => {
            Some("Add a route for this path at the peer, or correct the path.")
        }
        codes::UNSUPPORTED => Some(
            "Give the routes at both ends of the path the same `pattern`. To push where the peer's \
             routes publish, its ACL must name the path in `publish`.",
        ),
        codes::LIMIT_EXCEEDED => Some(
            "Merge routes with a wider `topic`, or spread them over more paths. A hub serves 256 \
             routes of one gateway, and 32 of them at one path.",
        ),
        NOT_AUTHORIZED => Some(ADMIT_KEY),
        _ => None,
    }
}

/// Returns the remedy for a failed attempt to connect.
pub(crate) fn remedy_for_dial(error: &Error) -> Option<&'static str> {
    match error {
        Error::Tls(_) => Some(ADMIT_KEY),
        Error::Io(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Some(remedy::CORRECT_HOST)
        }
        Error::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => Some(
            "Correct the port in the URL, because this one serves another protocol than weida.",
        ),
        Error::Untrusted(_) => Some(
            "If the peer has lost its key, restore its `identity.key` from a backup. Otherwise \
             write the peer's key into the URL (a gateway prints it with its command `identity \
             show`), or correct its host.",
        ),
        Error::Unreachable | Error::ConnectionLost(LossCause::IdleTimeout) => {
            Some(remedy::START_SERVER)
        }
        _ => None,
    }
}

/// A failed attempt to send a message.
#[derive(Debug, PartialEq)]
pub(crate) enum SendFailure {
    /// The peer did not accept the message, but may accept it later.
    Unavailable(Reason),
    /// The peer did not accept the message, and did not say whether the message is at fault.
    Uncertain(String),
    /// The peer did not accept the message because it is shutting down.
    Draining,
    /// The connection ended, and the message may have arrived.
    Lost,
    /// Sending the message again would not help.
    Final(Outcome, String),
}

impl SendFailure {
    pub(crate) fn dropped(cause: DropCause, reason: impl Into<String>) -> Self {
        Self::Final(Outcome::Dropped(cause), reason.into())
    }

    pub(crate) fn refused(refusal: Refusal, reason: impl Into<String>) -> Self {
        Self::Final(Outcome::Refused(refusal), reason.into())
    }

    /// Classifies the error of a push. `stop` is the reason with which the peer stopped the stream,
    /// if it did.
    pub(crate) fn from_error(error: &Error, stop: Option<StopReason>) -> Self {
        match error {
            _ if stop == Some(StopReason::ShuttingDown) => Self::Draining,
            Error::Rejected => Self::from_code(codes::REJECTED),
            Error::UnknownEndpoint => Self::from_code(codes::UNKNOWN_ENDPOINT),
            Error::Unsupported => Self::from_code(codes::UNSUPPORTED),
            Error::Indeterminate => Self::Lost,
            // Any other error means that the peer stopped the stream, or that the payload was not
            // sent completely. So the message was not delivered.
            other => Self::Unavailable(other.to_string().into()),
        }
    }

    /// Classifies a stream stop code, or the rejection code in a delivery report.
    pub(crate) fn from_code(code: u64) -> Self {
        let unavailable =
            |reason| Self::Unavailable(Reason::new(reason).or_remedy(remedy_for_code(code)));
        match code {
            codes::SHUTDOWN => Self::Draining,
            codes::REJECTED => Self::refused(Refusal::Rejected, "the peer rejected the message"),
            codes::UNKNOWN_ENDPOINT => unavailable("the peer has no route at this path"),
            NOT_AUTHORIZED => {
                unavailable("the peer does not allow this gateway's key at this path")
            }
            codes::UNSUPPORTED => unavailable("the peer serves this path with another pattern"),
            TOO_LARGE => Self::refused(Refusal::TooLarge, "the payload is too large for the peer"),
            BAD_NAME => Self::refused(Refusal::BadName, "the peer cannot use the topic"),
            HEADERS_TOO_LARGE => Self::dropped(
                DropCause::HeadersTooLarge,
                "the headers are too large for the peer",
            ),
            EXPIRED => Self::Final(Outcome::Expired, "the message expired at the peer".into()),
            codes::CANCELED | codes::LIMIT_EXCEEDED | codes::RESTARTING => {
                Self::Unavailable(Reason::new("the peer cannot take messages now"))
            }
            _ => Self::Uncertain(format!("the peer refused the message with code {code}")),
        }
    }

    /// Classifies the code with which a gateway has failed a request.
    pub(crate) fn from_request_code(code: u64) -> Self {
        match code {
            codes::UNKNOWN_ENDPOINT => Self::refused(
                Refusal::UnknownEndpoint,
                "there is no responder behind the peer",
            ),
            codes::UNSUPPORTED => Self::refused(
                Refusal::Unsupported,
                "the responder does not support the request",
            ),
            NO_REPLY | EXPIRED => {
                Self::Final(Outcome::Indeterminate, "the peer got no reply".into())
            }
            code => Self::from_code(code),
        }
    }

    /// Completes a delivery to `destination` with this failure.
    pub(crate) fn complete(self, sink: &Completer, id: DeliveryId, destination: &str) {
        let (outcome, reason) = self.into_outcome(destination);
        sink.fail(id, outcome, reason);
    }

    /// Returns the outcome of a delivery to `destination`, and its reason.
    pub(crate) fn into_outcome(self, destination: &str) -> (Outcome, Reason) {
        let (outcome, reason) = match self {
            Self::Unavailable(reason) => (Outcome::Unavailable, reason),
            Self::Uncertain(reason) => (Outcome::Uncertain, reason.into()),
            Self::Draining => (Outcome::Unavailable, "the peer is shutting down".into()),
            Self::Lost => (Outcome::Indeterminate, "the connection was lost".into()),
            Self::Final(outcome, reason) => (outcome, reason.into()),
        };
        (
            outcome,
            reason.map_text(|text| format!("{destination}: {text}")),
        )
    }
}

impl From<TransferFailure> for SendFailure {
    fn from(failure: TransferFailure) -> Self {
        Self::from_error(failure.error(), failure.stop_reason())
    }
}

/// Returns the report code for a message that the route rejected.
pub(crate) fn rejection_code(outcome: &Outcome) -> u64 {
    let cause = match outcome {
        Outcome::Refused(refusal) => refusal.cause(),
        Outcome::Dropped(cause) => *cause,
        Outcome::Expired => return EXPIRED,
        Outcome::Unavailable => return codes::LIMIT_EXCEEDED,
        _ => return codes::REJECTED,
    };
    match cause {
        DropCause::TooLarge => TOO_LARGE,
        DropCause::BadName | DropCause::NameTooLong => BAD_NAME,
        DropCause::HeadersTooLarge => HEADERS_TOO_LARGE,
        DropCause::QueueFull | DropCause::RateLimited | DropCause::Shutdown => {
            codes::LIMIT_EXCEEDED
        }
        _ => codes::REJECTED,
    }
}

/// Returns the code for a request that got no reply.
pub(crate) fn request_code(outcome: &Outcome) -> u64 {
    match RequestFailure::of(outcome) {
        _ if *outcome == Outcome::Refused(Refusal::Unsupported) => codes::UNSUPPORTED,
        RequestFailure::UnknownEndpoint => codes::UNKNOWN_ENDPOINT,
        RequestFailure::Rejected => codes::REJECTED,
        RequestFailure::TooLarge => TOO_LARGE,
        RequestFailure::NoReply | RequestFailure::Indeterminate => NO_REPLY,
    }
}

/// Describes why a hub has closed a stream. The text follows the hub's URL.
pub(crate) const fn describe_close(code: u64) -> &'static str {
    match code {
        codes::UNKNOWN_ENDPOINT => "has no route at this path",
        codes::UNSUPPORTED => "serves this path with another pattern",
        codes::SHUTDOWN => "is shutting down",
        codes::LIMIT_EXCEEDED => "accepts no more routes from this gateway",
        codes::REJECTED => "has refused the subscription; its log has the reason",
        codes::CANCELED => "has given the queue to another consumer with this key, or deleted it",
        _ => "is reconnecting the route",
    }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_keeps_its_cause_between_gateways() {
        for outcome in [
            Outcome::Refused(Refusal::TooLarge),
            Outcome::Refused(Refusal::BadName),
            Outcome::Refused(Refusal::Rejected),
            Outcome::Dropped(DropCause::HeadersTooLarge),
            Outcome::Expired,
        ] {
            let failure = SendFailure::from_code(rejection_code(&outcome));
            assert!(matches!(failure, SendFailure::Final(received, _) if received == outcome));
        }
    }

    #[test]
    fn full_route_is_unavailable_to_the_sending_gateway() {
        let code = rejection_code(&Outcome::Refused(Refusal::QueueFull));
        assert!(matches!(
            SendFailure::from_code(code),
            SendFailure::Unavailable(_)
        ));
    }
}
