//! What a frame head means: the table of (stream kind, exact path).
//!
//! A refusal never closes the connection; only a violation does. An accepted
//! stream whose queue is full is not refused either: it waits, unread, and the
//! sender feels the windows. `[wire 10, 17]`

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use weida_core::codes;
use weida_protocol::{
    CreditHeader, CursorHeader, DataHeader, DecodeError, FrameKind, Head, Hello, Position,
    ReportHead, SubscriptionHeader,
};

use super::arrival::Arrival;
use super::delivery::{Delivered, Told, read_out};
use super::{Connection, hello, path_report};
use crate::cursor;
use crate::flow;
use crate::listener::table::{Recorded, Served};
use crate::queue::Queue;
use crate::stream::{Consumer, CreditGrant, Incoming};

mod data;

pub(crate) use data::place;

/// Acts on a head and never waits: gives back a delivery whose queue is full.
pub(super) fn dispatch(
    connection: &Connection,
    arrival: Arrival,
    head: &Head,
    rest: Bytes,
) -> Option<Delivered> {
    match interpret(connection, arrival, head, rest) {
        Ok(waiting) => waiting,
        Err(error) => {
            connection.violation(&error.to_string());
            None
        }
    }
}

fn interpret(
    connection: &Connection,
    arrival: Arrival,
    head: &Head,
    rest: Bytes,
) -> Result<Option<Delivered>, DecodeError> {
    let bytes = &head.header;
    let event = match head.kind {
        FrameKind::Data => {
            let header = DataHeader::decode(bytes)?;
            return data::arrived(connection, arrival, &header, rest);
        }
        FrameKind::Hello => {
            let theirs = Hello::decode(bytes)?;
            if arrival.on_a_socket {
                connection.violation("HELLO outside the control connection");
            } else if connection.agreed().is_some() {
                connection.violation("duplicate HELLO");
            } else {
                hello::received(connection, &theirs);
            }
            None
        }
        // Legal on a reply half only; what it says is not looked at.
        FrameKind::Error => {
            head.kind.check_position(Position::Uni)?;
            None
        }
        FrameKind::Subscribe => subscribe(connection, &SubscriptionHeader::decode(bytes)?),
        FrameKind::Unsubscribe => unsubscribe(connection, &SubscriptionHeader::decode(bytes)?),
        FrameKind::Credit => credit(connection, &CreditHeader::decode(bytes)?),
        FrameKind::Cursor => {
            let header = CursorHeader::decode(bytes)?;
            cursor::arrived(connection, arrival.recv, header.report_id, &rest);
            return Ok(None);
        }
        FrameKind::Flow => {
            return flow::arrived(connection, arrival.recv, bytes, rest);
        }
        FrameKind::Report => {
            ReportHead::decode(bytes)?;
            path_report::arrived(connection, arrival.recv, rest);
            return Ok(None);
        }
    };
    let Some((queue, event)) = event else {
        read_out(connection, arrival.recv);
        return Ok(None);
    };
    Ok(Told::new(connection, arrival.recv).offer(queue, event))
}

/// An event and the acceptor's queue it belongs in.
type Event = (Arc<Queue<Incoming>>, Incoming);

fn subscribe(connection: &Connection, header: &SubscriptionHeader<'_>) -> Option<Event> {
    match connection.table().subscribe(connection, header) {
        Recorded::New => {}
        Recorded::Repeated | Recorded::Ignored => return None,
        Recorded::OverLimit { max } => {
            // Overload only, never a verdict about a filter. [weida S17-12, S17-13]
            connection.close(
                codes::LIMIT_EXCEEDED,
                &format!("more than {max} subscriptions on one connection"),
            );
            return None;
        }
    }
    let served = connection.table().served(header.endpoint);
    if !matches!(served, Some(Served::Publisher | Served::Raw(_))) {
        // The peer is never answered, so only this side can see a path that is misspelled. Said once: how often is the
        // peer's choice. [weida S17-1]
        if connection.0.is_astray.swap(true, Ordering::Relaxed) {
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
    let queue = raw(connection, header.endpoint)?;
    let consumer = Consumer::new(connection.clone(), header.endpoint, header.filter);
    Some((queue, Incoming::Subscribed(consumer)))
}

fn unsubscribe(connection: &Connection, header: &SubscriptionHeader<'_>) -> Option<Event> {
    let table = connection.table();
    if !table.unsubscribe(connection, header.endpoint, header.filter) {
        return None;
    }
    let queue = raw(connection, header.endpoint)?;
    let event = Incoming::Unsubscribed {
        id: connection.id().into(),
        filter: Some(header.filter.to_owned()),
    };
    Some((queue, event))
}

/// Ignored where no acceptor serves the path; never answered. `[wire 8.5]`
fn credit(connection: &Connection, header: &CreditHeader<'_>) -> Option<Event> {
    let queue = raw(connection, header.endpoint)?;
    let grant = CreditGrant {
        id: connection.id().into(),
        filter: header.filter.to_owned(),
        limit: header.limit,
    };
    Some((queue, Incoming::Credit(grant)))
}

/// The queue of the raw acceptor at `path`, if that is what serves it.
fn raw(connection: &Connection, path: &str) -> Option<Arc<Queue<Incoming>>> {
    match connection.table().served(path) {
        Some(Served::Raw(queue)) => Some(queue),
        Some(
            Served::Puller(_)
            | Served::Pair(_)
            | Served::Dish(_)
            | Served::Replier(_)
            | Served::Publisher,
        )
        | None => None,
    }
}
