//! Sends a route's requests to one weida replier.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida::{Acknowledgement, Error, IncomingTransfer, Requester, StopReason};
use weida_broker::transfer::write_payload;
use weida_engine::{
    Completer, ConnectionState, Delivery, DropCause, Envelope, Level, Outcome, Refusal, Reply,
    ReplyQueues, SinkHandle,
};

use super::BATCH;
use crate::client::LinkState;
use crate::errors::SendFailure;
use crate::routes::headers::{
    EncodedMetadata, MetadataEncoder, decode, gateway_required_failure, max_prefix_bytes,
    set_payload,
};
use crate::routes::reply_list;
use crate::routes::route::WeidaRoute;

/// Interval at which a pending request checks whether its requester is still waiting.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Sends a route's requests to one address.
pub(crate) struct RequestSink {
    pub(crate) route: Arc<WeidaRoute>,
    pub(crate) requester: Arc<Requester>,
    pub(crate) url: Arc<str>,
    pub(crate) link: LinkState,
    pub(crate) sink: SinkHandle,
}

impl RequestSink {
    /// Runs until the handle is closed and its deliveries are complete, or `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut encoder = MetadataEncoder::new(self.route.spec());
        let context = ExchangeContext {
            requester: &self.requester,
            link: &self.link,
            url: &self.url,
            sink: self.sink.completer(),
            max_reply_bytes: self.route.max_message_bytes(),
            reply_queues: ReplyQueues::default(),
            closed: CancellationToken::new(),
        };
        let mut link_states = self.link.subscribe();
        let mut stopped = pin!(stop.cancelled());
        let mut exchanges = FuturesUnordered::new();
        let mut batch = Vec::new();
        let mut capacity = 0;
        let mut is_closed = false;
        while !is_closed || !exchanges.is_empty() {
            tokio::select! {
                biased;
                () = &mut stopped => return,
                Some(()) = exchanges.next() => {}
                Ok(()) = link_states.changed() => {
                    let state = link_states.borrow_and_update().clone();
                    capacity = if matches!(state, ConnectionState::Connected) { BATCH } else { 0 };
                    self.sink.set_state(state);
                }
                taken = self.sink.recv_many(&mut batch, capacity), if !is_closed => {
                    is_closed = taken.is_none();
                    if is_closed {
                        context.closed.cancel();
                    }
                    for delivery in batch.drain(..) {
                        match encoder.encode(&delivery.envelope) {
                            Ok(mut encoded) => {
                                if delivery.envelope.ordering_key.is_some() {
                                    encoded.set_ordering(delivery.key, None);
                                }
                                encoded.set_arrival(&delivery.envelope);
                                exchanges.push(context.run(delivery, encoded));
                            }
                            Err(failure) => failure.complete(&self.sink, delivery.id, &self.url),
                        }
                    }
                }
            }
        }
    }
}

/// The first reply to a request, and the transfer if it is a list that may hold more.
type FirstReply = (Box<Reply>, Option<Box<IncomingTransfer>>);

/// The state that the exchanges of one sink share.
struct ExchangeContext<'a> {
    requester: &'a Requester,
    link: &'a LinkState,
    url: &'a str,
    sink: Completer,
    max_reply_bytes: usize,
    reply_queues: ReplyQueues,
    /// Cancelled when the sink is closed, which ends the wait for additional replies.
    closed: CancellationToken,
}

impl ExchangeContext<'_> {
    /// Sends one request and completes its delivery. Dropping the future cancels the request at the
    /// replier.
    async fn run(&self, delivery: Delivery, encoded: EncodedMetadata) {
        let abandoned = async {
            loop {
                match delivery.deadline {
                    Some(at) if at <= Instant::now() + CANCEL_CHECK_INTERVAL => {
                        return sleep_until(at).await;
                    }
                    Some(_) | None => sleep(CANCEL_CHECK_INTERVAL).await,
                }
                if !self.sink.is_pending(delivery.id) {
                    return;
                }
            }
        };
        let result = tokio::select! {
            biased;
            result = self.exchange(&delivery.envelope, encoded) => result,
            () = abandoned => Err(no_reply("the peer did not reply in time")),
        };
        match result {
            Ok((first, Some(list))) if delivery.envelope.accepts_several_replies => {
                Box::pin(self.forward_list(delivery, first, list)).await;
            }
            Ok((reply, _)) => self.sink.complete([(delivery.id, Outcome::Reply(reply))]),
            Err(failure) => {
                if failure == SendFailure::Draining {
                    self.link.set_draining(self.url);
                }
                failure.complete(&self.sink, delivery.id, self.url);
            }
        }
    }

    /// Completes a delivery with its first reply, and forwards the rest of `list` until the
    /// request's deadline.
    async fn forward_list(
        &self,
        delivery: Delivery,
        mut first: Box<Reply>,
        mut list: Box<IncomingTransfer>,
    ) {
        let sender = self.reply_queues.open(&mut first);
        let peer = first.peer;
        self.sink.complete([(delivery.id, Outcome::Reply(first))]);
        let deadline = delivery.deadline.unwrap_or_else(Instant::now);
        drop(delivery);
        let forward = async {
            while let Ok(reply) = reply_list::read(&mut list, self.max_reply_bytes).await {
                if !sender.send(Reply { peer, ..reply }) {
                    debug!(
                        url = self.url,
                        "additional reply dropped: the requester is too slow"
                    );
                }
            }
        };
        tokio::select! {
            () = forward => {}
            () = sender.closed() => {}
            () = self.closed.cancelled() => {}
            () = sleep_until(deadline) => {}
        }
    }

    async fn exchange(
        &self,
        envelope: &Envelope,
        encoded: EncodedMetadata,
    ) -> Result<FirstReply, SendFailure> {
        let EncodedMetadata { mut meta, prefix } = encoded;
        reply_list::offer(&mut meta, envelope);
        let (mut transfer, reply) = match self.link.while_connected(self.requester.open(meta)).await
        {
            Ok(exchange) => exchange,
            Err(Error::Unsupported) if prefix.is_some() => {
                return Err(gateway_required_failure(envelope));
            }
            Err(error) => return Err(classify_error(&error, None)),
        };
        let send = async {
            let written = write_payload(&mut transfer, prefix, envelope.payload.clone()).await;
            let stop = transfer.stop_reason();
            let finished = written.and_then(|()| transfer.finish());
            finished
                .map(drop)
                .map_err(|error| classify_error(&error, stop))
        };
        // A replier may reply or reject before it has read the whole request.
        let (sent, reply) = tokio::join!(send, reply.recv_detailed());
        match reply {
            Ok(reply) => self.read(reply).await,
            Err(error) => Err(
                match (classify_error(error.error(), error.stop_reason()), sent) {
                    // A request that was not written completely was not executed.
                    (SendFailure::Lost, Err(unsent)) | (_, Err(unsent @ SendFailure::Draining)) => {
                        unsent
                    }
                    (failed, _) => failed,
                },
            ),
        }
    }

    async fn read(&self, mut reply: IncomingTransfer) -> Result<FirstReply, SendFailure> {
        if reply_list::is_list(reply.meta()) {
            let mut first = reply_list::read(&mut reply, self.max_reply_bytes).await?;
            first.peer = reply.meta().peer;
            return Ok((Box::new(first), Some(Box::new(reply))));
        }
        let too_large = || SendFailure::refused(Refusal::TooLarge, "the reply is too large");
        let max_bytes = self.max_reply_bytes + max_prefix_bytes(reply.meta());
        let bytes = reply
            .read_capped(max_bytes)
            .await
            .map_err(|error| match error {
                Error::LimitExceeded(None) => too_large(),
                other => no_reply(format!("the reply was interrupted: {other}")),
            })?;
        let mut envelope = decode(reply.meta(), Instant::now());
        set_payload(&mut envelope, reply.meta(), bytes.into())
            .ok_or_else(|| SendFailure::dropped(DropCause::BadPayload, "the reply is malformed"))?;
        if envelope.payload.len() > self.max_reply_bytes {
            return Err(too_large());
        }
        let reply = Reply {
            payload: envelope.payload,
            content_type: envelope.content_type,
            headers: envelope.headers,
            achieved: reply.meta().achieved.map(level_of),
            peer: envelope.peer,
            ..Reply::default()
        };
        Ok((Box::new(reply), None))
    }
}

/// Classifies the error of a request. Unlike a one-way message, a request is not retried until the
/// peer has an endpoint at the path.
fn classify_error(error: &Error, stop: Option<StopReason>) -> SendFailure {
    let refused = |refusal| SendFailure::refused(refusal, error.to_string());
    match error {
        Error::UnknownEndpoint => refused(Refusal::UnknownEndpoint),
        Error::Unsupported => refused(Refusal::Unsupported),
        Error::LimitExceeded(None) if stop.is_none() => refused(Refusal::TooLarge),
        Error::Indeterminate => SendFailure::Lost,
        // The replier may have read the request before it reset the reply.
        Error::Canceled if stop != Some(StopReason::ShuttingDown) => no_reply(error.to_string()),
        _ if error.is_definite_failure() => SendFailure::from_error(error, stop),
        _ => no_reply(error.to_string()),
    }
}

fn no_reply(reason: impl Into<String>) -> SendFailure {
    SendFailure::Final(Outcome::Indeterminate, reason.into())
}

const fn level_of(achieved: Acknowledgement) -> Level {
    match achieved {
        Acknowledgement::None | Acknowledgement::TransportReceipt => Level::Receipt,
        Acknowledgement::Accepted => Level::Accepted,
        Acknowledgement::Stored | Acknowledgement::Replicated => Level::Stored,
        Acknowledgement::Processed => Level::Processed,
    }
}
