//! The companion path of a weida listener: who subscribes there hears nothing of a refusal, and may ask here instead.
//! `[weida S17-10, S17-36]`
//!
//! A subscription is never answered on the wire, so silence says neither yes nor no. A request to the companion path does: its payload
//! is `{"path": "/events", "filter": "plant.#"}`, the answer `{"granted": true}` or `false`. It is about whoever asks, and about nothing
//! else: no grant is needed to ask, and a path that does not exist is answered like one that is not allowed.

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
use crate::grants::WeidaGrants;

/// Longest question: a path and a filter as long as the wire takes them, and the words around them.
const MAX_QUESTION_BYTES: usize = 2048;
/// Questions that are answered at once, a share of them for each peer; further ones wait unread.
const AT_ONCE: usize = 64;
/// How long a question may take to arrive, and its answer to be taken.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Question {
    path: String,
    filter: String,
}

/// Answers for one weida listener.
pub(super) struct Companion {
    pub(super) replier: Replier,
    pub(super) grants: WeidaGrants,
    /// Paths at which something is published here.
    pub(super) published: Arc<ArcSwap<Vec<String>>>,
}

impl Companion {
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut answers = JoinSet::new();
        let mut turns = Turns::new(AT_ONCE);
        loop {
            while answers.len() < AT_ONCE
                && let Some((turn, request)) = turns.next()
            {
                let (grants, published) = (self.grants.clone(), self.published.load_full());
                answers.spawn(async move {
                    let _turn = turn;
                    let answering = answer(request, &grants, &published);
                    if tokio::time::timeout(PATIENCE, answering).await.is_err() {
                        debug!("subscription query timed out");
                    }
                });
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                // With it ends a turn, and the next question of its peer may be read.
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

async fn answer(mut request: IncomingRequest, grants: &WeidaGrants, published: &[String]) {
    let Some(question) = question(&mut request).await else {
        return request.refuse(ErrorCode::Rejected).await;
    };
    let exists = published.contains(&question.path);
    let peer = request.meta().peer;
    let granted = exists && grants.would_subscribe(peer.as_ref(), &question.path);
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

/// What is asked; none when it is no question.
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
    // One that no subscription may have is answered as the wire would: it is a mistake, not a no.
    Filter::new(question.filter.clone()).ok()?;
    Some(question)
}
