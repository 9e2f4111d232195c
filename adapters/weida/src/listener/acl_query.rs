//! Serves `acl_query_path`, at which a peer can query whether it may subscribe.
//!
//! The runtime never acknowledges a subscription, so a denied subscriber just receives nothing. The
//! request `{"path": "/events", "filter": "plant.#"}` gets the reply `{"granted": true}` or
//! `false`. Every peer may send a query, but only about itself. An unknown path gets the same reply
//! as a denied one.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida::{ErrorCode, IncomingRequest, Replier, TransferMeta};
use weida_broker::transfer::{FairQueue, SenderKey};
use weida_core::Filter;

use crate::listener::acl::ListenerAcl;

/// Maximum size of a query, which is enough for the longest path and filter.
const MAX_QUERY_BYTES: usize = 2048;
/// Maximum number of queries that are read at once. One peer can use only part of this limit.
const MAX_CONCURRENT: usize = 64;
/// How long a peer may take to send its query and read the reply.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AclQuery {
    path: String,
    filter: String,
}

/// The server for the queries of one listener.
pub(crate) struct AclQueryServer {
    pub(crate) replier: Replier,
    pub(crate) acl: ListenerAcl,
    /// The paths at which routes publish.
    pub(crate) publish_paths: Arc<ArcSwap<Vec<String>>>,
}

impl AclQueryServer {
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut replies = JoinSet::new();
        let mut queue = FairQueue::new(MAX_CONCURRENT);
        loop {
            while replies.len() < MAX_CONCURRENT
                && let Some((permit, request)) = queue.pop()
            {
                let acl = self.acl.clone();
                let publish_paths = self.publish_paths.load_full();
                replies.spawn(async move {
                    let _permit = permit;
                    let replying = reply(request, &acl, &publish_paths);
                    if tokio::time::timeout(QUERY_TIMEOUT, replying).await.is_err() {
                        debug!("subscription query timed out");
                    }
                });
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                // A finished query releases its permit, so the peer's next query can be read.
                Some(_) = replies.join_next(), if !replies.is_empty() => {}
                request = self.replier.accept(), if !queue.is_full() => match request {
                    Ok(request) => {
                        let sender = SenderKey::new(request.meta().peer, request.connection());
                        if let Err(rejected) = queue.try_push(sender, request) {
                            rejected.refuse(ErrorCode::Rejected).await;
                        }
                    }
                    Err(_closed) => break,
                },
            }
        }
        while replies.join_next().await.is_some() {}
    }
}

async fn reply(mut request: IncomingRequest, acl: &ListenerAcl, publish_paths: &[String]) {
    let Some(query) = read_query(&mut request).await else {
        return request.refuse(ErrorCode::Rejected).await;
    };
    let peer = request.meta().peer;
    // In this order, the time that a denied query takes does not depend on the routes.
    let granted =
        acl.is_subscribe_allowed(peer.as_ref(), &query.path) && publish_paths.contains(&query.path);
    let meta = TransferMeta::default().with_content_type("application/json");
    let sent = async {
        let mut transfer = request.reply(meta).await?;
        let text = format!("{{\"granted\":{granted}}}");
        transfer.write_chunk(text).await?;
        transfer.finish()?;
        Ok::<(), weida::Error>(())
    };
    if let Err(error) = sent.await {
        debug!(err = %error, "failed to send the reply to a subscription query");
    }
}

/// Reads a query, or returns `None` if it is malformed.
async fn read_query(request: &mut IncomingRequest) -> Option<AclQuery> {
    let mut text = Vec::new();
    while let Some(chunk) = request.body().read_chunk(MAX_QUERY_BYTES + 1).await.ok()? {
        text.extend_from_slice(&chunk);
        if text.len() > MAX_QUERY_BYTES {
            return None;
        }
    }
    let query: AclQuery = serde_json::from_slice(&text).ok()?;
    // An invalid filter is an error, as it would be in a subscription.
    Filter::new(query.filter.clone()).ok()?;
    Some(query)
}
