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
use weida::{Acknowledgement, ErrorCode, IncomingRequest, Replier, TransferMeta};
use weida_bridge::metrics::RefusedCause;
use weida_bridge::{AckTag, Level, NoAnswer, Outcome, Refusal, SourceHandle};

use super::super::extension::{Encoded, encode_reply};
use super::super::inbound::{self, PayloadReader, Received};
use super::super::outbound::write_payload;
use super::super::turns::{Sender, Turn, Turns};
use super::has_room;
use crate::topology::route::RouteHandle;
use crate::weida::acl::Acl;

/// How long a requester may take to read its reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves the requests at one path of one listener.
pub(in crate::weida) struct ReplyPump {
    pub(in crate::weida) route: Arc<RouteHandle>,
    pub(in crate::weida) replier: Arc<Replier>,
    /// The largest payload.
    pub(in crate::weida) max_bytes: usize,
    pub(in crate::weida) acl: Acl,
    pub(in crate::weida) source: SourceHandle,
}

impl ReplyPump {
    /// Accepts requests until `stop` is cancelled, then answers those that it has accepted.
    pub(in crate::weida) async fn run(mut self, stop: CancellationToken) {
        let route = Arc::clone(&self.route);
        let config = route.config();
        let max_pending = config.max_in_flight.min(config.max_pending_replies).max(1);
        let mut unread = Turns::<Sender, IncomingRequest>::new(max_pending);
        let mut reader = PayloadReader::default();
        let mut pending = Pending::default();
        let mut answers = FuturesUnordered::new();
        let mut acks = Vec::new();
        let mut stopped = pin!(stop.cancelled());
        let mut is_stopped = false;
        loop {
            while pending.requests.len() + answers.len() < max_pending
                && has_room(&self.source)
                && !reader.is_full()
                && let Some((turn, mut request)) = unread.next()
            {
                let (body, now) = (request.take_body(), Instant::now());
                let read = reader.start(body, None, self.max_bytes, now, (turn, request));
                if let Some(received) = read {
                    self.push(received, &mut pending).await;
                }
            }
            let is_idle = unread.is_empty() && reader.is_empty() && pending.requests.is_empty();
            if is_stopped && is_idle && answers.is_empty() {
                return;
            }
            tokio::select! {
                biased;
                () = &mut stopped, if !is_stopped => is_stopped = true,
                Some(()) = answers.next() => {}
                () = self.source.acks(&mut acks) => {
                    for ack in acks.drain(..) {
                        let request = pending.requests.remove(&ack.tag);
                        answers.extend(request.map(|request| answer(&route, request, ack.outcome)));
                    }
                }
                Some(received) = reader.next() => self.push(received, &mut pending).await,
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

    /// Queues a request for reading, unless its sender has no grant or has opened too many.
    async fn accept(
        &self,
        mut request: IncomingRequest,
        unread: &mut Turns<Sender, IncomingRequest>,
    ) {
        let (cause, request) = if self.acl.may_publish(request.body(), self.replier.path()) {
            let sender = Sender::new(request.meta().peer, request.connection());
            let Err(request) = unread.arrive(sender, request) else {
                return;
            };
            (RefusedCause::Limit, request)
        } else {
            (RefusedCause::NotAuthorized, request)
        };
        self.route.stats().refused(cause);
        request.refuse(ErrorCode::Rejected).await;
    }

    async fn push(&mut self, received: Received<(Turn, IncomingRequest)>, pending: &mut Pending) {
        let ((_turn, request), decoded) = (received.context, received.decoded);
        if let Some(error) = received.error {
            error.record(&self.route, &self.acl, &received.transfer);
            return request.refuse(ErrorCode::Rejected).await;
        }
        inbound::count(&self.route, &decoded.envelope, decoded.reserved_names);
        pending.last_tag += 1;
        pending.requests.insert(pending.last_tag, request);
        self.source.push(Some(pending.last_tag), decoded.envelope);
    }
}

/// The requests that are in the route.
#[derive(Default)]
struct Pending {
    requests: HashMap<AckTag, IncomingRequest>,
    last_tag: AckTag,
}

async fn answer(route: &RouteHandle, request: IncomingRequest, outcome: Outcome) {
    let (Encoded { meta, prefix }, payload) = match reply(outcome) {
        Ok(reply) => reply,
        Err(code) => return request.refuse(code).await,
    };
    let send = async {
        let mut transfer = request.reply(meta).await?;
        write_payload(&mut transfer, prefix, payload).await?;
        transfer.finish().map(drop)
    };
    let sent = timeout(REPLY_TIMEOUT, send).await;
    if let Err(error) = sent.unwrap_or(Err(weida::Error::Expired)) {
        debug!(route = %route.id(), err = %error, "failed to send the reply to the requester");
    }
}

/// Returns the reply for an outcome. A one-way destination yields an empty reply with its level.
fn reply(outcome: Outcome) -> Result<(Encoded, Bytes), ErrorCode> {
    if let Outcome::Reply(reply) = outcome {
        return Ok((encode_reply(&reply), reply.payload));
    }
    if let Some(level) = outcome.reached() {
        let meta = TransferMeta::default().with_achieved(achieved(level));
        return Ok((Encoded { meta, prefix: None }, Bytes::new()));
    }
    Err(match NoAnswer::of(&outcome) {
        _ if outcome == Outcome::Refused(Refusal::Unsupported) => ErrorCode::Unsupported,
        NoAnswer::UnknownEndpoint => ErrorCode::UnknownEndpoint,
        NoAnswer::Rejected | NoAnswer::TooLarge => ErrorCode::Rejected,
        NoAnswer::NoReply | NoAnswer::Indeterminate => ErrorCode::NoReply,
    })
}

const fn achieved(level: Level) -> Acknowledgement {
    match level {
        Level::Sent | Level::Receipt => Acknowledgement::TransportReceipt,
        Level::Accepted => Acknowledgement::Accepted,
        Level::Stored => Acknowledgement::Stored,
        Level::Processed => Acknowledgement::Processed,
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::DropCause;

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
            (Outcome::Indeterminate, ErrorCode::NoReply),
            (Outcome::Expired, ErrorCode::NoReply),
            (Outcome::Unavailable, ErrorCode::NoReply),
        ] {
            assert_eq!(reply(outcome).err(), Some(code));
        }
    }
}
