//! Dispatches DATA frames: one-way transfers and exchanges.

use bytes::Bytes;
use weida_core::codes;
use weida_protocol::{DataHeader, DecodeError};

use super::ServedConnection;
use super::by_path::{deliver_exchange, deliver_one_way, is_served};
use super::delivery::PendingDelivery;
use super::inbound_stream::InboundStream;
use super::sequence::{SequenceScope, Sequencer};
use super::table::EndpointHandler;
use crate::connection::Connection;
use crate::credit::Meter;
use crate::link::SendHalf;
use crate::transfer::{IncomingMeta, IncomingTransfer};

/// Handles a DATA frame. Returns the delivery if the endpoint's queue is full.
pub(super) fn handle_data(
    connection: &ServedConnection,
    stream: InboundStream,
    header: &DataHeader<'_>,
    rest: Bytes,
) -> Result<Option<PendingDelivery>, DecodeError> {
    let path = header.initiating_endpoint()?;
    let handler = connection.endpoint(path);
    let is_unix = stream.is_unix;
    let reply = reply_half(stream.reply, is_unix, handler.as_ref());
    if !is_served(handler.as_ref(), reply.is_some())
        && let Some(access) = connection.access()
    {
        access.report_unserved(path);
    }
    // Between peers with a private capability, an exchange is a stream of the application's own
    // messages, which the application counts.
    if reply.is_none() || !connection.shares_capability() {
        connection.measure(Meter::count_message);
    }
    let meta = IncomingMeta::from_header(header, connection);
    let transfer = IncomingTransfer::new(Connection::clone(connection), stream.recv, rest, meta);
    let numbered = connection
        .sequence()
        .zip(header.sequence)
        .map(|(sequence, number)| SequenceNumber {
            sequence,
            scope: SequenceScope {
                producer: header.producer.as_ref(),
                path,
                topic: header.topic,
            },
            number,
        });

    if (reply.is_none() || is_unix) && is_stale(connection, header, path, handler.as_ref()) {
        if let Some(numbered) = numbered {
            numbered.skip(connection);
        }
        if let Some(mut reply) = reply {
            reply.reset(codes::CANCELED);
        }
        transfer.refuse(codes::CANCELED);
        return Ok(None);
    }
    Ok(match reply {
        None => deliver_sequenced(connection, numbered, handler, transfer),
        Some(reply) => {
            if is_unix
                && let Some(numbered) = numbered
                && !matches!(
                    handler,
                    Some(EndpointHandler::Raw(_) | EndpointHandler::Replier(_))
                )
            {
                numbered.skip(connection);
            }
            deliver_exchange(handler, transfer, reply)
        }
    })
}

/// The sequence number of an inbound transfer, with its scope (producer, path and topic).
struct SequenceNumber<'a> {
    sequence: &'a Sequencer,
    scope: SequenceScope<'a>,
    number: u64,
}

impl SequenceNumber<'_> {
    /// Marks the number as received without delivering a message.
    fn skip(self, connection: &ServedConnection) {
        self.sequence.skip(connection, self.scope, self.number);
    }
}

/// Returns the reply half if the stream is an exchange. Unix sockets are always bidirectional, so
/// there the endpoint type decides.
fn reply_half(
    reply: Option<SendHalf>,
    is_unix: bool,
    handler: Option<&EndpointHandler>,
) -> Option<SendHalf> {
    match (handler, reply) {
        // Treat the stream as one-way and reset the reply half. A pusher ignores the reset, and a
        // requester treats it as a rejection.
        (
            Some(EndpointHandler::Puller(_) | EndpointHandler::Pair(_) | EndpointHandler::Dish(_)),
            Some(mut reply),
        ) if is_unix => {
            reply.reset(codes::CANCELED);
            None
        }
        (_, reply) => reply,
    }
}

/// Returns whether this is a segment older than one already received on its topic. Such segments
/// are dropped regardless of the endpoint type.
fn is_stale(
    connection: &ServedConnection,
    header: &DataHeader<'_>,
    path: &str,
    handler: Option<&EndpointHandler>,
) -> bool {
    let Some(segment) = header.segment else {
        return false;
    };
    let latest = || connection.latest_segments();
    if !accepts_segments(handler) || latest().accept(path, header.topic, segment, header.layer) {
        return false;
    }
    if let Some(EndpointHandler::Dish(inbox)) = handler {
        inbox.count_stale();
    }
    true
}

/// Returns whether the endpoint receives one-way transfers, which include segments.
fn accepts_segments(handler: Option<&EndpointHandler>) -> bool {
    match handler {
        Some(
            EndpointHandler::Puller(_)
            | EndpointHandler::Raw(_)
            | EndpointHandler::Pair(_)
            | EndpointHandler::Dish(_),
        ) => true,
        Some(EndpointHandler::Replier(_) | EndpointHandler::Publisher) | None => false,
    }
}

/// Delivers a one-way transfer to its endpoint, through the sequencer if it is numbered.
fn deliver_sequenced(
    connection: &ServedConnection,
    numbered: Option<SequenceNumber<'_>>,
    handler: Option<EndpointHandler>,
    transfer: IncomingTransfer,
) -> Option<PendingDelivery> {
    let Some(numbered) = numbered else {
        return deliver_one_way(handler, transfer);
    };
    let accepted = match &handler {
        Some(EndpointHandler::Puller(_) | EndpointHandler::Raw(_) | EndpointHandler::Dish(_)) => {
            true
        }
        Some(EndpointHandler::Pair(slot)) => slot.try_claim(connection),
        Some(EndpointHandler::Replier(_) | EndpointHandler::Publisher) | None => false,
    };
    let SequenceNumber {
        sequence,
        scope,
        number,
    } = numbered;
    sequence.receive(connection, scope, number, transfer, accepted);
    None
}
