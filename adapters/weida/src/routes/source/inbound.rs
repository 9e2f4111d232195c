//! Accounts for the transfers that enter a route, and for those that cannot be read.

use tracing::info;
use weida::{Acknowledgement, IncomingTransfer, codes};
use weida_broker::{ReadError, transfer};
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{Ack, AckAction, DropCause, Envelope, Level, Untrusted};

use crate::errors::rejection_code;
use crate::listener::acl::{ListenerAcl, Principal};
use crate::routes::headers::EnvelopeCodec;
use crate::routes::route::WeidaRoute;

pub(crate) type PayloadReader<T> = transfer::PayloadReader<EnvelopeCodec, T>;
pub(crate) type ReceivedTransfer<T> = transfer::ReceivedTransfer<Envelope, T>;

/// The meaning of a [`ReadError`] for a route.
pub(crate) trait ReadErrorExt {
    fn reason(self) -> &'static str;

    fn cause(self) -> DropCause;

    fn refusal(self) -> RefusedCause;

    /// Counts and logs the rejection of a transfer at a listener.
    fn record(self, route: &WeidaRoute, acl: &ListenerAcl, transfer: &IncomingTransfer);
}

impl ReadErrorExt for ReadError {
    fn reason(self) -> &'static str {
        match self {
            Self::TooLarge => "the payload exceeds the size limit of the route or listener",
            Self::Incomplete => "the payload is incomplete",
            Self::Stalled => "the sender stalled in the middle of the payload",
            _ => "the message is malformed",
        }
    }

    fn cause(self) -> DropCause {
        match self {
            Self::TooLarge => DropCause::TooLarge,
            _ => DropCause::BadPayload,
        }
    }

    fn refusal(self) -> RefusedCause {
        match self {
            Self::TooLarge => RefusedCause::TooLarge,
            _ => RefusedCause::Malformed,
        }
    }

    fn record(self, route: &WeidaRoute, acl: &ListenerAcl, transfer: &IncomingTransfer) {
        let cause = self.refusal();
        route.stats().record_rejection(cause);
        let topic = transfer.meta().topic.as_deref().unwrap_or_default();
        let sender = acl.sender(transfer);
        sender.record_refusal(RefusedOp::Publish, cause, topic, None);
        info!(
            code = "WEI002",
            route = %route.name(),
            listener = acl.listener(),
            cause = cause.as_str(),
            reason = self.reason(),
            topic = transfer.meta().topic.as_deref().map(Untrusted).map(tracing::field::debug),
            peer = %Principal::of(transfer.meta().peer.as_ref()),
            addr = transfer.remote_address().map(tracing::field::display),
            "rejected message from weida peer"
        );
    }
}

/// Returns the level to report to the sender of a message, or the code with which it is refused.
pub(crate) fn result(ack: &Ack) -> Result<Acknowledgement, u64> {
    match ack.action {
        // A message that the route filtered or dead-lettered has reached no level.
        AckAction::Acknowledge => Ok(ack
            .outcome
            .reached()
            .map_or(Acknowledgement::Accepted, achieved)),
        AckAction::Reject => Err(rejection_code(&ack.outcome)),
        AckAction::Requeue => Err(codes::CANCELED),
    }
}

pub(crate) const fn achieved(level: Level) -> Acknowledgement {
    match level {
        Level::Sent | Level::Receipt => Acknowledgement::TransportReceipt,
        Level::Accepted => Acknowledgement::Accepted,
        Level::Stored => Acknowledgement::Stored,
        Level::Processed => Acknowledgement::Processed,
    }
}
