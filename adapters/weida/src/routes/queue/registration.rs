//! Serves the requests that register durable subscriptions.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tracing::info;
use weida::{ErrorCode, IncomingRequest, SUBSCRIPTION_CONTENT_TYPE, TransferMeta};
use weida_bridge::Untrusted;
use weida_core::filter;

use super::Queue;
use super::state::subscription_path;
use crate::config::{MAX_SUBSCRIPTION_NAME_BYTES, is_subscription_name};
use crate::listener::acl::Principal;

/// How long a registration may take, including the requester's part.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Answers a request whose sender may subscribe at the queue's path.
pub(super) async fn serve(queue: Arc<Queue>, mut request: IncomingRequest) {
    if request.meta().content_type.as_deref() != Some(SUBSCRIPTION_CONTENT_TYPE) {
        return request.refuse(ErrorCode::Unsupported).await;
    }
    let answer = async {
        let path = match register(&queue, &mut request).await {
            Ok(path) => path,
            Err(reason) => {
                info!(
                    code = "QUE005",
                    path = &*queue.path,
                    peer = %Principal::of(request.meta().peer.as_ref()),
                    reason,
                    "refused a durable subscription"
                );
                request.refuse(ErrorCode::Rejected).await;
                return Ok(());
            }
        };
        let mut reply = request.reply(TransferMeta::default()).await?;
        reply.write_chunk(path).await?;
        reply.finish().map(drop)
    };
    // A requester that gets no reply registers again.
    let _: Result<Result<(), weida::Error>, _> = timeout(TIMEOUT, answer).await;
}

/// Returns the path of the subscription once it is synced, or the reason for the log.
async fn register(queue: &Queue, request: &mut IncomingRequest) -> Result<String, String> {
    let Principal::Key(key) = Principal::of(request.meta().peer.as_ref()) else {
        return Err("an anonymous peer cannot own a subscription".to_owned());
    };
    // Allow for the newline that a shell adds.
    let name = request.body().read_capped(MAX_SUBSCRIPTION_NAME_BYTES + 1);
    let name = String::from_utf8(name.await.unwrap_or_default()).unwrap_or_default();
    let name = name.strip_suffix('\n').unwrap_or(&name);
    if !is_subscription_name(name) {
        return Err(format!("the name {:?} is not valid", Untrusted(name)));
    }
    let topics = request.meta().topic.as_deref().unwrap_or_default();
    filter::validate(topics).map_err(|error| format!("the filter is not valid: {error}"))?;
    let registered = queue.update(|state, now| state.register(key, name, topics, now));
    let (id, synced) = registered.map_err(|error| error.to_string())?;
    if let Some(synced) = synced {
        queue.subscriptions.send_replace(());
        let failed = |_| "the store is full or failing".to_owned();
        synced.await.map_err(failed)?;
    }
    Ok(subscription_path(id))
}
