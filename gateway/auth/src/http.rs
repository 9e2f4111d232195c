//! The HTTP/1.1 client for key sets and callouts. It follows no redirects.

use std::pin::Pin;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use weida_bridge::config::ClientTlsConfig;
use weida_net::{BrokerUrl, Disconnect, Stream, UrlError, UrlSyntax};

/// The largest response body.
const MAX_BODY_BYTES: usize = 256 * 1024;

const SYNTAX: UrlSyntax = UrlSyntax {
    plain_scheme: "http",
    plain_port: 80,
    tls_scheme: "https",
    tls_port: 443,
    has_path: false,
    websocket: None,
};

/// An `http://` or `https://` URL.
pub(crate) struct Endpoint {
    server: BrokerUrl,
    host: HeaderValue,
    target: PathAndQuery,
}

/// The reason why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("cannot connect: {}", .0.to_string().replace("broker", "server"))]
    Connect(Disconnect),
    #[error(transparent)]
    Protocol(#[from] hyper::Error),
    #[error("cannot read the response: {0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("the token contains characters that a header does not allow")]
    Token,
}

/// A client for one URL. It keeps at most as many connections as it had concurrent requests.
pub(crate) struct HttpClient {
    endpoint: Endpoint,
    tls: ClientTlsConfig,
    idle: Mutex<Vec<Connection>>,
}

/// A connection that is driven by the request that uses it, and so needs no task.
struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// `None` once the connection has ended.
    driver: Option<Pin<Box<Driver>>>,
}

type Driver = http1::Connection<TokioIo<Stream>, Full<Bytes>>;

impl Endpoint {
    pub(crate) fn parse(url: &str) -> Result<Self, UrlError> {
        let start = url.find("://").map_or(0, |index| index + 3);
        let end = url[start..].find('/').map_or(url.len(), |end| start + end);
        let target = if end == url.len() { "/" } else { &url[end..] };
        Ok(Self {
            server: SYNTAX.parse(&url[..end])?,
            host: url[start..end].parse().or(Err(UrlError::Host))?,
            target: target.parse().or(Err(UrlError::Trailing))?,
        })
    }

    /// Returns whether requests would cross a network without TLS.
    pub(crate) fn is_exposed(&self) -> bool {
        !self.server.tls && !self.server.is_loopback()
    }
}

impl HttpClient {
    pub(crate) fn new(url: &str, tls: ClientTlsConfig) -> Result<Self, UrlError> {
        Ok(Self {
            endpoint: Endpoint::parse(url)?,
            tls,
            idle: Mutex::default(),
        })
    }

    /// Returns the server's address, which is safe to log.
    pub(crate) const fn server(&self) -> &BrokerUrl {
        &self.endpoint.server
    }

    /// Posts a JSON body, or sends a GET request if there is none. The caller bounds the time.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection that it uses.
    pub(crate) async fn request(
        &self,
        json: Option<Bytes>,
        token: Option<&str>,
    ) -> Result<(StatusCode, Bytes), HttpError> {
        let mut request = Request::new(Full::new(json.clone().unwrap_or_default()));
        *request.uri_mut() = self.endpoint.target.clone().into();
        let media_type = HeaderValue::from_static("application/json");
        if json.is_some() {
            *request.method_mut() = Method::POST;
            (request.headers_mut()).insert(CONTENT_TYPE, media_type.clone());
        }
        let headers = request.headers_mut();
        headers.insert(HOST, self.endpoint.host.clone());
        headers.insert(ACCEPT, media_type);
        if let Some(token) = token {
            let value = format!("Bearer {token}").parse();
            headers.insert(AUTHORIZATION, value.or(Err(HttpError::Token))?);
        }

        // The server may have closed an idle connection, so a failure there is retried once. A GET
        // request is rare, and a firewall may have silently dropped its previous connection.
        let idle = self.idle.lock().pop().filter(|_| json.is_some());
        if let Some(connection) = idle
            && let Ok(response) = self.send(connection, request.clone()).await
        {
            return Ok(response);
        }
        let stream = weida_net::dial(self.server(), Some(&self.tls), &[]).await;
        let stream = TokioIo::new(stream.map_err(HttpError::Connect)?);
        let (sender, driver) = http1::handshake(stream).await?;
        let driver = Some(Box::pin(driver));
        self.send(Connection { sender, driver }, request).await
    }

    async fn send(
        &self,
        mut connection: Connection,
        request: Request<Full<Bytes>>,
    ) -> Result<(StatusCode, Bytes), HttpError> {
        let Connection { sender, driver } = &mut connection;
        let exchange = async {
            sender.ready().await?;
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
            Ok::<_, HttpError>((head.status, body.map_err(HttpError::Body)?.to_bytes()))
        };
        let drive = async {
            if let Some(running) = driver {
                // The exchange reports the same error.
                drop(running.await);
            }
            *driver = None;
            std::future::pending().await
        };
        let response = tokio::select! {
            response = exchange => response?,
            never = drive => never,
        };
        if connection.driver.is_some() {
            self.idle.lock().push(connection);
        }
        Ok(response)
    }
}
