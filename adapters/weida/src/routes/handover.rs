//! Keeps the pushes to a path in order when a reload replaces the path's endpoint.

use std::time::Duration;

use tokio::time::sleep;
use weida_engine::BoxFuture;

use crate::listener::Endpoint;
use crate::routes::route::WeidaRoute;
use crate::runtime::RuntimeContext;

/// The interval at which the replaced endpoints are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Lets `route` take no pushes until the `replaced` endpoints have passed on theirs. Returns the task
/// that waits for that.
pub(super) fn after_endpoints(
    route: &WeidaRoute,
    replaced: Vec<Endpoint>,
    context: &RuntimeContext,
) -> Option<BoxFuture<'static, ()>> {
    if replaced.is_empty() {
        return None;
    }
    // In a shutdown, the route has to store the pushes that have arrived.
    let ended = context.stop_sources.child_token();
    route.set_predecessor(ended.clone());
    Some(Box::pin(async move {
        while !ended.is_cancelled() && replaced.iter().any(Endpoint::is_bound) {
            sleep(CHECK_INTERVAL).await;
        }
        ended.cancel();
    }))
}
