//! Serves the requests that register and delete durable subscriptions.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::timeout;
use tracing::info;
use weida::{
    DELETE_SUBSCRIPTION_CONTENT_TYPE, ErrorCode, IncomingRequest, PeerIdentity,
    SUBSCRIPTION_CONTENT_TYPE, TransferMeta,
};
use weida_core::{Fingerprint, filter};

use crate::codec::Codec;
use crate::queue::Queue;
use crate::state::{GroupId, RegisterError, subscription_path};

const STORE_FAILED: &str = "the store is full or failing";

/// How long a registration may take, including the requester's part.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum length of the name of a durable subscription.
pub const MAX_SUBSCRIPTION_NAME_BYTES: usize = 128;

/// Returns whether `name` can name a durable subscription.
#[must_use]
pub fn is_subscription_name(name: &str) -> bool {
    (1..=MAX_SUBSCRIPTION_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control)
}

/// Answers a request whose sender may subscribe at the queue's path.
pub(super) async fn serve<C: Codec>(
    queue: Arc<Queue<C>>,
    mut request: IncomingRequest,
    connection: u64,
) {
    let deleting = match request.meta().content_type.as_deref() {
        Some(SUBSCRIPTION_CONTENT_TYPE) => None,
        Some(DELETE_SUBSCRIPTION_CONTENT_TYPE) => Some(connection),
        _ => return request.refuse(ErrorCode::Unsupported).await,
    };
    let answer = async {
        let path = match apply(&queue, &mut request, deleting).await {
            Ok(path) => path,
            Err(reason) => {
                info!(
                    code = "QUE005",
                    path = &*queue.path,
                    peer = %peer_name(request.meta().peer.as_ref()),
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

fn peer_name(peer: Option<&PeerIdentity>) -> String {
    match peer.map(PeerIdentity::key) {
        Some(Some(key)) => key.to_string(),
        Some(None) => "local principal".to_owned(),
        None => "anonymous".to_owned(),
    }
}

/// Registers a subscription, or deletes it for the connection `deleting`. Returns the reply once
/// the change is synced, or the reason for the log.
async fn apply<C: Codec>(
    queue: &Queue<C>,
    request: &mut IncomingRequest,
    deleting: Option<u64>,
) -> Result<String, String> {
    let Some(key) = request.meta().peer.as_ref().and_then(PeerIdentity::key) else {
        return Err("an anonymous peer cannot own a subscription".to_owned());
    };
    // Allow for the newline that a shell adds.
    let name = request.body().read_capped(MAX_SUBSCRIPTION_NAME_BYTES + 1);
    let name = String::from_utf8(name.await.unwrap_or_default()).unwrap_or_default();
    let name = name.strip_suffix('\n').unwrap_or(&name);
    if !is_subscription_name(name) {
        return Err(format!("the name {name:?} is not valid"));
    }

    if let Some(connection) = deleting {
        let deleted = queue.update(|state, _| state.unregister(key, name, connection));
        if let Some((messages, synced)) = deleted {
            queue.subscriptions.send_replace(());
            info!(code = "QUE010", path = &*queue.path, ?name, peer = %key, messages,
                "a durable subscription was deleted by its owner");
            synced.await.or(Err(STORE_FAILED))?;
        }
        return Ok(String::new());
    }
    let topics = request.meta().topic.as_deref().unwrap_or_default();
    register(queue, key, name, topics)
        .await
        .map(subscription_path)
}

/// Creates or resumes a subscription, and returns its group once that is synced.
pub(super) async fn register<C: Codec>(
    queue: &Queue<C>,
    key: Fingerprint,
    name: &str,
    topics: &str,
) -> Result<GroupId, String> {
    filter::validate(topics).map_err(|error| format!("the filter is not valid: {error}"))?;
    let registered = queue.update(|state, now| state.register(key, name, topics, now));
    if matches!(registered, Err(RegisterError::PathFull)) {
        queue.counters().refused_subscriptions.fetch_add(1, Relaxed);
    }
    let (id, synced) = registered.map_err(|error| error.to_string())?;
    if let Some(synced) = synced {
        queue.subscriptions.send_replace(());
        synced.await.or(Err(STORE_FAILED))?;
    }
    Ok(id)
}
