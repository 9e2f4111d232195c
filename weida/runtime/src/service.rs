//! Requests and replies as [`tower_service::Service`]s. This needs the Cargo feature `tower`.
//!
//! A [`Requester`] is a service, and a [`Replier`] [serves](Replier::serve) one, so tower's
//! timeouts, limits and retries apply to both.
//!
//! ```
//! use std::time::Duration;
//!
//! use tower::{BoxError, ServiceBuilder, ServiceExt};
//! use weida::service::IncomingMessage;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), BoxError> {
//! # let runtime = weida::Runtime::new(weida::RuntimeConfig::default())?;
//! # let listener = runtime.listener();
//! # let _binding = listener.bind_inproc("service")?;
//! # let replier = listener.replier("/upper")?;
//! # let requester = runtime.requester(weida::Trust::by_address());
//! # requester.connect("weida+inproc://service/upper").await?;
//! let upper = ServiceBuilder::new()
//!     .timeout(Duration::from_secs(5))
//!     .service_fn(async |request: IncomingMessage| {
//!         Ok::<_, BoxError>(request.payload.to_ascii_uppercase())
//!     });
//! tokio::spawn(async move { replier.serve(1 << 20, upper).await });
//!
//! let reply = requester.oneshot("hello").await?;
//! assert_eq!(reply.payload, "HELLO");
//! # Ok(())
//! # }
//! ```

use std::fmt::Display;
use std::future::{pending, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tower_service::Service;
use weida_core::{Error, ErrorCode, Result};

use crate::connection::Connection;
use crate::endpoint::{Replier, Requester};
use crate::reader::{EndpointReader, ReadOrder, ReadPermit};
use crate::transfer::{IncomingMeta, IncomingRequest, TransferMeta, impl_message_accessors};

/// Maximum size of a reply that a [`Requester`] reads as a service, in bytes.
pub const MAX_REPLY_BYTES: usize = 64 << 20;
/// Number of calls of [`Replier::serve`] from which only a peer without one gets another.
const MAX_CALLS: usize = 256;
/// Maximum number of one peer's requests that are being read or answered.
const MAX_CALLS_PER_PEER: usize = MAX_CALLS / 2;
/// How long the connection of a requester may stall while its reply is written.
const REPLY_STALL_TIME: Duration = Duration::from_secs(30);

/// A request or a reply that has been read completely.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct IncomingMessage {
    /// The topic, headers, sender and other metadata.
    pub meta: IncomingMeta,
    /// The payload.
    pub payload: Bytes,
}

impl IncomingMessage {
    /// Returns the topic, headers, sender and other metadata.
    pub fn meta(&self) -> &IncomingMeta {
        &self.meta
    }

    fn bytes(&self) -> &Bytes {
        &self.payload
    }

    impl_message_accessors!();
}

/// A request or a reply to send. Bytes and strings convert to one without metadata.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct OutgoingMessage {
    /// The topic, headers and other metadata.
    pub meta: TransferMeta,
    /// The payload.
    pub payload: Bytes,
}

impl OutgoingMessage {
    /// Creates a message with metadata.
    #[must_use]
    pub fn new(meta: TransferMeta, payload: impl Into<Bytes>) -> Self {
        Self {
            meta,
            payload: payload.into(),
        }
    }
}

impl<T: Into<Bytes>> From<T> for OutgoingMessage {
    fn from(payload: T) -> Self {
        Self {
            meta: TransferMeta::default(),
            payload: payload.into(),
        }
    }
}

/// Sends a request like [`Requester::request_with`], and reads a reply of at most
/// [`MAX_REPLY_BYTES`]. The service is always ready. Dropping a call cancels its request.
impl<R: Into<OutgoingMessage>> Service<R> for Requester {
    type Response = IncomingMessage;
    type Error = Error;
    type Future = BoxFuture<'static, Result<IncomingMessage>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> Self::Future {
        let requester = self.clone();
        let request = request.into();
        Box::pin(async move {
            let mut reply = requester
                .request_with(request.meta, &request.payload)
                .await?;
            Ok(IncomingMessage {
                payload: reply.read_capped(MAX_REPLY_BYTES).await?.into(),
                meta: reply.meta().clone(),
            })
        })
    }
}

impl Replier {
    /// Answers requests with `service` until the runtime shuts down. The
    /// [module](crate::service) has an example.
    ///
    /// Calls run concurrently, in the task that awaits this method: up to 128 for one peer, and 256
    /// in total. Beyond that, each further peer still gets one. A call is dropped if its requester
    /// cancels. If it fails or panics, that is logged and its requester gets [`Error::NoReply`]. A
    /// request of more than `max_bytes` gets [`Error::Rejected`].
    ///
    /// [`Runtime::shutdown`](crate::Runtime::shutdown) waits for the running calls, so keep polling
    /// the future until then, for example in a task. To stop only this service, use
    /// [`serve_with_shutdown`](Self::serve_with_shutdown).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Runtime`] if `poll_ready` of the service fails.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the running calls, whose requesters get [`Error::NoReply`].
    pub fn serve<'a, S>(&self, max_bytes: usize, service: S) -> BoxFuture<'a, Result<()>>
    where
        S: Service<IncomingMessage> + Send + 'a,
        S::Future: Send,
        S::Response: Into<OutgoingMessage>,
        S::Error: Display,
    {
        self.serve_with_shutdown(max_bytes, service, pending::<()>())
    }

    /// Like [`serve`](Self::serve), but also ends after `signal` has completed. It then answers the
    /// requests that it has accepted, however long that takes. Meanwhile, new ones get
    /// [`Error::Rejected`], so their senders can safely retry them.
    ///
    /// Afterwards, drop the replier or shut the runtime down. Otherwise further requests wait for a
    /// reader.
    ///
    /// ```no_run
    /// # use weida::service::IncomingMessage;
    /// # async fn f(runtime: weida::Runtime, replier: weida::Replier) -> weida::Result<()> {
    /// let echo = tower::service_fn(async |request: IncomingMessage| {
    ///     Ok::<_, weida::Error>(request.payload_bytes())
    /// });
    /// replier.serve_with_shutdown(1 << 20, echo, tokio::signal::ctrl_c()).await?;
    /// runtime.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`serve`](Self::serve).
    ///
    /// # Cancel safety
    ///
    /// Same as [`serve`](Self::serve).
    pub fn serve_with_shutdown<'a, S>(
        &self,
        max_bytes: usize,
        service: S,
        signal: impl Future + Send + 'a,
    ) -> BoxFuture<'a, Result<()>>
    where
        S: Service<IncomingMessage> + Send + 'a,
        S::Future: Send,
        S::Response: Into<OutgoingMessage>,
        S::Error: Display,
    {
        // Without the box, the compiler cannot prove that a task which serves a tower stack is
        // `Send`.
        Box::pin(
            self.clone()
                .answer_all(max_bytes, service, signal.map(drop)),
        )
    }

    async fn answer_all<S>(
        self,
        max_bytes: usize,
        mut service: S,
        signal: impl Future<Output = ()>,
    ) -> Result<()>
    where
        S: Service<IncomingMessage>,
        S::Response: Into<OutgoingMessage>,
        S::Error: Display,
    {
        let mut reader = EndpointReader::new(ReadOrder::Any, MAX_CALLS_PER_PEER);
        let mut calls = FuturesUnordered::new();
        let mut signal = pin!(signal);
        let mut is_stopping = false;
        while !(is_stopping && calls.is_empty() && reader.is_empty()) {
            let is_full = calls.len() >= MAX_CALLS;
            let replier = &self;
            let accept = move || async move {
                loop {
                    let mut request = replier.accept().await?;
                    if !is_stopping {
                        return Ok((request.take_body(), request));
                    }
                    request.refuse_for_shutdown();
                }
            };
            let next = async {
                let ready = poll_fn(|cx| service.poll_ready(cx).map_err(service_failure));
                ready.await?;
                // Receiving fails only when the runtime has shut down.
                Ok::<_, Error>(reader.next(max_bytes, is_full, accept).await.ok())
            };
            let read = tokio::select! {
                biased;
                () = &mut signal, if !is_stopping => {
                    is_stopping = true;
                    continue;
                }
                Some(()) = calls.next() => continue,
                read = next => read?,
            };
            let Some(read) = read else {
                return Ok(());
            };
            let (request, permit) = read.context;
            let Ok(payload) = read.payload else {
                request.refuse(ErrorCode::Rejected).await;
                continue;
            };
            let connection = read.transfer.connection_handle().clone();
            let meta = read.transfer.meta().clone();
            let message = IncomingMessage { meta, payload };
            match catch_unwind(AssertUnwindSafe(|| service.call(message))) {
                Ok(call) => calls.push(answer(request, permit, connection, call)),
                Err(_) => log_panic(),
            }
        }
        // These would get NO_REPLY when the replier is dropped, which leaves their outcome unknown.
        while let Some(Ok(request)) = self.accept().now_or_never() {
            request.refuse_for_shutdown();
        }
        Ok(())
    }
}

/// Logs a panic of the service. The panic hook has already reported its message.
fn log_panic() {
    tracing::error!("the service panicked while it answered a request");
}

fn service_failure(error: impl Display) -> Error {
    Error::Runtime(format!("the service has failed: {error}"))
}

async fn answer<R: Into<OutgoingMessage>, E: Display>(
    request: IncomingRequest,
    _permit: Option<ReadPermit>,
    connection: Connection,
    call: impl Future<Output = Result<R, E>>,
) {
    let call = async {
        let failed = |error: E| tracing::warn!(%error, "failed to answer a request");
        call.await.map(R::into).map_err(failed)
    };
    let reply: Result<OutgoingMessage, ()> = tokio::select! {
        biased;
        reply = AssertUnwindSafe(call).catch_unwind() => match reply {
            Ok(reply) => reply,
            Err(_) => return log_panic(),
        },
        () = request.canceled() => return,
    };
    // Dropping the request sends NO_REPLY.
    let Ok(reply) = reply else { return };
    let written = request.respond_with(reply.meta, &reply.payload);
    if let Some(Err(error)) = connection.unless_stalled(REPLY_STALL_TIME, written).await {
        tracing::debug!(%error, "failed to send a reply");
    }
}
