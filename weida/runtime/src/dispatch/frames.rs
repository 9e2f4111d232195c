//! Dispatches an inbound stream by frame kind and path. See
//! `docs/internals/wire-protocol.md#dispatch`.
//!
//! Rejecting a stream leaves the connection open; only a protocol violation closes it. If the
//! endpoint's queue is full, the stream waits unread and flow control applies backpressure to the
//! sender.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use weida_core::codes;
use weida_protocol::{
    CreditHeader, CursorHeader, DataHeader, DecodeError, FrameHead, FrameKind, FramePosition,
    Hello, ReportHead, SubscriptionHeader,
};

use super::backlog::QueuedDelivery;
use super::consumer::{Consumer, CreditGrant};
use super::delivery::{EventStream, PendingDelivery, discard_rest};
use super::inbound_stream::{ArrivedHead, InboundStream};
use super::incoming::Incoming;
use super::table::EndpointHandler;
use super::{ServedConnection, data, flows};
use crate::connection::{Connection, hello, path_report};
use crate::cursor;
use crate::pubsub::SubscribeOutcome;
use crate::queue::EndpointQueue;

impl ArrivedHead {
    /// Handles the head without waiting. Returns the delivery if the endpoint's queue is full.
    pub(super) fn dispatch(self, connection: &ServedConnection) -> Option<QueuedDelivery> {
        connection.measure(|meter| meter.count_read(self.head.header.len()));
        match try_dispatch(connection, self.stream, &self.head, self.rest) {
            Ok(pending) => QueuedDelivery::new(pending?, self.permit),
            Err(error) => {
                connection.close_for_violation(&error.to_string());
                None
            }
        }
    }

    /// Returns whether the stream must not overtake earlier ones.
    pub(super) fn is_ordered(&self, connection: &ServedConnection) -> bool {
        if self.head.kind != FrameKind::Data {
            return false;
        }
        let Ok(header) = DataHeader::decode(&self.head.header) else {
            return false;
        };
        // On a Unix socket, only the endpoint shows that a stream is an exchange.
        let handler = header
            .endpoint
            .and_then(|path| connection.table().get(path));
        let is_request =
            self.stream.is_unix && matches!(handler, Some(EndpointHandler::Replier(_)));
        header.segment.is_none() && !is_request
    }
}

fn try_dispatch(
    connection: &ServedConnection,
    stream: InboundStream,
    head: &FrameHead,
    rest: Bytes,
) -> Result<Option<PendingDelivery>, DecodeError> {
    let bytes = &head.header;
    let event = match head.kind {
        FrameKind::Data => {
            let header = DataHeader::decode(bytes)?;
            return data::handle_data(connection, stream, &header, rest);
        }
        FrameKind::Hello => {
            let peer_hello = Hello::decode(bytes)?;
            if stream.is_unix {
                connection.close_for_violation("HELLO outside the control connection");
            } else if connection.negotiated().is_some() {
                connection.close_for_violation("duplicate HELLO");
            } else {
                hello::on_received(connection, &peer_hello);
            }
            None
        }
        // ERROR is valid only on a reply half, so its header is not decoded.
        FrameKind::Error => {
            head.kind.check_position(FramePosition::Uni)?;
            None
        }
        FrameKind::Subscribe => subscribe(connection, &SubscriptionHeader::decode(bytes)?),
        FrameKind::Unsubscribe => unsubscribe(connection, &SubscriptionHeader::decode(bytes)?),
        FrameKind::Credit => credit(connection, &CreditHeader::decode(bytes)?),
        FrameKind::Cursor => {
            let header = CursorHeader::decode(bytes)?;
            cursor::handle_stream(connection, stream.recv, header.report_id, &rest);
            return Ok(None);
        }
        FrameKind::Flow => {
            return flows::handle_stream(connection, stream.recv, bytes, rest);
        }
        FrameKind::Report => {
            ReportHead::decode(bytes)?;
            path_report::handle_stream(connection, stream.recv, rest);
            return Ok(None);
        }
    };
    let Some((queue, event)) = event else {
        discard_rest(connection, stream.recv);
        return Ok(None);
    };
    Ok(EventStream::new(connection, stream.recv).offer(queue, event))
}

/// An event and the acceptor queue that receives it.
type Event = (Arc<EndpointQueue<Incoming>>, Incoming);

fn subscribe(connection: &ServedConnection, header: &SubscriptionHeader<'_>) -> Option<Event> {
    match connection.table().subscribe(connection, header) {
        SubscribeOutcome::New => {}
        SubscribeOutcome::Repeated | SubscribeOutcome::Ignored => return None,
        SubscribeOutcome::OverLimit { max } => {
            // This close signals overload only. Declining a filter never closes the connection
            // (`docs/internals/design.md#subscriptions-have-no-reply`).
            // A subscriber gives up after LIMIT_EXCEEDED, but a restriction may be lifted.
            let code = if max < connection.limits().max_subscriptions {
                codes::REJECTED
            } else {
                if let Some(access) = connection.access() {
                    access.report_limit("one connection has too many subscriptions");
                }
                codes::LIMIT_EXCEEDED
            };
            connection.close(
                code,
                &format!("more than {max} subscriptions on one connection"),
            );
            return None;
        }
    }
    let queue = acceptor_queue(connection, header.endpoint);
    if queue.is_none()
        && !connection.table().has_publisher(header.endpoint)
        && !connection
            .access()
            .is_some_and(|access| access.denies(header.endpoint, true))
    {
        // SUBSCRIBE has no response, so only this side can detect a misspelled path. Log it at info
        // level once per connection, so that the peer cannot flood the log.
        if connection
            .0
            .logged_missing_publisher
            .swap(true, Ordering::Relaxed)
        {
            tracing::debug!(path = ?header.endpoint, "subscription to a path without a publisher");
        } else {
            let peer = connection.peer().and_then(|peer| peer.key());
            tracing::info!(
                path = ?header.endpoint,
                peer = peer.map(tracing::field::display),
                "peer subscribed to a path without a publisher"
            );
        }
    }
    let queue = queue?;
    let consumer = Consumer::new(
        Connection::clone(connection),
        header.endpoint,
        header.filter,
        header.tag,
    );
    Some((queue, Incoming::Subscribed(consumer)))
}

fn unsubscribe(connection: &ServedConnection, header: &SubscriptionHeader<'_>) -> Option<Event> {
    let table = connection.table();
    if !table.unsubscribe(connection, header.endpoint, header.filter) {
        return None;
    }
    let queue = acceptor_queue(connection, header.endpoint)?;
    let event = Incoming::Unsubscribed {
        id: connection.id().into(),
        filter: Some(header.filter.to_owned()),
    };
    Some((queue, event))
}

/// Handles CREDIT. The frame has no response and is ignored unless an acceptor serves the path.
fn credit(connection: &ServedConnection, header: &CreditHeader<'_>) -> Option<Event> {
    if connection.table().has_publisher(header.endpoint)
        && let Some(access) = connection.access()
    {
        access.report_consumer_at_publisher(header.endpoint);
    }
    let queue = acceptor_queue(connection, header.endpoint)?;
    let grant = CreditGrant {
        id: connection.id().into(),
        filter: header.filter.to_owned(),
        limit: header.limit,
        instance: (header.instance)
            .filter(|name| name.len() <= CreditGrant::MAX_INSTANCE_BYTES)
            .map(str::to_owned),
        is_standby: header.is_standby,
    };
    Some((queue, Incoming::Credit(grant)))
}

/// Returns the queue of the raw acceptor at `path`, if there is one.
fn acceptor_queue(
    connection: &ServedConnection,
    path: &str,
) -> Option<Arc<EndpointQueue<Incoming>>> {
    match connection.table().get(path) {
        Some(EndpointHandler::Raw(queue)) => Some(queue),
        Some(
            EndpointHandler::Puller(_)
            | EndpointHandler::Pair(_)
            | EndpointHandler::Dish(_)
            | EndpointHandler::Replier(_)
            | EndpointHandler::Publisher,
        )
        | None => None,
    }
}
