//! The two ends of an exchange: a request and its reply on one bidirectional stream.

use std::fmt;
use std::future::Future;

use tokio_util::task::task_tracker::TaskTrackerToken;
use weida_core::{Error, ErrorCode, Result, StopReason, codes};
use weida_protocol::DataHeader;

use super::failure::TransferFailure;
use super::incoming::IncomingTransfer;
use super::meta::{IncomingMeta, TransferMeta};
use super::outgoing::OutgoingTransfer;
use crate::connection::{
    Connection, ConnectionId, EncodedHead, HeadError, InUseGuard, ReplyHead, read_reply,
};
use crate::cursor::RequestedReport;
use crate::exec::poll_once;
use crate::link::{RecvError, RecvHalf, SendHalf};

/// A request that expects a reply.
///
/// The request and its reply share one bidirectional stream, so no correlation ID is needed.
/// Dropping the request without replying sends NO_REPLY to the requester.
pub struct IncomingRequest {
    body: RequestBody,
    connection: Connection,
    /// `None` after a reply or an error has been sent.
    reply: Option<SendHalf>,
    /// Makes a shutdown wait. The reply inherits it.
    unanswered: Option<TaskTrackerToken>,
}

/// The request payload, or a copy of its metadata after the payload was detached.
enum RequestBody {
    Attached(IncomingTransfer),
    Detached(Box<IncomingMeta>),
}

impl IncomingRequest {
    pub(crate) fn new(body: IncomingTransfer, reply: SendHalf) -> Self {
        Self {
            connection: body.connection_handle().clone(),
            body: RequestBody::Attached(body),
            reply: Some(reply),
            unanswered: None,
        }
    }

    /// Makes a shutdown wait until this request is answered.
    pub(crate) fn mark_accepted(&mut self) {
        self.unanswered = Some(self.connection.shared().requests.token());
    }

    /// Returns the request's metadata and the authenticated peer.
    pub fn meta(&self) -> &IncomingMeta {
        match &self.body {
            RequestBody::Attached(body) => body.meta(),
            RequestBody::Detached(meta) => meta,
        }
    }

    /// Returns the ID of the connection on which the request arrived.
    pub fn connection(&self) -> ConnectionId {
        self.connection.id()
    }

    /// Returns the request's payload.
    ///
    /// # Panics
    ///
    /// Panics if [`IncomingRequest::take_body`] was called.
    pub fn body(&mut self) -> &mut IncomingTransfer {
        match &mut self.body {
            RequestBody::Attached(body) => body,
            RequestBody::Detached(_) => panic!("the request body was already taken"),
        }
    }

    /// Detaches the payload from the request. Use this to keep reading while replying, because
    /// [`IncomingRequest::reply`] stops an attached payload.
    ///
    /// # Panics
    ///
    /// Panics if called twice.
    pub fn take_body(&mut self) -> IncomingTransfer {
        let meta = Box::new(self.meta().clone());
        match std::mem::replace(&mut self.body, RequestBody::Detached(meta)) {
            RequestBody::Attached(body) => body,
            RequestBody::Detached(_) => panic!("the request body was already taken"),
        }
    }

    /// See [`IncomingTransfer::detach_from_packet`].
    pub(crate) fn detach_from_packet(&mut self) {
        if let RequestBody::Attached(body) = &mut self.body {
            body.detach_from_packet();
        }
    }

    /// Returns a future that completes when the requester cancels the request, the reply has been
    /// acknowledged, or the connection is lost. The future can outlive this request.
    ///
    /// # Cancel safety
    ///
    /// The future is cancel safe.
    pub fn canceled(&self) -> impl Future<Output = ()> + Send + use<> {
        let receipt = self.reply.as_ref().map(SendHalf::acknowledged);
        async move {
            if let Some(receipt) = receipt {
                // The outcome does not matter.
                drop(receipt.await);
            }
        }
    }

    /// Starts the reply and writes its header.
    ///
    /// An attached payload that was not fully read is stopped with REJECTED. The reply inherits the
    /// request's trace context unless `meta` has one.
    ///
    /// ```no_run
    /// # async fn f(request: weida::IncomingRequest, rows: Vec<String>) -> weida::Result<()> {
    /// let meta = weida::TransferMeta::default().with_content_type("text/csv");
    /// let mut reply = request.reply(meta).await?;
    /// for row in rows {
    ///     reply.write_all(row.as_bytes()).await?;
    /// }
    /// reply.finish()?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::Canceled`] if the requester cancelled the request.
    /// - [`Error::LimitExceeded`] if the metadata exceeds a size limit.
    /// - The connection error if the connection was lost.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future resets the reply stream.
    pub async fn reply(mut self, meta: TransferMeta) -> Result<OutgoingTransfer> {
        // Take `traceparent` and `tracestate` from the same source.
        let (trace, state) = match meta.trace {
            Some(trace) => (Some(trace), meta.tracestate()),
            None => (self.meta().trace, self.meta().tracestate.as_deref()),
        };
        let report = RequestedReport::tracked(&self.connection, &meta.report)?;
        let frame = meta.reply_frame(trace, state, &report)?;
        self.connection.check_header(frame.header_bytes())?;
        let mut stream = self.reply.take().ok_or(Error::Canceled)?;
        // This has no effect if the body was fully read.
        if let RequestBody::Attached(body) = &mut self.body {
            body.stop(codes::REJECTED);
        }
        let written = stream.write_chunks(&mut [frame.into_bytes()]).await;
        let connection = self.connection.clone();
        let mut reply = OutgoingTransfer::new(stream, connection, trace, report);
        reply.unanswered = self.unanswered.take();
        written.map_err(|error| self.connection.send_error(error))?;
        Ok(reply)
    }

    /// Replies with `body`. The example of [`Replier`](crate::Replier) shows both sides.
    ///
    /// ```no_run
    /// # async fn f(mut request: weida::IncomingRequest) -> weida::Result<()> {
    /// if request.body().read_capped(64).await? == b"ping" {
    ///     request.respond(b"pong").await?;
    /// } else {
    ///     request.refuse(weida::streams::ErrorCode::Rejected).await;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`IncomingRequest::reply`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`IncomingRequest::reply`].
    pub async fn respond(self, body: impl AsRef<[u8]>) -> Result<()> {
        self.respond_with(TransferMeta::default(), body).await
    }

    /// Like [`IncomingRequest::respond`], with metadata.
    ///
    /// ```no_run
    /// # async fn f(request: weida::IncomingRequest) -> weida::Result<()> {
    /// let meta = weida::TransferMeta::default().with_content_type("application/json");
    /// request.respond_with(meta, br#"{"open": true}"#).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`IncomingRequest::reply`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`IncomingRequest::reply`].
    pub async fn respond_with(self, meta: TransferMeta, body: impl AsRef<[u8]>) -> Result<()> {
        let mut reply = self.reply(meta).await?;
        reply.write_all(body.as_ref()).await?;
        reply.finish().map(drop)
    }

    /// Rejects the request with an error code and stops its payload.
    ///
    /// Use [`ErrorCode::Rejected`] to decline the request, [`ErrorCode::UnknownEndpoint`] to hide
    /// that the path exists, or [`ErrorCode::NoReply`] if the request was accepted but will get no
    /// reply.
    ///
    /// # Cancel safety
    ///
    /// This method never waits. If the future is dropped without being polled, NO_REPLY is sent.
    #[expect(
        clippy::unused_async,
        reason = "the released weida API declares this method async"
    )]
    pub async fn refuse(mut self, code: ErrorCode) {
        self.reject(codes::REJECTED, code);
    }

    /// Rejects the request with a stop code and an error code.
    pub(crate) fn refuse_now(mut self, stop: u64, code: ErrorCode) {
        self.reject(stop, code);
    }

    /// Rejects the request as a draining runtime does, so that the requester knows that it may retry.
    pub(crate) fn refuse_for_shutdown(mut self) {
        if let RequestBody::Attached(body) = &mut self.body {
            body.stop(codes::SHUTDOWN);
        }
        if let Some(mut reply) = self.reply.take() {
            reply.reset(codes::SHUTDOWN);
        }
    }

    /// Writes ERROR and FIN before stopping the request half, so that the typed error is sent
    /// first.
    fn reject(&mut self, stop: u64, code: ErrorCode) {
        if let Some(stream) = self.reply.take() {
            send_error(&self.connection, stream, code);
        }
        if let RequestBody::Attached(body) = &mut self.body {
            body.stop(stop);
        }
    }
}

/// Writes ERROR and FIN, in a background task if flow control blocks the write.
fn send_error(connection: &Connection, mut stream: SendHalf, code: ErrorCode) {
    let frame = EncodedHead::error(code).into_bytes();
    let mut chunks = [frame];
    if poll_once(stream.write_chunks(&mut chunks)).is_ready() {
        // This fails only if the peer stopped the reply half.
        drop(stream.finish());
        return connection.track_receipt(stream);
    }
    connection.shared().tasks.spawn(async move {
        if stream.write_chunks(&mut chunks).await.is_ok() {
            drop(stream.finish());
        }
    });
}

impl Drop for IncomingRequest {
    fn drop(&mut self) {
        self.reject(codes::REJECTED, ErrorCode::NoReply);
    }
}

impl fmt::Debug for IncomingRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IncomingRequest")
            .field("endpoint", &self.meta().endpoint)
            .field("connection", &self.connection.id())
            .finish_non_exhaustive()
    }
}

/// The receiving half of an exchange, on which a requester waits for the reply.
///
/// Dropping it before the reply arrives cancels the request by stopping the stream with CANCELED.
pub struct ReplyStream {
    stream: Option<RecvHalf>,
    connection: InUseGuard,
}

impl ReplyStream {
    pub(crate) fn new(stream: RecvHalf, connection: Connection) -> Self {
        Self {
            stream: Some(stream),
            connection: InUseGuard::new(connection),
        }
    }

    /// Waits for the start of the reply. There is no timeout.
    ///
    /// # Errors
    ///
    /// - The replier's error if it rejected the request.
    /// - [`Error::Indeterminate`] if the connection was lost, because the replier may have
    ///   processed the request.
    /// - [`Error::Protocol`] if the reply is malformed. The connection stays open.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the reply.
    pub async fn recv(self) -> Result<IncomingTransfer> {
        self.recv_detailed().await.map_err(Error::from)
    }

    /// Like [`ReplyStream::recv`], but the error includes the peer's stop reason.
    ///
    /// # Errors
    ///
    /// Same as [`ReplyStream::recv`]. Use [`TransferFailure::is_shutdown`] to distinguish a
    /// draining peer from one that rejected the request; both yield [`Error::Rejected`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`ReplyStream::recv`].
    pub async fn recv_detailed(mut self) -> Result<IncomingTransfer, TransferFailure> {
        let _awaited = self.connection.shared().awaited_answers.token();
        let max = self.connection.limits().max_header_bytes;
        let stream = self.stream.as_mut().expect("taken only below and on drop");
        let head = match read_reply(stream, max).await {
            Ok(head) => head,
            Err(failure) => return Err(self.transfer_failure(failure)),
        };
        match head {
            ReplyHead::Data(header, rest) => {
                // Decode before taking the stream, so that `Drop` stops it on an error.
                let mut header = match DataHeader::decode(&header) {
                    Ok(header) => header,
                    Err(error) => return Err(Error::Protocol(error.to_string()).into()),
                };
                let stream = self.stream.take().expect("the stream was read above");
                // A path in a reply header is ignored.
                header.endpoint = None;
                let meta = IncomingMeta::from_header(&header, &self.connection);
                let connection = Connection::clone(&self.connection);
                let reply = IncomingTransfer::new(connection, stream, rest, meta);
                Ok(reply.with_in_use(self.connection.clone()))
            }
            ReplyHead::Error(error) => Err(error.into()),
        }
    }

    fn transfer_failure(&mut self, failure: HeadError) -> TransferFailure {
        let stop = match &failure {
            HeadError::Recv(RecvError::Reset(code)) => Some(codes::stop_reason(*code)),
            _ => None,
        };
        let error = match failure {
            HeadError::Violation(reason) => Error::Protocol(reason),
            HeadError::Truncated => Error::Protocol("the reply ended inside its header".into()),
            HeadError::Recv(error) => {
                self.stream = None;
                match (self.connection.recv_error(error), stop) {
                    // A draining peer rejects the stream without reading it.
                    (Error::Canceled, Some(StopReason::ShuttingDown)) => Error::Rejected,
                    (Error::Canceled, _) => Error::Canceled,
                    _ => Error::Indeterminate,
                }
            }
        };
        TransferFailure::new(error, stop)
    }
}

impl Drop for ReplyStream {
    fn drop(&mut self) {
        if let Some(mut stream) = self.stream.take() {
            stream.stop(codes::CANCELED);
        }
    }
}

impl fmt::Debug for ReplyStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplyStream")
            .field("connection", &self.connection.id())
            .finish_non_exhaustive()
    }
}
