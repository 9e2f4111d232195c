//! Opens, drives and ends the FLOW stream of an outgoing flow. See
//! `docs/internals/wire-protocol.md#flows-and-datagrams`.
//!
//! A *parked connection* is a spare Unix socket on which a server can open a stream to its client.
//! See `docs/internals/wire-protocol.md#local-transports`.

use bytes::{Bytes, BytesMut};
use weida_core::{Error, Result, codes};
use weida_protocol::encode_datagram_record;

use super::meta::FlowMeta;
use super::sender::DatagramSender;
use crate::connection::DatagramQueue;
use crate::link::{SendError, SendHalf};

/// Opens the FLOW stream for `sender` and writes its header. Returns `None` if the connection is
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

/// Drives a FLOW stream until the receiver stops it or the connection is lost.
///
/// # Cancel safety
///
/// The rest of a partially written record remains in `unsent`.
pub(crate) async fn serve(
    stream: &mut SendHalf,
    sender: &DatagramSender,
    unsent: &mut [Bytes; 1],
) -> Result<(), SendError> {
    let receipt = stream.acknowledged();
    let writing = write_records(stream, sender.records().map(|buffer| &**buffer), unsent);
    tokio::select! {
        biased;
        receipt = receipt => receipt,
        written = writing => written,
    }
}

/// Writes queued records on a local transport. The rest of a partially written record remains in
/// `unsent` for the next call.
async fn write_records(
    stream: &mut SendHalf,
    records: Option<&DatagramQueue>,
    unsent: &mut [Bytes; 1],
) -> Result<(), SendError> {
    let Some(records) = records else {
        return std::future::pending().await;
    };
    loop {
        if !unsent[0].is_empty() {
            stream.write_chunks(unsent).await?;
            unsent[0].clear();
        }
        match records.pop().await {
            Some(payload) => unsent[0] = encode_record(&payload),
            None => return Ok(()),
        }
    }
}

/// Finishes or resets the FLOW stream according to `mode`.
pub(crate) async fn end(
    mode: CloseMode,
    mut stream: SendHalf,
    sender: &DatagramSender,
    mut unsent: [Bytes; 1],
) {
    if matches!(mode, CloseMode::Abort) {
        return stream.reset(codes::CANCELED);
    }
    if let Some(records) = sender.records() {
        // Flush the queued records, with a timeout.
        records.close();
        let limit = sender.connection().limits().header_timeout();
        let exec = sender.connection().exec();
        let writing = write_records(&mut stream, Some(records), &mut unsent);
        let written = exec.timeout(limit, writing).await;
        if !matches!(written, Some(Ok(()))) {
            return stream.reset(codes::CANCELED);
        }
    }
    if stream.finish().is_ok() {
        sender.connection().track_receipt(stream);
    }
}

/// Encodes `payload` as a length-prefixed record.
fn encode_record(payload: &[u8]) -> Bytes {
    let mut record = BytesMut::with_capacity(MAX_LENGTH_BYTES + payload.len());
    // Oversized payloads were rejected before they were queued.
    let _: Result<(), _> = encode_datagram_record(payload, &mut record);
    record.freeze()
}

/// Maximum size of a record's length prefix.
const MAX_LENGTH_BYTES: usize = 2;

#[derive(Clone, Copy, Debug)]
pub(crate) enum CloseMode {
    /// Finish the stream.
    Finish,
    /// Reset the stream.
    Abort,
}
