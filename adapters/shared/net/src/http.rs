//! The HTTP client of the gateway and its adapters.
//!
//! ```text
//! HttpClient -> tower layers -> hyper-util's pool -> connector (TCP, proxy, TLS, Unix socket)
//! ```
//!
//! The client follows no redirects itself; see [`Redirect`]. Only [`HttpClient::send_repeatable`] can send a request twice.

mod body;
mod connector;
mod demand;
mod redirect;
mod upload;

use std::convert::Infallible;
use std::error::Error;
use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT};
use hyper::http::Extensions;
use hyper::http::uri::PathAndQuery;
use hyper::{Request, Response, Uri};
use hyper_util::client::legacy::connect::{
    CaptureConnection, Connected, Connection, capture_connection,
};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};
use tower::ServiceBuilder;
use tower::util::BoxCloneSyncService;
use tracing::debug;
use weida_engine::adapter::ComponentError;
use weida_engine::metrics::Counter;
use weida_engine::{BoxFuture, Completer};

pub use self::body::{BodyError, RequestBody, ResponseBody, full_body, read_body};
use self::connector::HttpConnector;
pub use self::connector::{HttpEndpoint, HttpProxy, HttpTls};
use self::demand::{CountedStream, Demand};
use self::redirect::FromPrivateAddress;
pub use self::redirect::Redirect;
use self::upload::{UploadPermit, UploadQueue};
use crate::socket::MAX_UNSENT;
use crate::{
    BrokerUrl, Disconnect, DisconnectKind, Progress, Socket, UrlError, UrlSyntax, split_url,
};

/// The syntax of a server's origin: an `http://` or `https://` URL without a path.
pub const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "http",
    plain_port: 80,
    tls_scheme: "https",
    tls_port: 443,
    has_path: false,
    websocket: None,
};

const AGENT: HeaderValue =
    HeaderValue::from_static(concat!("weida-gateway/", env!("CARGO_PKG_VERSION")));
/// A connection that was unused for this long is not used again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// A connection of this age is not used again, so that a busy client follows changes of DNS records
/// and client certificates.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(60);
/// The largest HTTP/1.1 response head.
const MAX_HEAD_BYTES: usize = 128 << 10;
/// The most header fields in that head.
const MAX_HEADERS: usize = 1000;

/// Splits an `http://` or `https://` URL into its origin, and its path with the query.
///
/// # Errors
///
/// Returns the first problem with `url`.
pub fn parse_url(url: &str) -> Result<(BrokerUrl, PathAndQuery), UrlError> {
    let (origin, target) = split_url(url);
    let server = URLS.parse(origin)?;
    let target = format!("/{}", target.strip_prefix('/').unwrap_or(target));
    Ok((server, target.parse().or(Err(UrlError::Trailing))?))
}

/// The settings of an [`HttpClient`].
#[derive(Debug, SmartDefault)]
pub struct HttpOptions {
    /// The TLS settings for an `https` URL.
    pub tls: HttpTls,
    /// The forward proxy for a URL.
    pub proxy: HttpProxy,
    /// Whether to connect only to public addresses. The client then resolves the host name itself, also
    /// if it uses a proxy.
    pub is_public_only: bool,
    /// Whether to use HTTP/2 without negotiation, as gRPC does, instead of HTTP/1.1.
    pub http2: bool,
    /// Whether to write `Content-Type` instead of `content-type`, which some servers require.
    pub title_case_headers: bool,
    /// The time limit for opening a connection. By default, the caller bounds the time.
    #[default(Duration::MAX)]
    pub connect_timeout: Duration,
    /// The time limit for the response's head. It starts when the request has left, or stops moving.
    /// By default, the caller bounds the time.
    #[default(Duration::MAX)]
    pub response_timeout: Duration,
    /// Counts the connections that are opened for requests.
    pub connections: Counter,
}

/// The reason why a request has no response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The request was not sent.
    #[error(
        "cannot connect: {}{}",
        .0.reason,
        .0.detail.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default()
    )]
    Connect(Disconnect),
    /// [`HttpOptions::response_timeout`] has passed. The request may have arrived.
    #[error("the server did not respond within {0:?}")]
    TimedOut(Duration),
    /// The connection ended, or the response was invalid. The request may have arrived.
    #[error(
        "the connection ended without a response: {}",
        cause.detail.as_deref().unwrap_or(cause.reason)
    )]
    Lost {
        /// The state of the server, if this happens to every request.
        cause: Disconnect,
        /// Whether the connection had served a request, so the server may have closed it as idle.
        was_reused: bool,
    },
}

/// A client for one server.
///
/// It opens a connection only if it has fewer than it has requests, so a caller limits the
/// connections by limiting its concurrent requests. They close when the client, those that
/// [share](Self::for_route) them, and the bodies of their responses have been dropped.
#[derive(Debug)]
pub struct HttpClient {
    /// The scheme and the authority that the pool sees.
    origin: Uri,
    /// The default `Host`. HTTP/2 has none.
    host: Option<HeaderValue>,
    options: Arc<HttpOptions>,
    pool: Arc<Pool>,
    uploads: UploadQueue,
    /// The route whose status shows the progress of large requests.
    route: Option<Completer>,
}

impl HttpClient {
    /// Creates a client. It connects on its first request.
    #[must_use]
    pub fn new(endpoint: HttpEndpoint, options: HttpOptions) -> Self {
        let endpoint = Arc::new(endpoint);
        let options = Arc::new(options);
        let mut origin = endpoint.origin();
        let pool = Pool::new(&endpoint, &options);
        let host = match origin.authority() {
            Some(authority) if !options.http2 => HeaderValue::from_str(authority.as_str()).ok(),
            _ => None,
        };
        if host.is_some() && pool.connector.forwarding_proxy().is_none() {
            // The pool does not send this origin, but hashes it bytewise several times per request.
            origin = Uri::from_static("http://a");
        }
        Self {
            origin,
            host,
            pool: Arc::new(pool),
            uploads: UploadQueue::new(),
            route: None,
            options,
        }
    }

    /// Creates a client that shares this one's connections, so that an idle one serves any route.
    /// The route's status shows the progress of large requests.
    #[must_use]
    pub fn for_route(&self, route: Option<Completer>) -> Self {
        Self {
            origin: self.origin.clone(),
            host: self.host.clone(),
            options: Arc::clone(&self.options),
            pool: Arc::clone(&self.pool),
            uploads: UploadQueue::new(),
            route,
        }
    }

    /// Opens a connection and closes it again, without a request.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be reached, or if the TLS handshake fails.
    pub async fn check_reachable(&self) -> Result<(), Disconnect> {
        self.pool.connector.connect().await.map(drop)
    }

    /// Returns whether the client connects through a proxy.
    #[must_use]
    pub fn has_proxy(&self) -> bool {
        self.pool.connector.has_proxy()
    }

    /// Returns whether a proxy receives the requests, so that a response may be the proxy's own.
    #[must_use]
    pub fn is_forwarded(&self) -> bool {
        self.pool.connector.forwarding_proxy().is_some()
    }

    /// Returns the `Proxy-Authorization` that requests carry, which a response may repeat.
    #[must_use]
    pub fn proxy_authorization(&self) -> Option<HeaderValue> {
        self.pool.connector.proxy_authorization()
    }

    /// Makes later requests use new connections, which resolve the host name and read the TLS files
    /// again. The next request closes the idle connections, and the others close after their response.
    pub fn reset(&self) {
        let mut served = self.pool.served.lock();
        self.pool.connector.reset();
        served
            .drain(..)
            .for_each(|(connection, _)| retire(&connection));
    }

    /// Sends a request at most once, and returns when the response's head has arrived. Of the
    /// request's URI, only the path and the query are used. `Host` and `User-Agent` have defaults.
    ///
    /// # Errors
    ///
    /// The variant says whether the request may have arrived. A failure of a connection or of TLS
    /// also [resets](Self::reset) the client, because its cause probably affects the others.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future resets its HTTP/1.1 connection. The request may have arrived.
    pub fn send(
        &self,
        request: Request<RequestBody>,
    ) -> BoxFuture<'_, Result<Response<ResponseBody>, HttpError>> {
        // Without the box, every crate that awaits the future would compile hyper's client again.
        Box::pin(self.exchange(request))
    }

    async fn exchange(
        &self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<ResponseBody>, HttpError> {
        let pool = Arc::clone(&self.pool);
        let bytes = usize::try_from(request.body().size_hint().lower()).unwrap_or(usize::MAX);
        let permit = self.uploads.acquire(bytes).await;
        let started_at = Instant::now();
        let counted = pool.demand.count_request();
        let connection = capture_connection(&mut request);
        let response = pool.client.request(self.add_origin_and_agent(request));
        let mut open = OpenRequest {
            response: pin!(demand::in_request(response)),
            connection: &connection,
            shares_connection: self.options.http2,
            is_answered: false,
        };
        let result = tokio::select! {
            biased;
            result = &mut open.response => result.map_err(|error| classify(&error)),
            error = self.time_out(connection.clone(), permit, bytes, started_at) => Err(error),
        };
        let mut response = result.inspect_err(|error| self.record_failure(&connection, error))?;
        open.is_answered = true;
        self.uploads.on_response(bytes, started_at.elapsed());
        if let Some(usage) = response.extensions_mut().remove::<Arc<Usage>>() {
            self.record_use(connection.clone(), &usage);
            if response.status().is_redirection() && self.pool.connector.is_private(usage.peer) {
                response.extensions_mut().insert(FromPrivateAddress);
            }
        }
        // The request lasts, and keeps its connection open, until the body is dropped.
        let hold_connection = move |error| {
            _ = (&pool, &counted);
            error
        };
        Ok(response.map(|body| body.map_err(hold_connection).boxed()))
    }

    /// Completes when the response to a request of `bytes` is overdue. Releases `permit` as soon as the
    /// request has left.
    async fn time_out(
        &self,
        mut connection: CaptureConnection,
        permit: Option<UploadPermit<'_>>,
        bytes: usize,
        started_at: Instant,
    ) -> HttpError {
        // The time starts with the connection, so that a slow dial counts as "not sent".
        drop(connection.wait_for_connection_metadata().await);
        let limit = self.options.response_timeout;
        let mut overdue = pin!(response_overdue(&connection, limit));
        tokio::select! {
            () = release_when_sent(permit, &connection, started_at) => overdue.await,
            () = &mut overdue => {}
            never = self.report_upload(&connection, bytes) => match never {},
        }
        HttpError::TimedOut(limit)
    }

    /// Stops using the connections that the cause of `error` may affect.
    fn record_failure(&self, connection: &CaptureConnection, error: &HttpError) {
        // A server that refuses one more connection still serves the open ones.
        if matches!(error, HttpError::Connect(cause) if cause.kind != DisconnectKind::Tls) {
            return;
        }
        retire(connection);
        self.reset();
    }

    /// Reports to the route that a body of `bytes` is leaving over `connection`.
    async fn report_upload(&self, connection: &CaptureConnection, bytes: usize) -> Infallible {
        if bytes >= MAX_UNSENT
            && let Some(route) = &self.route
            && let Some(progress) = progress(connection)
        {
            return progress.report_uploads(route.clone()).await;
        }
        pending().await
    }

    /// Sends a request that the server may receive twice. If a reused connection ends without a
    /// response, the server has probably closed it as idle, and the request is sent once more.
    ///
    /// # Errors
    ///
    /// See [`send`](Self::send).
    pub async fn send_repeatable(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<ResponseBody>, HttpError> {
        match self.send(request.clone().map(full_body)).await {
            Err(HttpError::Lost { was_reused, cause }) if was_reused => {
                debug!(%cause, "reused HTTP connection ended, sending the request again");
                self.send(request.map(full_body)).await
            }
            result => result,
        }
    }

    /// Records that a connection has served a request, and retires it if it is too old.
    fn record_use(&self, connection: CaptureConnection, usage: &Usage) {
        if usage.opened.elapsed() >= MAX_CONNECTION_AGE {
            retire(&connection);
        }
        if !usage.has_served.swap(true, Ordering::Relaxed) {
            let mut served = self.pool.served.lock();
            if usage.resets != self.pool.connector.resets() {
                return retire(&connection);
            }
            served.retain(|(_, is_open)| is_open.strong_count() > 0);
            served.push((connection, Weak::clone(&usage.is_open)));
        }
    }

    fn add_origin_and_agent(&self, mut request: Request<RequestBody>) -> Request<RequestBody> {
        let mut parts = self.origin.clone().into_parts();
        let target = request.uri().path_and_query().cloned();
        parts.path_and_query = Some(target.unwrap_or_else(|| PathAndQuery::from_static("/")));
        *request.uri_mut() = Uri::from_parts(parts).expect("the URI has all three parts");
        request.headers_mut().entry(USER_AGENT).or_insert(AGENT);
        if let Some(host) = &self.host {
            let field = request.headers_mut().entry(HOST);
            field.or_insert_with(|| host.clone());
        }
        if let Some(login) = self.proxy_authorization() {
            request.headers_mut().insert(PROXY_AUTHORIZATION, login);
        }
        request
    }
}

/// The connections of a client.
#[derive(Debug)]
struct Pool {
    client: Client<BoxCloneSyncService<Uri, TokioIo<CountedStream>, Disconnect>, RequestBody>,
    connector: Arc<HttpConnector>,
    demand: Demand,
    /// The connections that have served a request since the last reset, and whether each is open.
    served: Mutex<Vec<(CaptureConnection, Weak<()>)>>,
    _tasks: DropGuard,
}

impl Pool {
    fn new(endpoint: &Arc<HttpEndpoint>, options: &Arc<HttpOptions>) -> Self {
        let connector = Arc::new(HttpConnector::new(endpoint, options));
        let demand = Demand::default();
        let tasks = CancellationToken::new();
        // The pool clones the service twice for each request.
        let shared = Arc::new((Arc::clone(&connector), demand.clone(), Arc::clone(options)));
        let connect = ServiceBuilder::new()
            .map_response(TokioIo::new)
            .service_fn(move |_: Uri| {
                let shared = Arc::clone(&shared);
                async move {
                    let (connector, demand, options) = &*shared;
                    let counted = demand.wait_to_connect().await;
                    let counted = counted.ok_or(Disconnect::SHUTDOWN)?;
                    let resets = connector.resets();
                    let stream = connector.connect().await?;
                    options.connections.inc();
                    let is_forwarded = connector.forwarding_proxy().is_some();
                    Ok(CountedStream::new(stream, counted, resets, is_forwarded))
                }
            });
        // The pool retries a request only if no byte of it was written.
        let client = Client::builder(PoolExecutor(tasks.clone()))
            .set_host(false)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http1_max_buf_size(MAX_HEAD_BYTES)
            // A server that responds has executed the request. Rejecting the response for a flaw
            // that curl and browsers accept would make the caller repeat the request forever.
            .http1_max_headers(MAX_HEADERS)
            .http1_allow_spaces_after_header_name_in_responses(true)
            .http1_allow_obsolete_multiline_headers_in_responses(true)
            .http1_ignore_invalid_headers_in_responses(true)
            .http1_title_case_headers(options.title_case_headers)
            .http2_only(options.http2)
            .build(BoxCloneSyncService::new(connect));
        Self {
            client,
            connector,
            demand,
            served: Mutex::default(),
            _tasks: tasks.drop_guard(),
        }
    }
}

/// Runs the tasks of a pool until the pool is dropped.
#[derive(Clone)]
struct PoolExecutor(CancellationToken);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for PoolExecutor {
    #[expect(clippy::disallowed_methods, reason = "the pool cancels its tasks")]
    fn execute(&self, task: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

/// The history of a connection. The pool attaches it to each response and error.
struct Usage {
    opened: Instant,
    has_served: AtomicBool,
    /// The number of resets before the connection was opened.
    resets: u64,
    is_open: Weak<()>,
    progress: Option<Progress>,
    /// The address of the server, or of the proxy.
    peer: Option<IpAddr>,
}

fn progress(connection: &CaptureConnection) -> Option<Progress> {
    let mut extras = Extensions::new();
    connection
        .connection_metadata()
        .as_ref()?
        .get_extras(&mut extras);
    extras.get::<Arc<Usage>>()?.progress.clone()
}

/// A request that waits for its response.
///
/// Dropping it unanswered gives up its connection, because the caller may send the request again and
/// continue with newer ones.
struct OpenRequest<'a, F> {
    /// When this future ends, hyper shuts the socket down in order. It is only borrowed, so the
    /// compiler ensures that the connection is given up before that.
    response: Pin<&'a mut F>,
    connection: &'a CaptureConnection,
    /// Whether other requests use the connection at the same time.
    shares_connection: bool,
    is_answered: bool,
}

impl<F> Drop for OpenRequest<'_, F> {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }
        match progress(self.connection) {
            Some(progress) if self.shares_connection => progress.give_up(),
            // hyper would write the rest of the request before it drops the socket.
            Some(progress) => progress.abort(),
            None => {}
        }
    }
}

/// Holds `permit` until the request that started at `since` has left.
async fn release_when_sent(
    permit: Option<UploadPermit<'_>>,
    connection: &CaptureConnection,
    since: Instant,
) {
    if permit.is_some()
        && let Some(progress) = progress(connection)
    {
        progress.flushed(since).await;
    }
}

/// Completes when the request on `connection` has not moved for `limit`.
async fn response_overdue(connection: &CaptureConnection, limit: Duration) {
    let queued_at = Instant::now();
    sleep(limit).await;
    let progress = progress(connection).unwrap_or_default();
    while Instant::now() < progress.answer_deadline(queued_at, limit) {
        sleep_until(progress.answer_deadline(queued_at, limit)).await;
    }
}

/// Makes the pool close a connection instead of using it again.
fn retire(connection: &CaptureConnection) {
    if let Some(connected) = &*connection.connection_metadata() {
        connected.poison();
    }
}

impl Connection for CountedStream {
    fn connected(&self) -> Connected {
        let connected = Connected::new().proxy(self.is_forwarded);
        connected.extra(Arc::new(Usage {
            opened: Instant::now(),
            has_served: AtomicBool::new(false),
            resets: self.resets,
            is_open: Arc::downgrade(&self.is_open),
            progress: self.stream.socket().map(|socket| socket.progress().clone()),
            peer: self.stream.socket().and_then(Socket::peer_ip),
        }))
    }
}

fn find_cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    std::iter::successors(Some(error), |&error| error.source()).find_map(<dyn Error>::downcast_ref)
}

/// Decides whether a request that has failed may have arrived.
fn classify(error: &legacy::Error) -> HttpError {
    if let Some(disconnect) = find_cause::<Disconnect>(error) {
        return HttpError::Connect(disconnect.clone());
    }
    let protocol_error = find_cause::<hyper::Error>(error);
    let is_tls = |cause: &&io::Error| cause.get_ref().is_some_and(|e| e.is::<rustls::Error>());
    let detail = ComponentError::from(error.source().unwrap_or(error));
    let cause = match find_cause(error).filter(is_tls) {
        Some(cause) => Disconnect::from_tls_error(cause),
        None if protocol_error.is_some_and(hyper::Error::is_parse) => Disconnect::new(
            DisconnectKind::ProtocolError,
            "the server's response is not valid HTTP/1.1; check the scheme and port of `url`",
        )
        .with_detail(detail),
        None => Disconnect::new(
            DisconnectKind::Lost,
            "the server closes connections without a response",
        )
        .with_detail(detail),
    };
    // hyper reports a request as canceled only if it has not started to write it.
    if protocol_error.is_some_and(hyper::Error::is_canceled) {
        return HttpError::Connect(cause);
    }
    let Some(connected) = error.connect_info() else {
        return HttpError::Connect(cause);
    };
    let mut extras = Extensions::new();
    connected.get_extras(&mut extras);
    let usage = extras.get::<Arc<Usage>>();
    let was_reused = usage.is_some_and(|usage| usage.has_served.load(Ordering::Relaxed));
    HttpError::Lost { cause, was_reused }
}
