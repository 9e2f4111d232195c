//! Opens streams to the next connected peer and writes their frame heads (preamble and header).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use weida_core::{Error, Result, codes};

use crate::connection::{Connection, InUseGuard, StartError, start_stream, whole_transfer};
use crate::cursor::RequestedReport;
use crate::exec::poll_once;
use crate::link::{SendError, SendHalf};
use crate::slot::Dialer;
use crate::transfer::{IncomingTransfer, OutgoingTransfer, ReplyStream, TransferMeta};

/// Opens a one-way stream to the next connected peer and writes its head.
pub(crate) async fn open_uni(dialer: &Dialer, meta: &TransferMeta) -> Result<OutgoingTransfer> {
    let mut selector = dialer.selector();
    loop {
        let (connection, slot) = selector.next().await?;
        connection.enable_reports(&meta.report).await;
        let report = RequestedReport::tracked(&connection, &meta.report)?;
        let head = slot.head(meta, &report)?;
        match start_stream(&connection, slot.path(), head, None).await {
            Ok(stream) => {
                return Ok(OutgoingTransfer::new(
                    stream, connection, meta.trace, report,
                ));
            }
            // Nothing was sent, so try another peer or wait for the reconnect.
            Err(StartError::ConnectionLost) => selector.wait_for_loss(&connection, &slot).await?,
            Err(StartError::Failed(error)) => return Err(error),
        }
    }
}

/// Opens an exchange with the next connected peer and writes its head.
pub(crate) async fn open_bi(
    dialer: &Dialer,
    meta: &TransferMeta,
) -> Result<(OutgoingTransfer, ReplyStream)> {
    let mut selector = dialer.selector();
    loop {
        let (connection, slot) = selector.next().await?;
        connection.enable_reports(&meta.report).await;
        let report = RequestedReport::tracked(&connection, &meta.report)?;
        let head = slot.head(meta, &report)?;
        connection.check_header(head.header_bytes())?;
        let Ok((mut stream, recv)) = connection.open_bi().await else {
            selector.wait_for_loss(&connection, &slot).await?;
            continue;
        };
        let reply = ReplyStream::new(recv, connection.clone());
        let written = stream.write_chunks(&mut [head.into_bytes()]).await;
        written.map_err(|error| connection.send_error(error))?;
        let request = OutgoingTransfer::new(stream, connection, meta.trace, report);
        return Ok((request, reply));
    }
}

/// Sends `body` as a request to the next connected peer and waits for the reply.
pub(crate) async fn request(
    dialer: &Dialer,
    meta: &TransferMeta,
    body: &[u8],
) -> Result<IncomingTransfer> {
    let mut selector = dialer.selector();
    loop {
        let (connection, slot) = selector.next().await?;
        // The caller gets no handle with which to read a report.
        let head = slot.head(meta, &RequestedReport::untracked(&connection, &meta.report))?;
        connection.check_header(head.header_bytes())?;
        match send_request(&connection, whole_transfer(head.as_bytes(), body)).await {
            Ok(sent) => return sent.reply().await,
            Err(StartError::ConnectionLost) => selector.wait_for_loss(&connection, &slot).await?,
            Err(StartError::Failed(error)) => return Err(error),
        }
    }
}

/// A request that was fully written, or that was answered before then.
pub(crate) enum SentRequest {
    Written(ReplyStream),
    /// The request was written, and reading the reply has already started.
    Reading(Pin<Box<dyn Future<Output = Result<IncomingTransfer>> + Send>>),
    Answered(IncomingTransfer),
}

impl SentRequest {
    /// Waits for the reply.
    pub(crate) async fn reply(self) -> Result<IncomingTransfer> {
        match self {
            Self::Written(reply) => reply.recv().await,
            Self::Reading(reply) => reply.await,
            Self::Answered(reply) => Ok(reply),
        }
    }
}

/// Opens an exchange on `connection` and writes `chunks` as a complete request.
///
/// A replier may respond before it has read the whole request. If both exceed the flow-control
/// windows, writing the request first would deadlock. This function therefore waits for the reply
/// concurrently, and a task writes the rest of the request if the reply arrives first.
///
/// # Cancel safety
///
/// Dropping the future resets the request and cancels the reply.
pub(crate) async fn send_request(
    connection: &Connection,
    mut chunks: [Bytes; 2],
) -> Result<SentRequest, StartError> {
    let Ok((mut stream, recv)) = connection.open_bi().await else {
        return Err(StartError::ConnectionLost);
    };
    let reply = ReplyStream::new(recv, connection.clone());
    // The request almost always fits the flow-control window.
    if let Poll::Ready(written) = poll_once(stream.write_last(&mut chunks)) {
        finish_request(connection, stream, written)?;
        return Ok(SentRequest::Written(reply));
    }
    let mut reply: Pin<Box<dyn Future<Output = _> + Send>> = Box::pin(reply.recv());
    let early_reply = tokio::select! {
        biased;
        written = stream.write_last(&mut chunks) => {
            finish_request(connection, stream, written)?;
            return Ok(SentRequest::Reading(reply));
        }
        early_reply = reply.as_mut() => early_reply,
    };
    match early_reply {
        Ok(early_reply) => {
            let guard = PendingWriteGuard::new(connection);
            let shared = Arc::clone(connection.shared());
            shared.tasks.spawn(async move {
                // The write ends at the latest when the replier stops the stream.
                if stream.write_last(&mut chunks).await.is_ok() {
                    guard.0.track_receipt(stream);
                }
                // Drop this after tracking the receipt, so that a drain always sees one of the two.
                drop(guard);
            });
            Ok(SentRequest::Answered(early_reply))
        }
        // The connection was lost before the FIN, so the request was definitely incomplete.
        Err(Error::Indeterminate) if connection.link().is_closed() => {
            Err(StartError::Failed(connection.loss_error()))
        }
        Err(error) => Err(StartError::Failed(error)),
    }
}

/// Guard for the unwritten rest of an answered request. It keeps the connection in use and makes a
/// drain wait.
struct PendingWriteGuard(InUseGuard);

impl PendingWriteGuard {
    fn new(connection: &Connection) -> Self {
        connection.shared().pending_writes.add();
        Self(InUseGuard::new(connection.clone()))
    }
}

impl Drop for PendingWriteGuard {
    fn drop(&mut self) {
        self.0.shared().pending_writes.complete(1);
    }
}

/// Handles the result of writing a request and tracks its receipt.
fn finish_request(
    connection: &Connection,
    mut stream: SendHalf,
    written: Result<(), SendError>,
) -> Result<(), StartError> {
    match written {
        Ok(()) => {}
        // The reply half carries the reason for the stop.
        Err(SendError::Stopped(_)) => stream.reset(codes::CANCELED),
        Err(error) => return Err(StartError::Failed(connection.send_error(error))),
    }
    // Track the receipt for a drain, even though the caller only waits for the reply.
    connection.track_receipt(stream);
    Ok(())
}
