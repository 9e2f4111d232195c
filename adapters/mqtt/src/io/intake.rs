//! What stands behind a listener besides its own sessions: the floor above, seen from below.
//!
//! The driver knows no route. It hands every accepted publish to an [`Intake`] and hears later
//! what became of it.

use std::future::Future;
use std::sync::Arc;
use std::task::Context;

use tokio::time::Instant;

use super::acks::{RefusedPublish, Verdict};
use crate::codec::Publish;
use crate::metrics::PublishResult;
use crate::session::Attachment;

/// Makes one [`Intake`] per connection.
pub(crate) trait Intakes: Send + Sync + 'static {
    type Intake: Intake;

    fn open(self: &Arc<Self>, attached: &Arc<Attachment>) -> Self::Intake;

    /// Goes on here with what a connection has on its way: the configuration is another one now.
    fn renew(self: &Arc<Self>, intake: &mut Self::Intake);
}

/// What the routes that matched one publish did with it at once.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Offered {
    /// Took it, or keep it until there is room.
    pub(crate) taken: u32,
    /// Refused it for what it is.
    pub(crate) refused: u32,
    /// Why the first of these did.
    pub(crate) why: Option<RefusedPublish>,
}

impl Offered {
    /// Routes that matched, and so answers that follow a publish with a serial.
    pub(crate) fn answers(self) -> u32 {
        self.taken + self.refused
    }

    /// The result of a publish that no answer will follow and no local subscriber took: a route did, or none did and why.
    pub(crate) fn result(self) -> PublishResult {
        match self {
            Self { taken: 1.., .. } => PublishResult::Ok,
            Self { refused: 1.., .. } => PublishResult::Refused,
            _ => PublishResult::NoSubscriber,
        }
    }
}

/// Where the publishes of one connection go besides local subscribers.
pub(crate) trait Intake: Send + 'static {
    /// Removes the user properties that a client may not set.
    fn admit(&mut self, publish: &mut Publish);

    /// A publish below `$`, which only open requests may take.
    fn admit_reply(&mut self, publish: &Publish) -> Verdict;

    /// Hands a publish on. One answer with `serial` follows for every route that matched; QoS 0
    /// has no serial and no answers.
    fn offer(&mut self, publish: &Publish, serial: Option<u64>, now: Instant) -> Offered;

    /// Has every matching route dead-letter a publish that exceeds the listener's limit. Returns
    /// the number of those routes; each reports a verdict for `serial`.
    fn reject_too_large(&mut self, publish: &Publish, serial: Option<u64>, now: Instant) -> u32;

    /// Hands offered publishes to their routes and reports the verdicts that are ready. `cx` is
    /// woken when there is more to do.
    fn poll_settled(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        settled: impl FnMut(u64, Verdict),
    );

    /// Returns when [`poll_settled`](Self::poll_settled) has to drop QoS 0 messages that wait for
    /// a full route.
    fn give_up_at(&self) -> Option<Instant>;

    /// Whether the source should not be read: as much QoS 0 waits as may. Ends when a route takes
    /// some of it, at the latest at [`give_up_at`](Self::give_up_at).
    fn is_full(&self) -> bool;

    /// Bytes that wait in front of full routes.
    fn parked_bytes(&self) -> usize;

    /// Like [`poll_settled`](Self::poll_settled), for a connection that has ended.
    fn flush(&mut self, settled: impl FnMut(u64, Verdict));

    /// Drops what waits in front of full routes. Nothing of it was acknowledged.
    fn abandon(&mut self);

    /// How many publishes are on their way through routes.
    fn awaited(&self) -> u32;

    /// Whether nothing is.
    fn is_idle(&self) -> bool {
        self.awaited() == 0
    }

    /// Sees everything through that was handed on, without its connection, and says what became of it.
    fn finish(self, settled: impl FnMut(u64, Verdict) + Send) -> impl Future<Output = ()> + Send;
}
