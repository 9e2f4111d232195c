//! Accepts inbound flows and receives their datagrams. See
//! `docs/internals/wire-protocol.md#flows-and-datagrams`.

use std::future::Future as _;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use weida_core::codes;
use weida_protocol::{DatagramRecords, DecodeError, FlowHeader};

use super::ServedConnection;
use super::delivery::PendingDelivery;
use super::incoming::Incoming;
use super::table::EndpointHandler;
use crate::connection::{Connection, DatagramQueue, FlowPermit, FlowTable, RegisterError};
use crate::exec::YieldEvery;
use crate::flow::{FlowInfo, IncomingFlow};
use crate::link::{Link, RecvHalf};

/// Number of reads before yielding to other tasks.
const BATCH: u32 = 64;
/// Maximum number of bytes per read from a FLOW stream.
const READ_BYTES: usize = 16 << 10;

/// Time to wait for a flow to end when a new flow reuses its ID.
const ID_REUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Handles a FLOW stream whose head has been read.
pub(super) fn handle_stream(
    connection: &ServedConnection,
    recv: RecvHalf,
    header: &Bytes,
    rest: Bytes,
) -> Result<Option<PendingDelivery>, DecodeError> {
    let decoded = FlowHeader::decode(header)?;
    let Some(flows) = connection.flows() else {
        connection.close_for_violation("FLOW without the datagram capability");
        return Ok(None);
    };
    if !flows.is_live(decoded.flow) {
        return Ok(accept_flow(connection, recv, &decoded, rest));
    }
    // The sender may reuse an ID after finishing its flow, and the new stream can overtake that
    // FIN.
    let task_connection = connection.clone();
    let header = header.clone();
    connection.deliver_later(async move {
        let (Some(flows), Ok(header)) = (task_connection.flows(), FlowHeader::decode(&header))
        else {
            return;
        };
        let ended = flows.wait_until_ended(header.flow);
        if task_connection
            .shared()
            .exec
            .timeout(ID_REUSE_TIMEOUT, ended)
            .await
            .is_none()
        {
            return task_connection.close_for_violation("FLOW reuses the id of an open flow");
        }
        if let Some(pending) = accept_flow(&task_connection, recv, &header, rest) {
            pending.deliver().await;
        }
    });
    Ok(None)
}

/// Accepts a flow whose ID is not in use.
fn accept_flow(
    connection: &ServedConnection,
    mut recv: RecvHalf,
    header: &FlowHeader<'_>,
    rest: Bytes,
) -> Option<PendingDelivery> {
    let flows = connection.flows()?;
    let as_records = !matches!(connection.link(), Link::Quic(_));
    if !as_records && !rest.is_empty() {
        connection.close_for_violation("unexpected data after a FLOW header");
        return None;
    }
    let handler = connection.endpoint(header.endpoint);
    let notify = match &handler {
        Some(EndpointHandler::Raw(_)) => Arc::default(),
        // A dish needs the topic to order segments.
        Some(EndpointHandler::Dish(inbox)) if header.topic.is_some() => {
            Arc::clone(inbox.notifier())
        }
        Some(_) => {
            recv.stop(codes::UNSUPPORTED);
            return None;
        }
        None => {
            recv.stop(codes::UNKNOWN_ENDPOINT);
            return None;
        }
    };
    let buffer = match flows.register(header.flow, notify, connection.exec().now()) {
        Ok(buffer) => buffer,
        Err(RegisterError::DuplicateId) => {
            connection.close_for_violation("FLOW reuses the id of an open flow");
            return None;
        }
        Err(RegisterError::Full) => {
            recv.stop(codes::LIMIT_EXCEEDED);
            return None;
        }
    };
    let permit = FlowPermit::adopt(connection);
    let (release, released) = oneshot::channel();
    let watcher = FlowWatcher {
        connection: connection.clone(),
        recv,
        flow: header.flow,
        buffer: Arc::clone(&buffer),
        _permit: Arc::clone(&permit),
    };
    let records = as_records.then_some(rest);
    connection
        .shared()
        .tasks
        .spawn(watcher.run(released, records));
    let info = FlowInfo::from_header(header, connection);
    let flow = IncomingFlow::new(info, buffer, Connection::clone(connection), release, permit);
    match handler {
        Some(EndpointHandler::Raw(queue)) => queue.offer(Incoming::Flow(flow)),
        Some(EndpointHandler::Dish(inbox)) => {
            inbox.add_flow(flow);
            None
        }
        // Rejected above.
        Some(_) | None => None,
    }
}

/// Reason why a FLOW stream ended.
enum FlowEnd {
    /// The sender ended the stream, or the connection was lost.
    Closed,
    /// The peer violated the protocol.
    Violation(&'static str),
}

/// Reads the stream of one inbound flow and ends the flow when the stream ends.
struct FlowWatcher {
    connection: ServedConnection,
    recv: RecvHalf,
    flow: u64,
    buffer: Arc<DatagramQueue>,
    _permit: Arc<FlowPermit>,
}

impl FlowWatcher {
    async fn run(mut self, released: oneshot::Receiver<u64>, records: Option<Bytes>) {
        let recv = &mut self.recv;
        let reading = async {
            match records {
                Some(first) => read_records(recv, &first, &self.buffer).await,
                None => wait_for_end(recv).await,
            }
        };
        let ended = tokio::select! {
            biased;
            code = released => Err(code.unwrap_or(codes::CANCELED)),
            ended = reading => Ok(ended),
        };
        match ended {
            Err(code) => self.recv.stop(code),
            Ok(FlowEnd::Closed) => {}
            Ok(FlowEnd::Violation(reason)) => self.connection.close_for_violation(reason),
        }
    }
}

impl Drop for FlowWatcher {
    fn drop(&mut self) {
        if let Some(flows) = self.connection.flows() {
            // Deliver datagrams that arrived before the end of the stream.
            drain_datagrams(&self.connection, flows);
            flows.remove(self.flow);
        }
        self.buffer.close();
    }
}

/// Dispatches all datagrams that quinn has buffered.
fn drain_datagrams(connection: &ServedConnection, flows: &FlowTable) {
    let Link::Quic(quic) = connection.link() else {
        return;
    };
    let now = connection.exec().now();
    let mut cx = Context::from_waker(Waker::noop());
    while let Poll::Ready(Ok(datagram)) = pin!(quic.read_datagram()).poll(&mut cx) {
        flows.route(&datagram, now);
    }
}

/// Waits for the end of a stream that must carry no payload.
async fn wait_for_end(recv: &mut RecvHalf) -> FlowEnd {
    loop {
        match recv.chunk(READ_BYTES).await {
            Ok(Some(bytes)) if bytes.is_empty() => {}
            Ok(Some(_)) => return FlowEnd::Violation("unexpected data after a FLOW header"),
            Ok(None) | Err(_) => return FlowEnd::Closed,
        }
    }
}

/// Reads datagram records until the stream ends.
async fn read_records(recv: &mut RecvHalf, first: &[u8], buffer: &DatagramQueue) -> FlowEnd {
    let mut records = DatagramRecords::default();
    records.feed(first);
    let mut batch = YieldEvery::new(BATCH);
    loop {
        loop {
            match records.take() {
                Ok(Some(datagram)) => buffer.push(datagram),
                Ok(None) => break,
                Err(_) => return FlowEnd::Violation("a datagram record is too long"),
            }
        }
        match recv.chunk(READ_BYTES).await {
            Ok(Some(bytes)) => records.feed(&bytes),
            Ok(None) if records.has_partial_record() => {
                return FlowEnd::Violation("truncated datagram record");
            }
            Ok(None) | Err(_) => return FlowEnd::Closed,
        }
        batch.tick().await;
    }
}
