//! Sends a route's requests to one plain weida replier.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use weida::{Acknowledgement, Error, IncomingTransfer, Requester, StopReason, TransferMeta};
use weida_engine::sink::reply_deadline;
use weida_engine::{
    Completer, ConnectionState, Delivery, Envelope, Level, Outcome, Refusal, Reply, Route,
    SinkHandle,
};

use super::BATCH;
use crate::client::LinkState;
use crate::errors::SendFailure;
use crate::routes::headers::{MetadataEncoder, decode};
use crate::routes::route::WeidaRoute;

/// Interval at which a pending request checks whether its requester is still waiting.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Sends a route's requests to one address.
pub(crate) struct RequestSink<'a> {
    pub(crate) route: Arc<WeidaRoute>,
    pub(crate) requester: Arc<Requester>,
    pub(crate) url: Arc<str>,
    pub(crate) link: LinkState,
    pub(crate) sink: &'a mut SinkHandle,
}

impl RequestSink<'_> {
    /// Runs until the handle is closed and its deliveries are complete, or `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut encoder = MetadataEncoder::new(self.route.spec());
        let context = ExchangeContext {
            route: &self.route.spec().route,
            requester: &self.requester,
            link: &self.link,
            url: &self.url,
            sink: self.sink.completer(),
            max_reply_bytes: self.route.max_message_bytes(),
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
                    for delivery in batch.drain(..) {
                        match encoder.encode(&delivery.envelope) {
                            Ok(meta) => exchanges.push(context.run(delivery, meta)),
                            Err(failure) => failure.complete(self.sink, delivery.id, &self.url),
                        }
                    }
                }
            }
        }
    }
}

/// The state that the exchanges of one sink share.
struct ExchangeContext<'a> {
    route: &'a Route,
    requester: &'a Requester,
    link: &'a LinkState,
    url: &'a str,
    sink: Completer,
    max_reply_bytes: usize,
}

impl ExchangeContext<'_> {
    /// Sends one request and completes its delivery. Dropping the future cancels the request at the
    /// replier.
    async fn run(&self, delivery: Delivery, meta: TransferMeta) {
        let mut deadline = delivery.deadline;
        if self.route.expects_reply(&delivery.envelope) {
            let now = Instant::now();
            deadline = Some(reply_deadline(&self.sink, self.route, deadline, now));
        }
        let abandoned = async {
            loop {
                match deadline {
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
            result = self.exchange(&delivery.envelope, meta) => result,
            () = abandoned => Err(no_reply("the peer did not reply in time")),
        };
        match result {
            Ok(reply) => self.sink.complete([(delivery.id, Outcome::Reply(reply))]),
            Err(failure) => {
                if failure == SendFailure::Draining {
                    self.link.set_draining(self.url);
                }
                failure.complete(&self.sink, delivery.id, self.url);
            }
        }
    }

    async fn exchange(
        &self,
        envelope: &Envelope,
        meta: TransferMeta,
    ) -> Result<Box<Reply>, SendFailure> {
        let (mut transfer, reply) = match self.link.while_connected(self.requester.open(meta)).await
        {
            Ok(exchange) => exchange,

            Err(error) => return Err(classify_error(&error, None)),
        };
        let send = async {
            let written = transfer.write_chunk(envelope.payload.clone()).await;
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

    async fn read(&self, mut reply: IncomingTransfer) -> Result<Box<Reply>, SendFailure> {
        let too_large = || SendFailure::refused(Refusal::TooLarge, "the reply is too large");
        let max_bytes = self.max_reply_bytes;
        let bytes = reply
            .read_capped(max_bytes)
            .await
            .map_err(|error| match error {
                Error::LimitExceeded(None) => too_large(),
                other => no_reply(format!("the reply was interrupted: {other}")),
            })?;
        let envelope = decode(reply.meta(), Instant::now());

        let reply = Reply {
            payload: bytes.into(),
            content_type: envelope.content_type,
            headers: envelope.headers,
            achieved: reply.meta().achieved.map(level_of),
            peer: envelope.peer,
            ..Reply::default()
        };
        Ok(Box::new(reply))
    }
}

/// Classifies the error of a request. Unlike a one-way message, a request is not retried until the
/// peer has an endpoint at the path.
fn classify_error(error: &Error, stop: Option<StopReason>) -> SendFailure {
    let refused = |refusal| SendFailure::refused(refusal, error.to_string());
    match error {
        Error::UnknownEndpoint => refused(Refusal::UnknownEndpoint),
        Error::Unsupported => refused(Refusal::Unsupported),
        Error::LimitExceeded(None) => refused(Refusal::TooLarge),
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
