//! Passes the requests of weida peers to a route, and sends its replies back.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida::{ErrorCode, IncomingRequest, Replier, TransferMeta};
use weida_broker::transfer::{FairQueue, ReadOrder, SenderKey};
use weida_engine::metrics::RefusedCause;
use weida_engine::{AckTag, DropCause, Outcome, Refusal, RequestFailure, SourceHandle};

use super::has_capacity;
use crate::listener::acl::ListenerAcl;
use crate::routes::headers::encode_reply;
use crate::routes::route::WeidaRoute;
use crate::routes::source::inbound::{self, PayloadReader, ReadErrorExt as _, ReceivedTransfer};

/// How long a requester may take to read its reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves the requests at one path of one listener.
pub(crate) struct ReplySource {
    pub(crate) route: Arc<WeidaRoute>,
    pub(crate) replier: Arc<Replier>,
    /// Maximum payload size, in bytes.
    pub(crate) max_bytes: usize,
    pub(crate) acl: ListenerAcl,
    pub(crate) source: SourceHandle,
}

impl ReplySource {
    /// Accepts requests until `stop` is cancelled, then replies to those that it has accepted.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let route = Arc::clone(&self.route);
        let config = route.spec();
        let max_pending = config.settings.max_in_flight;
        let mut unread = FairQueue::<SenderKey, IncomingRequest>::new(max_pending);
        let mut reader = PayloadReader::default();
        let mut pending = PendingRequests::default();
        let mut replies = FuturesUnordered::new();

        let mut acks = Vec::new();
        let mut stopped = pin!(stop.cancelled());
        let mut is_stopped = false;
        loop {
            while pending.requests.len() + replies.len() < max_pending
                && has_capacity(&self.source)
                && let Some((permit, mut request)) = unread.pop_for(reader.is_full())
            {
                let body = request.take_body();
                let now = Instant::now();

                let read = reader.start(
                    body,
                    ReadOrder::Any,
                    Some(permit),
                    self.max_bytes,
                    now,
                    request,
                );
                if let Some(received) = read {
                    self.push(received, &mut pending).await;
                }
            }
            let is_idle = unread.is_empty() && reader.is_empty() && pending.requests.is_empty();
            if is_stopped && is_idle && replies.is_empty() {
                return;
            }
            tokio::select! {
                biased;
                () = &mut stopped, if !is_stopped => is_stopped = true,
                Some(()) = replies.next() => {}
                () = self.source.acks(&mut acks) => {
                    for ack in acks.drain(..) {
                        let request = pending.requests.remove(&ack.tag);
                        let reply = request.map(|request| send_reply(&route, request, ack.outcome));
                        replies.extend(reply);
                    }
                }
                Some(received) = reader.next(true) => self.push(received, &mut pending).await,
                request = self.replier.accept(), if !is_stopped && !unread.is_full() => {
                    match request {
                        Ok(request) => self.accept(request, &mut unread).await,
                        Err(_closed) => is_stopped = true,
                    }
                    tokio::task::coop::consume_budget().await;
                }
            }
        }
    }

    /// Queues a request for reading, unless the ACL denies its sender or the sender has too many
    /// queued.
    async fn accept(
        &self,
        mut request: IncomingRequest,
        unread: &mut FairQueue<SenderKey, IncomingRequest>,
    ) {
        let (cause, request) = if self.acl.may_publish(request.body(), self.replier.path()) {
            let sender = SenderKey::new(request.meta().peer, request.connection());
            let Err(request) = unread.try_push(sender, request) else {
                return;
            };
            (RefusedCause::Limit, request)
        } else {
            (RefusedCause::NotAuthorized, request)
        };
        self.route.stats().record_rejection(cause);
        request.refuse(ErrorCode::Rejected).await;
    }

    async fn push(
        &mut self,
        received: ReceivedTransfer<IncomingRequest>,
        pending: &mut PendingRequests,
    ) {
        let request = received.context;
        let mut envelope = received.message;
        if let Some(error) = received.error {
            error.record(&self.route, &self.acl, &received.transfer);
            return request.refuse(ErrorCode::Rejected).await;
        }

        self.route.admit(&mut envelope);
        pending.last_tag += 1;
        pending.requests.insert(pending.last_tag, request);
        self.route
            .push(&mut self.source, Some(pending.last_tag), envelope);
    }
}

/// The requests that were pushed into the route and are waiting for an outcome.
#[derive(Default)]
struct PendingRequests {
    requests: HashMap<AckTag, IncomingRequest>,
    last_tag: AckTag,
}

/// Sends the first reply. A plain requester cannot receive more.
async fn send_reply(route: &WeidaRoute, request: IncomingRequest, outcome: Outcome) {
    let send = async {
        match reply(outcome) {
            Ok((meta, payload)) => {
                let mut transfer = request.reply(meta).await?;
                transfer.write_chunk(payload).await?;
                drop(transfer.finish()?);
            }
            Err(code) => request.refuse(code).await,
        }
        Ok(())
    };
    let sent = timeout(REPLY_TIMEOUT, send).await;
    if let Err(error) = sent.unwrap_or(Err(weida::Error::Expired)) {
        debug!(route = %route.name(), err = %error, "failed to send the reply to the requester");
    }
}

/// Returns the reply for an outcome. If the destination is one-way, the reply is empty and carries
/// the acknowledgement level that the message reached.
fn reply(outcome: Outcome) -> Result<(TransferMeta, Bytes), ErrorCode> {
    if let Outcome::Reply(reply) = &outcome {
        if reply.failure.is_none() {
            return Ok((
                encode_reply(reply).ok_or(ErrorCode::NoReply)?,
                reply.payload.clone(),
            ));
        }
    } else if let Some(level) = outcome.reached() {
        let meta = TransferMeta::default().with_achieved(inbound::achieved(level));
        return Ok((meta, Bytes::new()));
    }
    Err(error_code(&outcome))
}

/// Returns the code for a failed request. Every code but `NoReply` tells the requester that the
/// request was not executed.
fn error_code(outcome: &Outcome) -> ErrorCode {
    match outcome {
        Outcome::Refused(Refusal::Unsupported) => ErrorCode::Unsupported,
        // The request never left the gateway, for example because its broker is down. One that
        // timed out after it was sent is `Indeterminate`.
        Outcome::Unavailable | Outcome::Dropped(DropCause::Expired) => ErrorCode::UnknownEndpoint,
        // As with `TooLarge`, the limit may have been exceeded by the reply.
        Outcome::Dropped(DropCause::HeadersTooLarge) => ErrorCode::NoReply,
        _ => match RequestFailure::of(outcome) {
            RequestFailure::UnknownEndpoint => ErrorCode::UnknownEndpoint,
            RequestFailure::Rejected => ErrorCode::Rejected,
            RequestFailure::TooLarge | RequestFailure::NoReply | RequestFailure::Indeterminate => {
                ErrorCode::NoReply
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::Reply;

    use super::*;

    #[test]
    fn failed_request_gets_the_matching_error_code() {
        for (outcome, code) in [
            (
                Outcome::Dropped(DropCause::NoSubscriber),
                ErrorCode::UnknownEndpoint,
            ),
            (
                Outcome::Refused(Refusal::Unsupported),
                ErrorCode::Unsupported,
            ),
            (
                Outcome::Refused(Refusal::NotAuthorized),
                ErrorCode::Rejected,
            ),
            (Outcome::Dropped(DropCause::QueueFull), ErrorCode::Rejected),
            (Outcome::Refused(Refusal::TooLarge), ErrorCode::NoReply),
            (Outcome::Indeterminate, ErrorCode::NoReply),
            (Outcome::Expired, ErrorCode::NoReply),
            (
                Outcome::Reply(Box::new(Reply {
                    failure: Some(RequestFailure::Rejected),
                    ..Reply::default()
                })),
                ErrorCode::Rejected,
            ),
            (Outcome::Unavailable, ErrorCode::UnknownEndpoint),
            (
                Outcome::Dropped(DropCause::Expired),
                ErrorCode::UnknownEndpoint,
            ),
        ] {
            assert_eq!(reply(outcome).err(), Some(code));
        }
    }
}
