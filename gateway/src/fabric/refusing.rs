//! A foreign destination that refuses message after message is no idle one. [gateway 14]

use std::sync::Arc;

use tracing::warn;
use weida_bridge::{DropCause, Outcome};

use crate::policy::stats::Refusing;
use crate::route::RouteHandle;

/// Looks at each answer of the route's adapter, and hands it on.
pub(super) fn watch(handle: &RouteHandle) -> impl Fn(Outcome) -> Outcome + Clone + use<> {
    let parts = handle.parts();
    // One count of references for each message.
    let shared = Arc::new((handle.id().clone(), Arc::clone(&parts.stats), parts.started));
    move |outcome| {
        let cause = match &outcome {
            Outcome::Refused(refusal) => refusal.cause(),
            Outcome::Dropped(cause) => *cause,
            _ => return outcome,
        };
        let (route, stats, started) = &*shared;
        // Unlike a weida path, a name that nobody serves is that of one message: only many in a row say something of the route.
        if matches!(
            cause,
            DropCause::RefusedByDestination | DropCause::Unroutable | DropCause::NotAuthorized
        ) && stats.refusing(Refusing::Rejected, started.elapsed())
        {
            warn!(code = "RTE001", %route, reason = cause.as_str(), "destination is rejecting messages");
        }
        outcome
    }
}
