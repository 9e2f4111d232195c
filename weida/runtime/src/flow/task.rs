//! Opens outgoing flows and reopens them after a reconnect.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use weida_core::{Error, LossCause, Result, codes};
use weida_protocol::encode_datagram_record;

use super::buffer::DatagramQueue;
use super::outgoing::{CloseMode, FlowFailure, FlowShared, FlowState};
use super::sender::DatagramSender;
use super::{Flow, FlowMeta};
use crate::connection::{Connection, SendError, SendHalf};
use crate::slot::{AddressSlot, Dialer, SlotWatcher};

/// Opens a flow to the next connected peer of `dialer`.
pub(crate) async fn open(dialer: &Dialer, meta: FlowMeta) -> Result<Flow> {
    let mut chooser = dialer.selector();
    let (slot, stream, sender) = loop {
        let (connection, slot) = chooser.next().await?;
        match register(&connection, &slot, &meta).await? {
            Some((stream, sender)) => break (slot, stream, sender),
            None => chooser.wait_for_loss(&connection, &slot).await?,
        }
    };
    let shared = FlowShared::new(meta, Arc::clone(&slot), sender.clone());
    let (release, released) = oneshot::channel();
    let task = run(
        Arc::clone(&shared),
        dialer.watch(&slot),
        (stream, sender),
        released,
    );
    dialer.shared().tasks.spawn(task);
    Ok(Flow::new(shared, release))
}

/// Opens the flow on `connection`. Returns `None` if the connection is closed.
async fn register(
    connection: &Connection,
    slot: &AddressSlot,
    meta: &FlowMeta,
) -> Result<Option<(SendHalf, DatagramSender)>> {
    let sender = DatagramSender::new(connection).ok_or(Error::DatagramsUnavailable)?;
    let stream = open_stream(&sender, slot.path(), meta).await?;
    Ok(stream.map(|stream| (stream, sender)))
}

/// Opens the FLOW stream for `sender` and writes its head. Returns `None` if the connection is
/// closed.
pub(crate) async fn open_stream(
    sender: &DatagramSender,
    path: &str,
    meta: &FlowMeta,
) -> Result<Option<SendHalf>> {
    let connection = sender.connection();
    let head = meta.frame(path, sender.id())?;
    connection.check_header(head.header_bytes())?;
    let mut stream = match connection.open_uni().await {
        Ok(stream) => stream,
        Err(error @ Error::NoParkedConnection) => return Err(error),
        Err(_) => return Ok(None),
    };
    match stream.write_chunks(&mut [head.into_bytes()]).await {
        // If the receiver has already stopped the stream, `serve` reports it.
        Ok(()) | Err(SendError::Stopped(_)) => Ok(Some(stream)),
        Err(SendError::Lost(_) | SendError::Closed) => Ok(None),
    }
}

/// Runs the flow across reconnects until it is dropped, rejected, or reconnection is abandoned.
async fn run(
    shared: Arc<FlowShared>,
    mut tracker: SlotWatcher,
    mut current: (SendHalf, DatagramSender),
    mut released: oneshot::Receiver<CloseMode>,
) {
    loop {
        let (stream, sender) = &mut current;
        let mut unsent = [Bytes::new()];
        let result = tokio::select! {
            biased;
            release = &mut released => Err(release.unwrap_or(CloseMode::Finish)),
            served = serve(stream, sender, &mut unsent) => Ok(served),
        };
        let connection = sender.connection().clone();
        match result {
            Err(release) => {
                let (stream, sender) = current;
                return end(release, stream, &sender, unsent).await;
            }
            Ok(Err(SendError::Stopped(code))) => return shared.set_state(FlowState::Stopped(code)),
            Ok(_) => shared.set_state(FlowState::Reconnecting),
        }
        if let Some(records) = current.1.records() {
            shared.count_discarded(records);
        }
        let reopened = async {
            let mut connection = connection;
            loop {
                connection = tracker.next_after(&connection).await?;
                if let Some(current) = register(&connection, &shared.slot, &shared.meta).await? {
                    return Ok(current);
                }
            }
        };
        let reopened: Result<_> = tokio::select! {
            biased;
            _ = &mut released => return,
            reopened = reopened => reopened,
        };
        current = match reopened {
            Ok(current) => current,
            Err(Error::ConnectionLost(cause)) => {
                return shared.set_state(FlowState::Failed(FlowFailure::Lost(cause)));
            }
            Err(Error::DatagramsUnavailable) => {
                return shared.set_state(FlowState::Failed(FlowFailure::NoDatagrams));
            }
            Err(_) => {
                return shared.set_state(FlowState::Failed(FlowFailure::Lost(
                    LossCause::PeerClosed(None),
                )));
            }
        };
        shared.set_state(FlowState::Live(current.1.clone()));
    }
}

/// Drives a FLOW stream until the receiver stops it or the connection is lost.
///
/// # Cancel safety
///
/// The rest of a partially written record remains in `unsent`.
pub(crate) async fn serve(
    stream: &mut SendHalf,
    sender: &DatagramSender,
    unsent: &mut [Bytes; 1],
) -> std::result::Result<(), SendError> {
    let receipt = stream.acknowledged();
    let pumping = pump(stream, sender.records().map(|buffer| &**buffer), unsent);
    tokio::select! {
        biased;
        receipt = receipt => receipt,
        pumped = pumping => pumped,
    }
}

/// Writes queued records on a local transport. The rest of a partially written record remains in
/// `unsent` for the next call.
async fn pump(
    stream: &mut SendHalf,
    records: Option<&DatagramQueue>,
    unsent: &mut [Bytes; 1],
) -> std::result::Result<(), SendError> {
    let Some(records) = records else {
        return std::future::pending().await;
    };
    loop {
        if !unsent[0].is_empty() {
            stream.write_chunks(unsent).await?;
            unsent[0].clear();
        }
        match records.pop().await {
            Some(payload) => unsent[0] = record(&payload),
            None => return Ok(()),
        }
    }
}

/// Finishes or resets the FLOW stream according to `release`.
pub(crate) async fn end(
    release: CloseMode,
    mut stream: SendHalf,
    sender: &DatagramSender,
    mut unsent: [Bytes; 1],
) {
    if matches!(release, CloseMode::Abort) {
        return stream.reset(codes::CANCELED);
    }
    if let Some(records) = sender.records() {
        // Flush the queued records, with a timeout.
        records.close();
        let limit = sender.connection().shared().config.limits.header_timeout();
        let exec = &sender.connection().shared().exec;
        let pumping = pump(&mut stream, Some(records), &mut unsent);
        let pumped = exec.timeout(limit, pumping).await;
        if !matches!(pumped, Some(Ok(()))) {
            return stream.reset(codes::CANCELED);
        }
    }
    if stream.finish().is_ok() {
        sender.connection().track_receipt(stream);
    }
}

/// Encodes `payload` as a length-prefixed record.
fn record(payload: &[u8]) -> Bytes {
    let mut record = BytesMut::with_capacity(MAX_LENGTH_BYTES + payload.len());
    // Oversized payloads were rejected before they were queued.
    let _: std::result::Result<(), _> = encode_datagram_record(payload, &mut record);
    record.freeze()
}

/// Maximum size of a record's length prefix.
const MAX_LENGTH_BYTES: usize = 2;
