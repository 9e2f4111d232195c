//! An OTLP client for exporting traces over gRPC or HTTP.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use hyper::header::{CONTENT_TYPE, TE};
use hyper::{Request, StatusCode};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use prost::Message as _;
use tokio::time::timeout;
use weida_engine::config::ClientTlsConfig;
use weida_net::UrlError;
use weida_net::http::{
    BodyError, HttpClient, HttpEndpoint, HttpError, HttpOptions, HttpTls, URLS, read_body,
};

use crate::config::{Otlp, OtlpProtocol};

/// Timeout of one export, including connecting. This is OTLP's default.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
const GRPC_METHOD: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
const HTTP_PATH: &str = "/v1/traces";
/// Length of a gRPC message's prefix: the compression flag and the length.
const GRPC_PREFIX_BYTES: usize = 5;

/// An error while exporting spans.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExportError {
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error("the spans do not fit into a request")]
    TooLarge,
    #[error(transparent)]
    Request(#[from] HttpError),
    #[error("cannot read the response: {0}")]
    Body(BodyError),
    #[error("no response within {EXPORT_TIMEOUT:?}")]
    Timeout,
    #[error("the collector returned HTTP {0}")]
    Http(StatusCode),
    #[error("the collector returned gRPC status {0}")]
    Grpc(u8),
    #[error("the response is not gRPC")]
    NotGrpc,
}

/// A client that connects on first use and reuses its connection.
#[derive(Default)]
pub(super) struct OtlpClient(Option<(Arc<Otlp>, HttpClient)>);

impl OtlpClient {
    /// Exports spans, and returns how many of them the collector rejected.
    pub(super) async fn export(
        &mut self,
        config: &Arc<Otlp>,
        spans: &ExportTraceServiceRequest,
    ) -> Result<u64, ExportError> {
        let client = match self.0.take() {
            Some((current, client)) if Arc::ptr_eq(&current, config) => client,
            Some(_) | None => client_for(config)?,
        };
        let result = timeout(EXPORT_TIMEOUT, Box::pin(send(&client, config, spans))).await;
        let rejected = result.unwrap_or(Err(ExportError::Timeout))?;
        // After a failure, the next export uses a new connection.
        self.0 = Some((Arc::clone(config), client));
        Ok(rejected)
    }
}

fn client_for(config: &Otlp) -> Result<HttpClient, UrlError> {
    let url = &config.endpoint;
    let authority = url.authority().map_or("", |authority| authority.as_str());
    let server = URLS.parse_authority(authority, url.scheme_str() == Some("https"))?;
    let options = HttpOptions {
        tls: HttpTls::Standard(ClientTlsConfig {
            ca_file: config.ca_file.clone(),
            ..ClientTlsConfig::default()
        }),
        http2: config.protocol == OtlpProtocol::Grpc,
        ..HttpOptions::default()
    };
    Ok(HttpClient::new(HttpEndpoint::Url(server), options))
}

/// Returns `None` if the body or the path is too long.
fn encode(config: &Otlp, spans: &ExportTraceServiceRequest) -> Option<Request<Bytes>> {
    let mut body = Vec::new();
    let request = match config.protocol {
        OtlpProtocol::Grpc => {
            body.put_u8(0);
            body.put_u32(spans.encoded_len().try_into().ok()?);
            Request::post(GRPC_METHOD)
                .header(CONTENT_TYPE, "application/grpc")
                .header(TE, "trailers")
        }
        OtlpProtocol::HttpProtobuf => {
            let path = config.endpoint.path().trim_end_matches('/');
            let base = path.trim_end_matches(HTTP_PATH);
            Request::post(format!("{base}{HTTP_PATH}"))
                .header(CONTENT_TYPE, "application/x-protobuf")
        }
    };
    spans.encode(&mut body).ok()?;
    request.body(body.into()).ok()
}

async fn send(
    client: &HttpClient,
    config: &Otlp,
    spans: &ExportTraceServiceRequest,
) -> Result<u64, ExportError> {
    let request = encode(config, spans).ok_or(ExportError::TooLarge)?;
    let (head, incoming) = client.send_repeatable(request).await?.into_parts();
    if !head.status.is_success() {
        return Err(ExportError::Http(head.status));
    }
    let mut body = Vec::new();
    let mut prefix_bytes = 0;
    let trailers = read_body(incoming, MAX_RESPONSE_BYTES, &mut body).await;
    let trailers = trailers.map_err(ExportError::Body)?;
    if config.protocol == OtlpProtocol::Grpc {
        // An error response has no body, and has its status in the headers.
        let fields = trailers.unwrap_or(head.headers);
        let status = fields.get("grpc-status");
        match status.and_then(|value| value.to_str().ok()?.parse().ok()) {
            Some(0) => prefix_bytes = GRPC_PREFIX_BYTES,
            Some(code) => return Err(ExportError::Grpc(code)),
            None => return Err(ExportError::NotGrpc),
        }
    }
    let decoded = ExportTraceServiceResponse::decode(body.get(prefix_bytes..).unwrap_or_default());
    let partial = decoded.ok().and_then(|response| response.partial_success);
    Ok(partial.map_or(0, |partial| {
        u64::try_from(partial.rejected_spans).unwrap_or(0)
    }))
}
