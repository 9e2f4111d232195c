//! The decisions that a queue leaves to the program that serves it.

use std::sync::Arc;
use std::task::{Context, Poll};

use weida::{Acceptor, Acknowledgement, IncomingTransfer, Listener, PeerIdentity};

use crate::codec::ReadError;
use crate::queue::QueueKind;

/// The listener on which a queue is served, with its access rules. `M` is the type of a message.
///
/// Each `path` is the queue's own, also for the consumer of a subscription. No method may block.
pub trait Host<M>: Clone + Send + Sync + 'static {
    /// Binds the path of a durable subscription. Returns `None` if that fails.
    fn bind(&self, subscription_path: &str) -> Option<Arc<Acceptor>>;

    /// Checks whether a transfer may be added to the queue.
    ///
    /// # Errors
    /// Returns the code with which to refuse it, such as [`weida::codes::REJECTED`].
    fn authorize_producer(&self, transfer: &IncomingTransfer, path: &str) -> Result<(), u64>;

    /// Returns whether `peer` may consume and register subscriptions. The queue checks its
    /// consumers again whenever the host is replaced.
    fn may_consume(&self, peer: Option<&PeerIdentity>, path: &str) -> bool;

    /// Like [`may_consume`](Self::may_consume), for a new consumer or registration. Override this
    /// to log denials.
    fn authorize_consumer(&self, peer: Option<&PeerIdentity>, path: &str, _filter: &str) -> bool {
        self.may_consume(peer, path)
    }

    /// Returns the size limit for the payloads of producers. The default is 1 MiB.
    fn max_message_bytes(&self) -> usize {
        1 << 20
    }

    /// Records a transfer that could not be read. If its producer cannot be told and will not
    /// resend it, `lost` has the parts of the message that are known.
    fn on_read_error(&self, _transfer: &IncomingTransfer, _error: ReadError, _lost: Option<M>) {}

    /// Records that `peer` has subscribed in a way that gets no messages from a queue of this kind.
    fn on_wrong_reader(&self, _peer: Option<&PeerIdentity>, _path: &str, _kind: QueueKind) {}

    /// Opens the inlet for the messages of producers. Without one, they enter the queue directly.
    fn inlet(&self) -> Option<Box<dyn Inlet<M>>> {
        None
    }

    /// Returns whether the open inlet stays in use when this host replaces `previous`.
    fn keeps_inlet(&self, _previous: &Self) -> bool {
        true
    }
}

/// Allows every peer that the listener admits to produce and consume.
impl<M> Host<M> for Listener {
    fn bind(&self, subscription_path: &str) -> Option<Arc<Acceptor>> {
        self.acceptor(subscription_path).ok().map(Arc::new)
    }

    fn authorize_producer(&self, _: &IncomingTransfer, _: &str) -> Result<(), u64> {
        Ok(())
    }

    fn may_consume(&self, _: Option<&PeerIdentity>, _: &str) -> bool {
        true
    }
}

/// The tag of a message, and the level that it reached or the code with which it is refused.
pub type InletResult = (u64, Result<Acknowledgement, u64>);

/// A stage between the producers and the queue. It may filter or change their messages, and
/// [offers](crate::Queue::offer) them to the queue itself.
pub trait Inlet<M>: Send + Sync {
    /// Returns whether more messages may be read for [`push`](Self::push).
    fn has_capacity(&self) -> bool;

    /// Returns whether dropping the inlet would lose no message.
    fn is_empty(&self) -> bool {
        true
    }

    /// Takes a message. It has a tag if its producer waits for the result.
    fn push(&mut self, tag: Option<u64>, message: M);

    /// Appends the results of tagged messages. Also returns `Ready` if the capacity has grown.
    fn poll_results(&mut self, cx: &mut Context<'_>, results: &mut Vec<InletResult>) -> Poll<()>;

    /// Refuses the tagged messages that wait for room in the queue.
    fn recall(&mut self);
}
