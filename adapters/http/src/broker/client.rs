//! A pool of HTTP/1.1 connections to one server.
//!
//! A connection has no task of its own. The request that uses it drives it, and an idle connection
//! is polled again, which reveals a close by the server, before it is reused.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::header::HOST;
use http::response::Parts;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tower::{Service, ServiceBuilder};
use weida_bridge::adapter::ComponentError;
use weida_bridge::config::files;
use weida_bridge::metrics::{Counter, MetricsScope};
use weida_net::{BrokerUrl, Disconnect, DisconnectKind, Stream};

use super::config::Server;
use super::response::describe;
use crate::body::{self, BodyError};
use crate::metrics;

/// How long an unused connection stays open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// A connection of this age is not used again, so that busy routes follow changes of DNS records and
/// client certificates.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(60);
/// How long a used connection may take to become ready for the next request.
const READY_TIMEOUT: Duration = Duration::from_millis(100);
/// The largest response head.
const MAX_HEAD_BYTES: usize = 128 << 10;

/// The counters of one broker.
#[derive(Debug, Default)]
pub(super) struct ClientMetrics {
    /// By the first digit of the status code, from 2 to 5.
    responses: [Counter; 4],
    timeouts: Counter,
    lost: Counter,
    connections: Counter,
}

impl ClientMetrics {
    /// Creates the series in `scope`, which has the `broker` label.
    pub(super) fn new(scope: &MetricsScope) -> Self {
        let requests = |result: &str| {
            scope
                .with_label("result", result)
                .counter(&metrics::REQUESTS)
        };
        Self {
            responses: ["2xx", "3xx", "4xx", "5xx"].map(requests),
            timeouts: requests("timeout"),
            lost: requests("lost"),
            connections: scope.counter(&metrics::CONNECTIONS),
        }
    }
}

/// How much of a response's body is read, and for how long.
#[derive(Debug, Clone, Copy)]
pub(super) struct BodyLimit {
    pub(super) bytes: usize,
    pub(super) time: Duration,
}

impl BodyLimit {
    /// For a body that is read only to quote an error and to reuse the connection.
    pub(super) const IGNORED: Self = Self {
        bytes: 64 << 10,
        time: Duration::from_millis(500),
    };
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) head: Parts,
    /// The part of the body that has arrived.
    pub(super) body: Vec<u8>,
    /// Whether the body is complete, or `None` if reading it timed out.
    pub(super) body_result: Option<Result<(), BodyError>>,
}

/// The reason why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// The request was not sent.
    #[error(transparent)]
    Connect(#[from] Disconnect),
    #[error("the server did not respond within {0:?}; see `http.request_timeout`")]
    TimedOut(Duration),
    #[error(
        "the connection ended without a response: {}",
        ComponentError::from(error)
    )]
    Lost {
        error: hyper::Error,
        was_reused: bool,
    },
}

#[derive(Debug)]
struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    driver: Driver,
    opened: Instant,
    last_used: Option<Instant>,
}

/// The I/O half of a connection. `None` once the connection has ended.
#[derive(Debug)]
struct Driver(Option<Box<http1::Connection<TokioIo<Stream>, Full<Bytes>>>>);

impl Driver {
    /// Does the connection's I/O until `future` completes.
    async fn run<F: Future>(&mut self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|cx| {
            // An error also reaches `future`, at the latest when the connection is dropped.
            self.0
                .take_if(|connection| Pin::new(connection).poll(cx).is_ready());
            future.as_mut().poll(cx)
        })
        .await
    }
}

/// Sends requests to one server. The caller limits how many it sends at once.
pub(super) struct Client {
    pub(super) server: Arc<Server>,
    pub(super) url: BrokerUrl,
    host: HeaderValue,
    /// The TLS settings, and the revision of their files. All connections share them, and can
    /// resume each other's TLS sessions.
    tls: Mutex<Option<(TlsConnector, u64)>>,
    /// The most recently used connection is last.
    idle: Mutex<Vec<Connection>>,
    /// How many requests in a row found the server unavailable, and its last answer.
    unavailable: Mutex<Option<(u32, String)>>,
    metrics: Arc<ClientMetrics>,
}

impl Client {
    pub(super) fn new(server: Arc<Server>, url: &BrokerUrl, metrics: Arc<ClientMetrics>) -> Self {
        let text = url.to_string();
        let host = text.split_once("://").unwrap_or_default().1;
        let host = host
            .strip_suffix(if url.tls { ":443" } else { ":80" })
            .unwrap_or(host);
        Self {
            host: crate::headers::value(host),
            url: url.clone(),
            idle: Mutex::default(),
            unavailable: Mutex::default(),
            server,
            tls: Mutex::default(),
            metrics,
        }
    }

    /// Returns the TLS settings. Reads their files if they have changed.
    fn tls(&self) -> Result<(TlsConnector, ServerName<'static>), ComponentError> {
        let config = self.server.tls.as_ref();
        let name = config.and_then(|tls| tls.server_name.as_deref());
        let name = ServerName::try_from(name.unwrap_or(&self.url.host).to_owned())?;
        let paths = config.map(|tls| [&tls.ca_file, &tls.cert_file, &tls.key_file]);
        let revision = files::revision(paths.into_iter().flatten().filter_map(Option::as_deref));
        let mut cached = self.tls.lock();
        let current = cached.take().filter(|(_, loaded)| *loaded == revision);
        let connector = match current {
            Some((connector, _)) => connector,
            None => Arc::new(weida_net::tls::broker_config(config, &[b"http/1.1"])?).into(),
        };
        Ok((cached.insert((connector, revision)).0.clone(), name))
    }

    /// Opens a TCP connection, and performs the TLS handshake if the URL requires one.
    pub(super) async fn dial(&self) -> Result<Stream, Disconnect> {
        let tls = self.url.tls.then(|| self.tls()).transpose();
        let tls = tls.map_err(|error| {
            let reason = "failed to load the TLS files for this broker";
            Disconnect::new(DisconnectKind::Tls, reason)
                .with_detail(error)
                .broken()
        })?;
        let dial = async {
            let socket = weida_net::connect_tcp(&self.url.host, self.url.port).await?;
            let Some((connector, name)) = tls else {
                return Ok(Stream::Tcp(socket));
            };
            match connector.connect(name, socket).await {
                Ok(stream) => Ok(Stream::Tls(Box::new(stream))),
                Err(error) => Err(Disconnect::from_tls_error(&error)),
            }
        };
        weida_net::with_timeout(self.server.connect_timeout, Box::pin(dial)).await
    }

    async fn connect(&self) -> Result<Connection, Disconnect> {
        let stream = TokioIo::new(self.dial().await?);
        self.metrics.connections.inc();
        let mut builder = http1::Builder::new();
        builder
            .title_case_headers(true)
            .max_buf_size(MAX_HEAD_BYTES);
        let (sender, driver) = builder
            .handshake(stream)
            .await
            .map_err(|error| lost(&error))?;
        Ok(Connection {
            sender,
            driver: Driver(Some(Box::new(driver))),
            opened: Instant::now(),
            last_used: None,
        })
    }

    /// Returns an idle connection that is still open, or else a new one.
    async fn checkout(&self) -> Result<Connection, Disconnect> {
        loop {
            let Some(mut connection) = self.idle.lock().pop() else {
                return Box::pin(self.connect()).await;
            };
            let ready = connection.driver.run(connection.sender.ready());
            if let Ok(Ok(())) = timeout(READY_TIMEOUT, ready).await {
                return Ok(connection);
            }
        }
    }

    /// Sends a request and reads its response.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection. The request may have arrived.
    pub(super) async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
        limit: BodyLimit,
    ) -> Result<Response, SendError> {
        let fields = request.headers_mut();
        fields.entry(HOST).or_insert_with(|| self.host.clone());
        let (mut connection, response) = loop {
            let mut connection = self.checkout().await?;
            let was_reused = connection.last_used.is_some();
            let exchange = ServiceBuilder::new()
                .timeout(self.server.request_timeout)
                .service_fn(|request| {
                    let response = connection.sender.try_send_request(request);
                    response.map(Ok::<_, Infallible>)
                })
                .call(request);
            let error = match connection.driver.run(exchange).await.ok() {
                Some(Ok(response)) => break (connection, response),
                Some(Err(mut error)) => match error.take_message() {
                    // The server closed the idle connection before the request was written.
                    Some(unsent) if was_reused => {
                        request = unsent;
                        continue;
                    }
                    Some(_) => return Err(lost(&error.into_error()).into()),
                    None => {
                        self.metrics.lost.inc();
                        let error = error.into_error();
                        SendError::Lost { error, was_reused }
                    }
                },
                None => {
                    self.metrics.timeouts.inc();
                    self.record(Some("no response within `http.request_timeout`".into()));
                    SendError::TimedOut(self.server.request_timeout)
                }
            };
            // The cause probably affects the idle connections too.
            self.idle.lock().clear();
            return Err(error);
        };
        let (head, mut incoming) = response.into_parts();
        self.metrics.responses[usize::from(head.status.as_u16() / 100).clamp(2, 5) - 2].inc();
        let mut body = Vec::new();
        let read = connection
            .driver
            .run(body::read(&mut incoming, limit.bytes, &mut body));
        let body_result = timeout(limit.time, read).await.ok();
        self.record(
            matches!(head.status.as_u16(), 502..=504)
                .then(|| describe(head.status, &head.headers, &body)),
        );
        let now = Instant::now();
        if matches!(body_result, Some(Ok(())))
            && connection.driver.0.is_some()
            && now < connection.opened + MAX_CONNECTION_AGE
        {
            connection.last_used = Some(now);
            self.idle.lock().push(connection);
        }
        Ok(Response {
            head,
            body,
            body_result,
        })
    }

    /// Sends `OPTIONS` to the broker's URL, to find out whether the server answers requests.
    pub(super) async fn probe(&self) -> Result<StatusCode, Disconnect> {
        let Server { path, query, .. } = &*self.server;
        let target = match query.is_empty() {
            true => path.clone(),
            false => format!("{path}?{query}"),
        };
        let mut request = Request::new(Full::default());
        *request.method_mut() = Method::OPTIONS;
        *request.uri_mut() = target.try_into().unwrap_or_default();
        request.headers_mut().clone_from(&self.server.fields());
        let send = Box::pin(self.send(request, BodyLimit::IGNORED));
        match timeout(self.server.connect_timeout, send).await {
            Ok(Ok(response)) => Ok(response.head.status),
            Ok(Err(SendError::Connect(disconnect))) => Err(disconnect),
            Ok(Err(SendError::Lost { error, .. })) => Err(lost(&error)),
            Ok(Err(SendError::TimedOut(_))) | Err(_) => Err(Disconnect::TIMED_OUT),
        }
    }

    /// Records the result of a request. `answer` is set if it found the server unavailable.
    fn record(&self, answer: Option<String>) {
        let mut unavailable = self.unavailable.lock();
        let count = unavailable.as_ref().map_or(0, |(count, _)| *count);
        *unavailable = answer.map(|answer| (count.saturating_add(1), answer));
    }

    /// If at least `requests` in a row found the server unavailable, returns its last answer and
    /// closes the idle connections, so that the next request resolves the host name again.
    pub(super) fn take_outage(&self, requests: u32) -> Option<String> {
        let (_, answer) = (self.unavailable.lock()).take_if(|(count, _)| *count >= requests)?;
        self.idle.lock().clear();
        Some(answer)
    }

    /// Closes the connections that have not been used for a while.
    pub(super) fn close_idle(&self, now: Instant) {
        let is_recent = |used: Instant| now < used + IDLE_TIMEOUT;
        let mut idle = self.idle.lock();
        idle.retain(|connection| connection.last_used.is_some_and(is_recent));
    }
}

/// Describes a server that accepts connections but does not answer requests.
fn lost(error: &hyper::Error) -> Disconnect {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref());
    let is_tls = |cause: &&io::Error| {
        let inner = cause.get_ref();
        inner.is_some_and(|inner| inner.is::<tokio_rustls::rustls::Error>())
    };
    let (kind, reason) = match cause.filter(is_tls) {
        Some(cause) => return Disconnect::from_tls_error(cause),
        None if error.is_parse() => (
            DisconnectKind::ProtocolError,
            "the server's response is not valid HTTP/1.1; check the scheme and port of `url`",
        ),
        None => (
            DisconnectKind::Lost,
            "the server closes connections without a response",
        ),
    };
    Disconnect::new(kind, reason).with_detail(ComponentError::from(error))
}
