//! Sends the requests of one route to one server, and keeps track of the server's health.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, PROXY_AUTHORIZATION};
use http::response::Parts;
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use parking_lot::Mutex;
use tokio::time::timeout;
use weida_engine::Completer;
use weida_engine::config::ClientTlsConfig;
use weida_engine::metrics::{Counter, MetricsScope};
use weida_net::http::{
    BodyError, HttpClient, HttpEndpoint, HttpError, HttpOptions, HttpTls, full_body, read_body,
};
use weida_net::oauth::{Token, TokenSource};
use weida_net::{BrokerUrl, Disconnect};

use super::response::describe;
use super::secrets::{RequestSecrets, RoutePath};
use crate::codec::compression::gzip;
use crate::config::broker::{Compression, Server};
use crate::metrics;

/// The counters of one broker.
#[derive(Debug, Default)]
pub(crate) struct ClientMetrics {
    /// By the first digit of the status code, from 2 to 5.
    responses: [Counter; 4],
    timeouts: Counter,
    lost: Counter,
    connections: Counter,
}

impl ClientMetrics {
    /// Creates the series in `scope`, which has the `broker` label.
    pub(crate) fn new(scope: &MetricsScope) -> Self {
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
pub(crate) struct BodyLimit {
    pub(crate) bytes: usize,
    pub(crate) time: Duration,
    /// Whether the body may be displayed although the status is a success.
    pub(crate) may_be_quoted: bool,
}

impl BodyLimit {
    /// For a body that is read only to quote an error and to reuse the connection.
    pub(crate) const IGNORED: Self = Self {
        bytes: 64 << 10,
        time: Duration::from_millis(500),
        may_be_quoted: false,
    };
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) head: Parts,
    /// The part of the body that has arrived.
    pub(crate) body: Vec<u8>,
    /// Whether the body is complete, or `None` if reading it timed out.
    pub(crate) body_result: Option<Result<(), BodyError>>,
    /// The secrets of the request, unless it was successful and is not quoted.
    pub(crate) secrets: RequestSecrets,
    /// Where redirects have led, or why this one was not followed. It may contain secrets.
    pub(crate) redirect_note: Option<String>,
}

/// What a client may reveal, and where it may connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Trust {
    /// Whether the server gets the configured headers, the login and the client certificate.
    pub(super) gets_credentials: bool,
    /// Whether the server must have a public address.
    pub(super) is_public_only: bool,
}

/// Sends requests to one server. The caller limits how many it sends at once.
pub(crate) struct Client {
    pub(crate) server: Arc<Server>,
    pub(crate) url: BrokerUrl,
    pub(crate) http: HttpClient,
    pub(super) trust: Trust,
    /// How many requests in a row found the server unavailable, and its last answer.
    unavailable: Mutex<Option<(u32, String)>>,
    metrics: Arc<ClientMetrics>,
}

impl Client {
    pub(crate) fn new(server: Arc<Server>, url: &BrokerUrl, metrics: Arc<ClientMetrics>) -> Self {
        let trust = Trust {
            gets_credentials: true,
            is_public_only: false,
        };
        Self::with_trust(server, url, trust, metrics)
    }

    /// Creates a client that shares this one's connections, and has its own view of the server's health.
    pub(crate) fn for_route(&self, route: Option<Completer>) -> Self {
        Self {
            server: Arc::clone(&self.server),
            url: self.url.clone(),
            http: self.http.for_route(route),
            trust: self.trust,
            unavailable: Mutex::default(),
            metrics: Arc::clone(&self.metrics),
        }
    }

    /// Creates a client for the target of a redirect.
    pub(super) fn redirected(&self, url: &BrokerUrl, trust: Trust) -> Self {
        let server = Arc::clone(&self.server);
        Self::with_trust(server, url, trust, Arc::clone(&self.metrics))
    }

    fn with_trust(
        server: Arc<Server>,
        url: &BrokerUrl,
        trust: Trust,
        metrics: Arc<ClientMetrics>,
    ) -> Self {
        let mut tls = server.tls.clone().unwrap_or_default();
        if !trust.gets_credentials {
            // The other keys identify the gateway, or describe the configured server.
            tls = ClientTlsConfig {
                ca_file: tls.ca_file,
                ..ClientTlsConfig::default()
            };
        }
        let options = HttpOptions {
            tls: HttpTls::Broker(tls),
            proxy: server.proxy.clone(),
            is_public_only: trust.is_public_only,
            http2: false,
            title_case_headers: true,
            connect_timeout: server.connect_timeout,
            response_timeout: server.request_timeout,
            connections: metrics.connections.clone(),
        };
        Self {
            http: HttpClient::new(HttpEndpoint::Url(url.clone()), options),
            url: url.clone(),
            trust,
            unavailable: Mutex::default(),
            server,
            metrics,
        }
    }

    /// Sends a request and reads its response. If the server rejects the OAuth token, sends the
    /// request once more with a new one.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection. The request may have arrived.
    pub(crate) async fn send(
        &self,
        mut request: Request<Bytes>,
        path: RoutePath<'_>,
        limit: BodyLimit,
    ) -> Result<Response, HttpError> {
        if !self.trust.gets_credentials {
            // The message's headers go too, because they name its sender and include `headers.set`.
            request.headers_mut().clear();
            return Box::pin(self.send_once(request, None, path, limit)).await;
        }
        if self.server.compression == Compression::Gzip
            && !request.body().is_empty()
            && !request.headers().contains_key(CONTENT_ENCODING)
            && let Ok(body) = gzip(request.body().clone()).await
        {
            *request.body_mut() = body;
            (request.headers_mut()).insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        match &self.server.tokens {
            None => self.send_once(request, None, path, limit).await,
            Some(tokens) => Box::pin(self.send_with_token(request, tokens, path, limit)).await,
        }
    }

    async fn send_with_token(
        &self,
        request: Request<Bytes>,
        tokens: &TokenSource,
        path: RoutePath<'_>,
        limit: BodyLimit,
    ) -> Result<Response, HttpError> {
        let token = tokens.token().await.map_err(HttpError::Connect)?;
        let response = self
            .send_once(request.clone(), Some(&token), path, limit)
            .await?;
        if response.head.status != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        tokens.reject(&token);
        let renewed = tokens.token().await.map_err(HttpError::Connect)?;
        if renewed.secret == token.secret {
            Ok(response)
        } else {
            self.send_once(request, Some(&renewed), path, limit).await
        }
    }

    async fn send_once(
        &self,
        mut request: Request<Bytes>,
        token: Option<&Token>,
        path: RoutePath<'_>,
        limit: BodyLimit,
    ) -> Result<Response, HttpError> {
        let target = request.uri().clone();
        let mut fields = self.server.fields();
        let bearer = token.map(|token| format!("Bearer {}", token.secret.expose()));
        if let Some(Ok(mut bearer)) = bearer.map(HeaderValue::try_from) {
            bearer.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, bearer.clone());
            Arc::make_mut(&mut fields).insert(AUTHORIZATION, bearer);
        }
        let response = self.http.send(request.map(full_body)).await;
        let response = response.inspect_err(|error| match error {
            HttpError::Connect(_) => {}
            HttpError::Lost { .. } => _ = self.metrics.lost.inc(),
            HttpError::TimedOut(_) => {
                self.metrics.timeouts.inc();
                self.record(Some("no response within `http.request_timeout`".into()));
            }
        })?;
        let (head, incoming) = response.into_parts();
        self.metrics.responses[usize::from(head.status.as_u16() / 100).clamp(2, 5) - 2].inc();
        let mut body = Vec::new();
        let read = timeout(limit.time, read_body(incoming, limit.bytes, &mut body));
        let body_result = read.await.ok().map(|result| result.map(drop));
        let secrets = if head.status.is_success() && !limit.may_be_quoted {
            RequestSecrets::default()
        } else {
            if let Some(login) = self.http.proxy_authorization() {
                Arc::make_mut(&mut fields).insert(PROXY_AUTHORIZATION, login);
            }
            let query = target.query().unwrap_or(&self.server.query);
            RequestSecrets::new(&self.server.path, query, &fields).with_path(path)
        };
        self.record(
            matches!(head.status.as_u16(), 502..=504)
                .then(|| describe(head.status, &head.headers, &body, &secrets)),
        );
        Ok(Response {
            head,
            body,
            body_result,
            secrets,
            redirect_note: None,
        })
    }

    /// Sends `OPTIONS` to the broker's URL, to find out whether the server answers requests.
    pub(crate) async fn probe(&self) -> Result<StatusCode, Disconnect> {
        let Server { path, query, .. } = &*self.server;
        let target = if query.is_empty() {
            path.clone()
        } else {
            format!("{path}?{query}")
        };
        let target = target.try_into().unwrap_or_default();
        Ok(self.send_empty(Method::OPTIONS, target).await?.head.status)
    }

    /// Sends a request with the login and without a body, within `connect_timeout`.
    pub(crate) async fn send_empty(
        &self,
        method: Method,
        target: Uri,
    ) -> Result<Response, Disconnect> {
        let mut request = Request::new(Bytes::new());
        *request.method_mut() = method;
        *request.uri_mut() = target;
        request.headers_mut().clone_from(&self.server.fields());
        // Some proxies refuse a POST without a length.
        if request.method() == Method::POST {
            request
                .headers_mut()
                .insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
        let send = Box::pin(self.send(request, RoutePath::default(), BodyLimit::IGNORED));
        match timeout(self.server.connect_timeout, send).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(HttpError::Connect(cause) | HttpError::Lost { cause, .. })) => Err(cause),
            Ok(Err(HttpError::TimedOut(_))) | Err(_) => Err(Disconnect::TIMED_OUT),
        }
    }

    /// Records the result of a request. `answer` is set if it found the server unavailable.
    fn record(&self, answer: Option<String>) {
        let mut unavailable = self.unavailable.lock();
        let count = unavailable.as_ref().map_or(0, |(count, _)| *count);
        *unavailable = answer.map(|answer| (count.saturating_add(1), answer));
    }

    /// If at least `requests` in a row found the server unavailable, returns its last answer and
    /// resets the connections, so that the next request resolves the host name again.
    pub(crate) fn take_outage(&self, requests: u32) -> Option<String> {
        let (_, answer) = (self.unavailable.lock()).take_if(|(count, _)| *count >= requests)?;
        self.http.reset();
        Some(answer)
    }
}
