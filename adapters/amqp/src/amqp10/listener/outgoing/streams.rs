//! Sends messages whose bodies are still arriving.
//!
//! The next chunk is read only after the previous one has been sent within the session window, so
//! each link buffers at most one chunk.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::time::{Instant, Sleep, sleep};
use weida_bridge::message::body::{Body, Chunks};
use weida_bridge::{Outcome, Refusal};

use super::{OutgoingLinks, PRESETTLED_OUTCOME};
use crate::amqp10::codec::DeliveryState;
use crate::amqp10::listener::shared::ListenerShared;
use crate::amqp10::routes::listener::{DeliveryResult, OutgoingAddress, UnsettledDelivery};
use crate::amqp10::state::{Connection, Continuation, LinkId, MessagePart};

const ABORTED: &str = "the transfer of a streamed body was aborted";

/// The next chunk, `None` at the end of the body, or the outcome of an aborted message.
type StreamStep = Result<Option<Bytes>, Outcome>;

/// The streamed messages in progress, at most one per link.
#[derive(Default)]
pub(super) struct OutgoingStreams(BTreeMap<LinkId, OutgoingStream>);

/// The streams that can make progress, with the next step of each.
pub(in crate::amqp10::listener) struct StreamSteps(Vec<(LinkId, StreamStep)>);

struct OutgoingStream {
    id: u32,
    address: Arc<OutgoingAddress>,
    delivery: UnsettledDelivery,
    chunks: Chunks,
    /// Whether the previous chunk has been sent.
    needs_chunk: bool,
    /// The timeout for a client whose window stays closed.
    stall_timer: Pin<Box<Sleep>>,
    /// A disposition that arrived before the body was complete.
    disposition: Option<DeliveryResult>,
}

impl OutgoingStream {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<StreamStep> {
        match self.disposition {
            Some(DeliveryResult::Settled(Some(DeliveryState::Rejected(_)))) => {
                Poll::Ready(Err(Outcome::Refused(Refusal::Rejected)))
            }
            // A partially received message cannot count as accepted.
            Some(_) => Poll::Ready(Err(Outcome::Indeterminate)),
            None if self.address.is_abandoned(&self.delivery) => {
                Poll::Ready(Err(Outcome::Indeterminate))
            }
            None if self.needs_chunk => self.chunks.poll_next(cx).map_err(Outcome::Dropped),
            None => {
                let stalled = self.stall_timer.as_mut().poll(cx);
                stalled.map(|()| Err(Outcome::Indeterminate))
            }
        }
    }
}

impl OutgoingStreams {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn refresh(&mut self, connection: &Connection) {
        for (link, stream) in &mut self.0 {
            stream.needs_chunk = connection.needs_part(*link);
        }
    }

    /// Polls every stream once, so that all advance at the same rate.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Option<StreamSteps> {
        let mut steps = Vec::new();
        for (link, stream) in &mut self.0 {
            if let Poll::Ready(step) = stream.poll(cx) {
                steps.push((*link, step));
            }
        }
        (!steps.is_empty()).then_some(StreamSteps(steps))
    }

    /// Records a disposition for a message that is still being sent.
    pub(super) fn on_settled(&mut self, link: LinkId, id: u32, disposition: &DeliveryResult) {
        if let Some(stream) = self.0.get_mut(&link).filter(|stream| stream.id == id) {
            stream.disposition = Some(disposition.clone());
        }
    }

    /// Fails the stream of a detached link. A partially consumed body cannot be redelivered.
    pub(super) fn detach(&mut self, link: LinkId) {
        if let Some(stream) = self.0.remove(&link) {
            stream
                .address
                .fail(stream.delivery, Outcome::Indeterminate, ABORTED);
        }
    }
}

impl OutgoingLinks {
    /// Starts a streamed message by sending the sections that precede its body.
    pub(super) fn begin_stream(
        &mut self,
        link: LinkId,
        (address, delivery, body): (Arc<OutgoingAddress>, UnsettledDelivery, &Body),
        connection: &mut Connection,
        shared: &ListenerShared,
    ) {
        let leading_sections =
            match OutgoingAddress::encode_stream_prefix(&delivery, body, Instant::now()) {
                Ok((leading_sections, total_bytes)) if connection.fits(link, total_bytes) => {
                    leading_sections
                }
                Ok((_, total_bytes)) => return address.reject_too_large(delivery, total_bytes),
                Err((outcome, reason)) => return address.fail(delivery, outcome, reason),
            };
        let Some(id) =
            connection.start_sending_stream(link, leading_sections, address.is_presettled())
        else {
            // The client has withdrawn its credit, so another client gets the message.
            return address.on_settled(delivery, &DeliveryResult::Unsent, self.client);
        };
        let Some(chunks) = body.take() else {
            connection.send_part(link, MessagePart::empty(Continuation::Abort));
            return address.fail(delivery, Outcome::Indeterminate, ABORTED);
        };
        let stream = OutgoingStream {
            id,
            address,
            delivery,
            chunks,
            needs_chunk: connection.needs_part(link),
            stall_timer: Box::pin(sleep(shared.config.options.amqp.idle_timeout.get())),
            disposition: None,
        };
        self.streams.0.insert(link, stream);
    }

    /// Sends the next chunk of each stream, or ends it.
    pub(super) fn advance_streams(
        &mut self,
        steps: StreamSteps,
        connection: &mut Connection,
        shared: &ListenerShared,
    ) {
        for (link, step) in steps.0 {
            let Some(mut stream) = self.streams.0.remove(&link) else {
                continue;
            };
            match step {
                Ok(Some(bytes)) => {
                    let continuation = Continuation::More;
                    connection.send_part(
                        link,
                        MessagePart {
                            bytes,
                            continuation,
                        },
                    );
                    let deadline = Instant::now() + shared.config.options.amqp.idle_timeout.get();
                    stream.stall_timer.as_mut().reset(deadline);
                    stream.needs_chunk = false;
                    self.streams.0.insert(link, stream);
                }
                // End with an empty frame, because only now is it certain that the source will not
                // abort.
                Ok(None) => {
                    connection.send_part(link, MessagePart::empty(Continuation::End));
                    shared.metrics.sent.inc();
                    if stream.address.is_presettled() {
                        stream.address.finish(stream.delivery, PRESETTLED_OUTCOME);
                    } else {
                        let delivery = (stream.address, stream.delivery);
                        self.in_flight.insert((link, stream.id), delivery);
                    }
                }
                Err(outcome) => {
                    connection.send_part(link, MessagePart::empty(Continuation::Abort));
                    stream.address.fail(stream.delivery, outcome, ABORTED);
                }
            }
        }
        // The chunks may have used up a session window that other links share.
        connection.output();
        self.update_links(connection);
    }
}
