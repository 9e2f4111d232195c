//! To a foreign side, from weida or from another foreign side: the foot of the route's stack, the adapter's delivery queue.

use std::task::{Context, Poll};
use std::time::Duration;

use tower_service::Service;
use weida_bridge::{BoxFuture, DeliverySender, FabricError, FabricErrorKind, Outcome};

use crate::policy::message::Attempt;

/// Hands messages to the adapter and waits for its answer.
#[derive(Clone, Debug)]
pub(super) struct DeliverFoot {
    pub(super) sender: DeliverySender,
    /// Set for a reply route: the answer is waited for until then.
    pub(super) reply_within: Option<Duration>,
}

impl Service<Attempt> for DeliverFoot {
    type Response = Outcome;
    type Error = FabricError;
    type Future = BoxFuture<'static, Result<Outcome, FabricError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        let sender = self.sender.clone();
        let wants_reply = self.reply_within.is_some();
        let reply_by = self
            .reply_within
            .map(|within| attempt.envelope.received_at + within);
        let deadline = match (reply_by, attempt.envelope.expires_at) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        let mark = attempt.mark.clone();
        Box::pin(async move {
            // Until its adapter takes it the destination has nothing to answer.
            mark.unsent();
            let queue = sender.reserve().await.ok_or(FabricErrorKind::Closed)?;
            let mut settled = queue(attempt.into_envelope(), wants_reply, deadline);
            if !settled.taken().await {
                // Its adapter ended before: whoever comes after it may have the message.
                return Err(FabricErrorKind::Closed.into());
            }
            mark.sent();
            Ok(settled.await)
        })
    }
}
