//! The JSON requests for key sets and callouts.

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::uri::PathAndQuery;
use http::{Method, Request, StatusCode};
use weida_engine::config::{ClientTlsConfig, FilePath};
pub(crate) use weida_net::http::parse_url;
use weida_net::http::{
    BodyError, HttpClient, HttpEndpoint, HttpError, HttpOptions, HttpProxy, HttpTls, read_body,
};
use weida_net::{BrokerUrl, UrlError};

/// The largest response body.
const MAX_BODY_BYTES: usize = 256 * 1024;

/// The reason why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("cannot read the response: {0}")]
    Body(#[from] BodyError),
    #[error("the token contains characters that a header does not allow")]
    Token,
}

/// A URL that responds with JSON.
pub(crate) struct JsonEndpoint {
    /// The server's address, which is safe to log.
    pub(crate) server: BrokerUrl,
    target: PathAndQuery,
    client: HttpClient,
}

impl JsonEndpoint {
    pub(crate) fn new(url: &str, ca_file: Option<&FilePath>) -> Result<Self, UrlError> {
        let (server, target) = parse_url(url)?;
        let options = HttpOptions {
            tls: HttpTls::Broker(ClientTlsConfig {
                ca_file: ca_file.cloned(),
                ..ClientTlsConfig::default()
            }),
            // Without TLS, a proxy could read passwords and replace keys.
            proxy: if server.tls {
                HttpProxy::Environment
            } else {
                HttpProxy::Direct
            },
            ..HttpOptions::default()
        };
        Ok(Self {
            client: HttpClient::new(HttpEndpoint::Url(server.clone()), options),
            server,
            target,
        })
    }

    /// Posts a JSON body, or sends a GET request if there is none. The caller bounds the time.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection that it uses.
    pub(crate) async fn request(
        &self,
        json: Option<Bytes>,
        token: Option<&str>,
    ) -> Result<(StatusCode, Vec<u8>), RequestError> {
        let mut request = Request::new(json.clone().unwrap_or_default());
        *request.uri_mut() = self.target.clone().into();
        let mut accepted = HeaderValue::from_static("application/json");
        if json.is_some() {
            *request.method_mut() = Method::POST;
            (request.headers_mut()).insert(CONTENT_TYPE, accepted.clone());
        } else {
            // A GET request is rare, and a firewall may have silently dropped its last connection.
            self.client.reset();
            // Kubernetes serves its keys only as the first type (RFC 7517 §8.5).
            accepted = HeaderValue::from_static("application/jwk-set+json, application/json, */*");
        }
        let headers = request.headers_mut();
        headers.insert(ACCEPT, accepted);
        if let Some(token) = token {
            let value = format!("Bearer {token}").parse();
            headers.insert(AUTHORIZATION, value.or(Err(RequestError::Token))?);
        }
        let response = self.client.send_repeatable(request).await?;
        let status = response.status();
        let mut body = Vec::new();
        read_body(response.into_body(), MAX_BODY_BYTES, &mut body).await?;
        Ok((status, body))
    }
}
