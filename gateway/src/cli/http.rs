//! Blocking HTTP requests to the admin API, over TCP, TLS or a Unix socket.

use std::fmt;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use http_body_util::BodyExt as _;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE};
use hyper::{Request, Response, StatusCode, Uri};
use tokio::time::{Instant, timeout, timeout_at};
use weida_engine::config::ClientTlsConfig;
use weida_net::http::{
    self, HttpClient, HttpEndpoint, HttpOptions, HttpProxy, HttpTls, ResponseBody, URLS, full_body,
};

use super::CONNECTION_OPTIONS;
use crate::admin::recipient;

/// The time limit of a request. A reload responds only when it has finished.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest silence of a stream. The gateway sends a line every 10 seconds.
const STREAM_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 8 << 20;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The status code and body of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HttpResponse {
    pub(super) status: u16,
    pub(super) body: String,
}

/// The reason why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum HttpError {
    #[error("invalid URL {url:?}: expected http://HOST:PORT or https://HOST:PORT")]
    Url { url: String },
    #[error("request to {endpoint} failed")]
    Request { endpoint: String, source: BoxError },
    #[error("another gateway is running at {endpoint}")]
    OtherGateway { endpoint: String },
}

/// The optional headers of a request.
#[derive(Clone, Copy)]
pub(super) struct Headers<'a> {
    pub(super) token: Option<&'a str>,
    /// The value of [`recipient::HEADER`].
    pub(super) recipient: Option<&'a str>,
}

/// The TLS arguments for an `https` URL.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TlsFiles {
    /// CA certificates (PEM) that verify the gateway's certificate. Required for an https URL.
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(help_heading = CONNECTION_OPTIONS)]
    ca_file: Option<PathBuf>,
    /// Client certificate (PEM) to authenticate with instead of a token.
    #[arg(long, global = true, value_name = "FILE", requires = "key_file")]
    #[arg(help_heading = CONNECTION_OPTIONS)]
    cert_file: Option<PathBuf>,
    /// Private key (PEM) of the client certificate.
    #[arg(long, global = true, value_name = "FILE", requires = "cert_file")]
    #[arg(help_heading = CONNECTION_OPTIONS)]
    key_file: Option<PathBuf>,
}

impl TlsFiles {
    /// Returns each option with its value.
    pub(super) const fn options(&self) -> [(&'static str, &Option<PathBuf>); 3] {
        [
            ("--ca-file", &self.ca_file),
            ("--cert-file", &self.cert_file),
            ("--key-file", &self.key_file),
        ]
    }
}

/// The location of an admin API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AdminEndpoint {
    /// `http://HOST:PORT` or `https://HOST:PORT`.
    Url(String, TlsFiles),
    Socket(PathBuf),
}

impl AdminEndpoint {
    fn client(&self) -> Result<HttpClient, BoxError> {
        let mut options = HttpOptions {
            // The address is usually this machine's own, and a proxy must not see the admin token.
            proxy: HttpProxy::Direct,
            ..HttpOptions::default()
        };
        let endpoint = match self {
            Self::Socket(path) => HttpEndpoint::Unix(path.clone()),
            Self::Url(url, files) => {
                let url = URLS.parse(url)?;
                if url.tls && files.ca_file.is_none() {
                    return Err("an https URL requires `--ca-file`".into());
                }
                options.tls = HttpTls::Standard(ClientTlsConfig {
                    ca_file: files.ca_file.clone().map(Into::into),
                    cert_file: files.cert_file.clone().map(Into::into),
                    key_file: files.key_file.clone().map(Into::into),
                    ..ClientTlsConfig::default()
                });
                HttpEndpoint::Url(url)
            }
        };
        Ok(HttpClient::new(endpoint, options))
    }
}

impl fmt::Display for AdminEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(url, _) => f.write_str(url),
            Self::Socket(path) => path.display().fmt(f),
        }
    }
}

/// A request method.
#[derive(Debug, Clone, Copy)]
pub(super) enum Method<'a> {
    Get,
    /// A POST request with a JSON body, which may be empty.
    Post(&'a str),
    /// An empty POST request that reads or discards any number of messages, and so may take long.
    Discard,
    Delete,
}

/// Sends one request on a new connection. Must not be called from an async task.
pub(super) fn request(
    endpoint: &AdminEndpoint,
    method: Method<'_>,
    path: &str,
    headers: Headers<'_>,
) -> Result<HttpResponse, HttpError> {
    exchange(endpoint, method, path, headers, read_body)
}

/// Sends a GET request, and passes each line of the response to `on_line` until that breaks.
/// Returns the whole response instead if its status is an error. Must not be called from an async
/// task.
pub(super) fn read_lines<T>(
    endpoint: &AdminEndpoint,
    path: &str,
    headers: Headers<'_>,
    mut on_line: impl FnMut(&[u8]) -> ControlFlow<T>,
) -> Result<Result<T, HttpResponse>, HttpError> {
    let read = async |mut response: Response<ResponseBody>, deadline| {
        if !response.status().is_success() {
            return read_body(response, deadline).await.map(Err);
        }
        let mut line = Vec::new();
        while line.len() <= MAX_RESPONSE_BYTES {
            let frame = timeout(STREAM_TIMEOUT, response.body_mut().frame()).await;
            let frame = frame.map_err(|_| format!("no data for {STREAM_TIMEOUT:?}"))?;
            let frame = frame.ok_or("the gateway closed the stream")??;
            let data = frame.into_data().unwrap_or_default();
            for part in data.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(part);
                if part.ends_with(b"\n") {
                    if let ControlFlow::Break(result) = on_line(&line) {
                        return Ok(Ok(result));
                    }
                    line.clear();
                }
            }
        }
        Err("a line of the response is too long".into())
    };
    exchange(endpoint, Method::Get, path, headers, read)
}

/// Sends a request, and calls `read` with the response and the request's deadline.
fn exchange<T>(
    endpoint: &AdminEndpoint,
    method: Method<'_>,
    path: &str,
    headers: Headers<'_>,
    read: impl AsyncFnOnce(Response<ResponseBody>, Instant) -> Result<T, BoxError>,
) -> Result<T, HttpError> {
    if let AdminEndpoint::Url(url, _) = endpoint {
        host(url)?;
    }
    let (request, body) = match method {
        Method::Get => (Request::get(path), ""),
        Method::Delete => (Request::delete(path), ""),
        Method::Discard => (
            Request::post(path).header(CONTENT_TYPE, "application/json"),
            "",
        ),
        Method::Post(body) => {
            let request = Request::post(path).header(CONTENT_TYPE, "application/json");
            (request, body)
        }
    };
    let mut request = request.header(CONNECTION, "close");
    if let Some(ids) = headers.recipient {
        request = request.header(recipient::HEADER, ids);
    }
    if let Some(token) = headers.token {
        request = request.header(AUTHORIZATION, format!("Bearer {token}"));
    }
    let run = || -> Result<Option<T>, BoxError> {
        let request = request.body(full_body(body.to_owned().into()))?;
        let client = endpoint.client()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let result = runtime.block_on(async {
            let limit = match method {
                Method::Discard => crate::admin::DISCARD_TIMEOUT,
                Method::Get | Method::Post(_) | Method::Delete => REQUEST_TIMEOUT,
            };
            let deadline = Instant::now() + limit;
            let response = timeout_at(deadline, Box::pin(client.send(request))).await;
            let response = response.map_err(|_| format!("no response within {limit:?}"))??;
            if response.status() == StatusCode::MISDIRECTED_REQUEST {
                return Ok(None);
            }
            read(response, deadline).await.map(Some)
        });
        // Dropping the runtime would wait for a name lookup that hangs.
        runtime.shutdown_background();
        result
    };
    let result = run();
    let endpoint = endpoint.to_string();
    match result {
        Ok(Some(output)) => Ok(output),
        Ok(None) => Err(HttpError::OtherGateway { endpoint }),
        Err(source) => Err(HttpError::Request { endpoint, source }),
    }
}

async fn read_body(
    response: Response<ResponseBody>,
    deadline: Instant,
) -> Result<HttpResponse, BoxError> {
    let status = response.status();
    let mut body = Vec::new();
    let read = http::read_body(response.into_body(), MAX_RESPONSE_BYTES, &mut body);
    let read = timeout_at(deadline, read).await;
    read.map_err(|_| "the response did not end in time")??;
    Ok(HttpResponse {
        status: status.as_u16(),
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}

/// Returns the `HOST:PORT` of an admin URL. The URL must have only a scheme, a host and a port.
pub(super) fn host(url: &str) -> Result<&str, HttpError> {
    let is_host_and_port = |authority: &&str| {
        let uri = Uri::builder().authority(*authority).build();
        uri.is_ok_and(|uri| {
            uri.port_u16().is_some_and(|port| port != 0)
                && uri.host().is_some_and(|host| !host.is_empty())
                && !authority.contains('@')
        })
    };
    url.strip_prefix("http://")
        .or_else(|| url.strip_prefix("https://"))
        .map(|rest| rest.strip_suffix('/').unwrap_or(rest))
        .filter(is_host_and_port)
        .ok_or_else(|| HttpError::Url {
            url: url.to_owned(),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_only_a_scheme_a_host_and_a_port() {
        assert_eq!(host("http://a:1/").unwrap(), "a:1");
        assert_eq!(host("https://[::1]:7480").unwrap(), "[::1]:7480");
        for url in [
            "ftp://a:1",
            "a:1",
            "http://",
            "http://a",
            "http://:1",
            "http://a:0",
            "http://::1:1",
            "http://a:1/b",
            "http://u@a:1",
            "http://a b:1",
        ] {
            assert!(host(url).is_err(), "{url}");
        }
    }
}
