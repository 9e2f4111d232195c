//! Typed endpoints for the messaging patterns. Each combines a path, a queue and a peer selection
//! policy on top of the stream layer. Patterns add no delivery guarantees.

#![expect(
    unnameable_types,
    missing_debug_implementations,
    reason = "the state types and the sealing trait are reachable only through `Pattern`"
)]

use std::fmt;
use std::sync::Arc;

mod bus;
mod dish;
mod filters;
mod pair;
mod publish;
mod pull;
mod push;
mod queue_client;
mod radio;
mod rep;
mod req;
mod respond;
mod streams;
mod subscribe;
mod survey;

pub use bus::BusDrops;
pub use queue_client::{
    ConsumerOptions, DELETE_SUBSCRIPTION_CONTENT_TYPE, QueueConsumer, QueueProducer,
    SUBSCRIPTION_CONTENT_TYPE,
};
pub use survey::SurveyRun;

/// A typed messaging endpoint, such as a [`Pusher`].
///
/// Clones share the connections and the receive queue. The endpoint ends with its last clone.
pub struct Endpoint<P: Pattern> {
    pub(crate) state: Arc<P::State>,
}

impl<P: Pattern> Clone for Endpoint<P> {
    fn clone(&self) -> Self {
        Self {
            state: Arc::clone(&self.state),
        }
    }
}

impl<P: Pattern> fmt::Debug for Endpoint<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct(P::NAME).finish_non_exhaustive()
    }
}

/// A messaging pattern. This trait is sealed.
pub trait Pattern: sealed::Sealed {
    /// The internal state of an endpoint of this pattern.
    type State;
    #[doc(hidden)]
    const NAME: &'static str;
}

mod sealed {
    pub trait Sealed {}
}

macro_rules! patterns {
    ($($(#[$doc:meta])* $pattern:ident / $(#[$alias_doc:meta])* $alias:ident: $state:ty;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $pattern {}
        impl sealed::Sealed for $pattern {}
        impl Pattern for $pattern {
            type State = $state;
            const NAME: &'static str = stringify!($alias);
        }
        $(#[$alias_doc])*
        pub type $alias = Endpoint<$pattern>;
    )*};
}

patterns! {
    /// Pattern marker for [`Requester`].
    Req / /// Sends requests and receives their replies (REQ/REP).
    ///
    #[doc = include_str!("endpoint/examples/request.md")]
    Requester: req::ReqState;
    /// Pattern marker for [`Replier`].
    Rep / /// Receives requests and sends replies (REQ/REP).
    ///
    #[doc = include_str!("endpoint/examples/request.md")]
    Replier: rep::RepState;
    /// Pattern marker for [`Pusher`].
    Push / /// Distributes messages round-robin among its peers (PUSH/PULL).
    ///
    #[doc = include_str!("endpoint/examples/push.md")]
    Pusher: push::PushState;
    /// Pattern marker for [`Puller`].
    Pull / /// Receives pushed messages (PUSH/PULL).
    ///
    #[doc = include_str!("endpoint/examples/push.md")]
    Puller: pull::PullState;
    /// Pattern marker for [`Publisher`].
    Pub / /// Sends each message to all matching subscribers (PUB/SUB).
    ///
    #[doc = include_str!("endpoint/examples/publish.md")]
    Publisher: publish::PubState;
    /// Pattern marker for [`Subscriber`].
    Sub / /// Receives published messages that match its filters (PUB/SUB).
    ///
    /// A subscriber misses the messages that are published while it is disconnected, or while it
    /// reads too slowly and its buffer at the publisher is full. It is not told. It also gets no
    /// retained values, only what is published after it has subscribed. To get every message, use a
    /// [`QueueConsumer`] with a [durable name](ConsumerOptions::durable_name).
    ///
    /// Clones take turns at the same messages. For another copy, create another subscriber.
    ///
    #[doc = include_str!("endpoint/examples/publish.md")]
    Subscriber: subscribe::SubState;
    /// Pattern marker for [`Paired`].
    Pair / /// One end of a bidirectional link between exactly two peers (PAIR).
    ///
    #[doc = include_str!("endpoint/examples/pair.md")]
    Paired: pair::PairState;
    /// Pattern marker for [`Surveyor`].
    Survey / /// Sends a request to all its peers and collects the replies (SURVEY).
    ///
    #[doc = include_str!("endpoint/examples/survey.md")]
    Surveyor: survey::SurveyState;
    /// Pattern marker for [`Respondent`].
    Respond / /// Replies to surveys (SURVEY).
    ///
    #[doc = include_str!("endpoint/examples/survey.md")]
    Respondent: respond::RespondState;
    /// Pattern marker for [`Radio`].
    Cast / /// Broadcasts segments and drops outdated ones instead of waiting (RADIO/DISH).
    ///
    #[doc = include_str!("endpoint/examples/radio.md")]
    Radio: radio::RadioState;
    /// Pattern marker for [`Dish`].
    Tune / /// Joins topics and receives the latest segment of each (RADIO/DISH).
    ///
    #[doc = include_str!("endpoint/examples/radio.md")]
    Dish: dish::DishState;
    /// Pattern marker for [`BusMember`].
    Bus / /// Sends to and receives from a group of peers (BUS).
    ///
    #[doc = include_str!("endpoint/examples/bus.md")]
    BusMember: bus::BusState;
}
