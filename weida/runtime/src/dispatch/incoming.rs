//! The events that a raw acceptor receives.

use super::consumer::{Consumer, ConsumerId, CreditGrant};
use crate::flow::IncomingFlow;
use crate::transfer::{IncomingRequest, IncomingTransfer};

/// A stream, flow or subscription event received by an acceptor.
///
/// Subscription events arrive in the order in which their streams are received.
#[derive(Debug)]
#[non_exhaustive]
pub enum Incoming {
    /// A one-way stream.
    Stream(IncomingTransfer),
    /// A request that expects a reply.
    Exchange(IncomingRequest),
    /// A datagram flow.
    Flow(IncomingFlow),
    /// A consumer subscribed with a new filter.
    Subscribed(Consumer),
    /// A consumer granted credit for a subscription.
    Credit(CreditGrant),
    /// A subscription ended.
    Unsubscribed {
        /// The consumer that unsubscribed.
        id: ConsumerId,
        /// The filter, or `None` if the connection closed and all its subscriptions ended.
        filter: Option<String>,
    },
}
