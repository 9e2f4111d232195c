//! Flows the peer registers, and the datagrams that name them.

use std::future::Future as _;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use weida_core::codes;
use weida_protocol::{DatagramRecords, DecodeError, FlowHeader};

use super::ring::Ring;
use super::table::{FlowPlace, Flows, NotTaken};
use super::{FlowInfo, IncomingFlow};
use crate::connection::link::Link;
use crate::connection::{Connection, Delivered, Offer as _, RecvHalf};
use crate::listener::table::Served;
use crate::stream::Incoming;

/// Reads in a row before other tasks get a turn.
const BATCH: u32 = 64;
/// What one read of a stream of records takes.
const READ_BYTES: usize = 16 << 10;

/// How long the end of a flow may come behind the next one with its id.
const LATE_END: Duration = Duration::from_secs(1);

/// Takes a FLOW stream, of which the head is read. `[wire 10, 15.1]`
pub(crate) fn arrived(
    connection: &Connection,
    recv: RecvHalf,
    header: &Bytes,
    rest: Bytes,
) -> Result<Option<Delivered>, DecodeError> {
    let decoded = FlowHeader::decode(header)?;
    let Some(flows) = connection.flows() else {
        connection.violation("FLOW without the datagram capability");
        return Ok(None);
    };
    if !flows.is_live(decoded.flow) {
        return Ok(take(connection, recv, &decoded, rest));
    }
    // An id is free with the FIN of its flow, and streams overtake each other: that
    // may be read in a moment.
    let (here, header) = (connection.clone(), header.clone());
    connection.deliver_later(async move {
        let (Some(flows), Ok(header)) = (here.flows(), FlowHeader::decode(&header)) else {
            return;
        };
        let ended = flows.ended(header.flow);
        if here.shared().exec.timeout(LATE_END, ended).await.is_none() {
            return here.violation("FLOW reuses the id of an open flow");
        }
        if let Some(waiting) = take(&here, recv, &header, rest) {
            waiting.deliver().await;
        }
    });
    Ok(None)
}

/// Takes a flow whose id is free.
fn take(
    connection: &Connection,
    mut recv: RecvHalf,
    header: &FlowHeader<'_>,
    rest: Bytes,
) -> Option<Delivered> {
    let flows = connection.flows()?;
    let as_records = !matches!(connection.link(), Link::Quic(_));
    if !as_records && !rest.is_empty() {
        connection.violation("unexpected data after a FLOW header");
        return None;
    }
    let served = connection.table().served(header.endpoint);
    let reader = match &served {
        Some(Served::Raw(_)) => Arc::default(),
        // A topic is what tells a dish's segments apart. [wire 15.3]
        Some(Served::Dish(tuned)) if header.topic.is_some() => Arc::clone(tuned.arrived()),
        Some(_) => {
            recv.stop(codes::UNSUPPORTED);
            return None;
        }
        None => {
            recv.stop(codes::UNKNOWN_ENDPOINT);
            return None;
        }
    };
    let ring = match flows.register(header.flow, reader, connection.shared().exec.now()) {
        Ok(ring) => ring,
        Err(NotTaken::Repeated) => {
            connection.violation("FLOW reuses the id of an open flow");
            return None;
        }
        Err(NotTaken::Full) => {
            recv.stop(codes::LIMIT_EXCEEDED);
            return None;
        }
    };
    let place = FlowPlace::taken(connection);
    let (release, released) = oneshot::channel();
    let watch = Watch {
        connection: connection.clone(),
        recv,
        flow: header.flow,
        ring: Arc::clone(&ring),
        _place: Arc::clone(&place),
    };
    let records = as_records.then_some(rest);
    connection
        .shared()
        .tasks
        .spawn(watch.run(released, records));
    let info = FlowInfo::of(header, connection);
    let flow = IncomingFlow::new(info, ring, connection.clone(), release, place);
    match served {
        Some(Served::Raw(queue)) => queue.offer(Incoming::Flow(flow)),
        Some(Served::Dish(tuned)) => {
            tuned.take_flow(flow);
            None
        }
        // Refused above.
        Some(_) | None => None,
    }
}

/// Reads the datagrams of a QUIC connection that agreed on them, for its life.
pub(crate) async fn read(connection: Connection) {
    let (Link::Quic(quic), Some(flows)) = (connection.link(), connection.flows()) else {
        return;
    };
    let mut batch = 0;
    while let Ok(datagram) = quic.read_datagram().await {
        flows.take(&datagram, connection.shared().exec.now());
        batch += 1;
        if batch == BATCH {
            batch = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// What ended a flow's stream.
enum Ended {
    /// The sender, or the loss of the connection.
    There,
    /// A violation, which closes the connection.
    Broken(&'static str),
}

/// Watches the stream of one inbound flow: its life is the flow's.
struct Watch {
    connection: Connection,
    recv: RecvHalf,
    flow: u64,
    ring: Arc<Ring>,
    _place: Arc<FlowPlace>,
}

impl Watch {
    async fn run(mut self, released: oneshot::Receiver<u64>, records: Option<Bytes>) {
        let recv = &mut self.recv;
        let reading = async {
            match records {
                Some(first) => read_records(recv, &first, &self.ring).await,
                None => read_nothing(recv).await,
            }
        };
        let ended = tokio::select! {
            biased;
            code = released => Err(code.unwrap_or(codes::CANCELED)),
            ended = reading => Ok(ended),
        };
        match ended {
            Err(code) => self.recv.stop(code),
            Ok(Ended::There) => {}
            Ok(Ended::Broken(what)) => self.connection.violation(what),
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(flows) = self.connection.flows() {
            // What came before the end is still handed out.
            take_arrived(&self.connection, flows);
            flows.forget(self.flow);
        }
        self.ring.end();
    }
}

/// Takes datagrams that are here and not read yet.
fn take_arrived(connection: &Connection, flows: &Flows) {
    let Link::Quic(quic) = connection.link() else {
        return;
    };
    let now = connection.shared().exec.now();
    let mut cx = Context::from_waker(Waker::noop());
    while let Poll::Ready(Ok(datagram)) = pin!(quic.read_datagram()).poll(&mut cx) {
        flows.take(&datagram, now);
    }
}

/// Waits for the end of a stream that carries nothing.
async fn read_nothing(recv: &mut RecvHalf) -> Ended {
    loop {
        match recv.chunk(READ_BYTES).await {
            Ok(Some(bytes)) if bytes.is_empty() => {}
            Ok(Some(_)) => return Ended::Broken("unexpected data after a FLOW header"),
            Ok(None) | Err(_) => return Ended::There,
        }
    }
}

/// Takes records out of the stream until it ends.
async fn read_records(recv: &mut RecvHalf, first: &[u8], ring: &Ring) -> Ended {
    let mut records = DatagramRecords::default();
    records.feed(first);
    let mut batch = 0;
    loop {
        loop {
            match records.take() {
                Ok(Some(datagram)) => ring.push(datagram),
                Ok(None) => break,
                Err(_) => return Ended::Broken("a datagram record is too long"),
            }
        }
        match recv.chunk(READ_BYTES).await {
            Ok(Some(bytes)) => records.feed(&bytes),
            Ok(None) if records.is_cut() => return Ended::Broken("truncated datagram record"),
            Ok(None) | Err(_) => return Ended::There,
        }
        batch += 1;
        if batch == BATCH {
            batch = 0;
            tokio::task::yield_now().await;
        }
    }
}
