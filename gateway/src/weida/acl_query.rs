//! Serves `acl_query_path`, at which a peer can ask whether it may subscribe.
//!
//! The runtime never answers a subscription, so a denied subscriber only sees silence. The request
//! `{"path": "/events", "filter": "plant.#"}` gets the reply `{"granted": true}` or `false`. Every
//! peer may ask, but only about itself. An unknown path gets the same reply as a denied one.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida::{ErrorCode, IncomingRequest, Replier, TransferMeta};
use weida_core::Filter;

use super::turns::{Sender, Turns};
use crate::weida::acl::Acl;

/// The size of a query with the longest path and filter.
const MAX_QUESTION_BYTES: usize = 2048;
/// The most queries that are read at once. Each peer gets a share of them.
const MAX_CONCURRENT: usize = 64;
/// How long a peer may take to send its query and read the reply.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Question {
    path: String,
    filter: String,
}

/// Answers the queries at one listener.
pub(super) struct AclQueries {
    pub(super) replier: Replier,
    pub(super) acl: Acl,
    /// The paths at which routes publish.
    pub(super) published: Arc<ArcSwap<Vec<String>>>,
}

impl AclQueries {
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut answers = JoinSet::new();
        let mut turns = Turns::new(MAX_CONCURRENT);
        loop {
            while answers.len() < MAX_CONCURRENT
                && let Some((turn, request)) = turns.next()
            {
                let (acl, published) = (self.acl.clone(), self.published.load_full());
                answers.spawn(async move {
                    let _turn = turn;
                    let answering = answer(request, &acl, &published);
                    if tokio::time::timeout(QUERY_TIMEOUT, answering)
                        .await
                        .is_err()
                    {
                        debug!("subscription query timed out");
                    }
                });
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                // This ends a turn, so that the peer's next query can be read.
                Some(_) = answers.join_next(), if !answers.is_empty() => {}
                request = self.replier.accept(), if !turns.is_full() => match request {
                    Ok(request) => {
                        let from = Sender::new(request.meta().peer, request.connection());
                        if let Err(one_too_many) = turns.arrive(from, request) {
                            one_too_many.refuse(ErrorCode::Rejected).await;
                        }
                    }
                    Err(_closed) => break,
                },
            }
        }
        while answers.join_next().await.is_some() {}
    }
}

async fn answer(mut request: IncomingRequest, acl: &Acl, published: &[String]) {
    let Some(question) = question(&mut request).await else {
        return request.refuse(ErrorCode::Rejected).await;
    };
    let exists = published.contains(&question.path);
    let peer = request.meta().peer;
    let granted = exists && acl.would_subscribe(peer.as_ref(), &question.path);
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
async fn question(request: &mut IncomingRequest) -> Option<Question> {
    let mut text = Vec::new();
    while let Some(piece) = request
        .body()
        .read_chunk(MAX_QUESTION_BYTES + 1)
        .await
        .ok()?
    {
        text.extend_from_slice(&piece);
        if text.len() > MAX_QUESTION_BYTES {
            return None;
        }
    }
    let question: Question = serde_json::from_slice(&text).ok()?;
    // An invalid filter is an error, as it would be in a subscription.
    Filter::new(question.filter.clone()).ok()?;
    Some(question)
}
