//! An OTLP client for exporting traces over gRPC or HTTP.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::{http1, http2};
use hyper::header::{CONTENT_TYPE, HOST, TE};
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use prost::Message as _;
use rustls_pki_types::ServerName;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use weida_bridge::config::ClientTlsConfig;

use crate::config::{Otlp, OtlpProtocol};

/// Timeout of one export, including connecting. This is OTLP's default.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
const GRPC_METHOD: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
const HTTP_PATH: &str = "/v1/traces";
/// Length of a gRPC message's prefix: the compression flag and the length.
const GRPC_PREFIX_BYTES: usize = 5;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error while exporting spans.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExportError {
    #[error("connection failed")]
    Connect(#[source] BoxError),
    #[error("the request was interrupted")]
    Interrupted(#[source] BoxError),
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
pub(super) struct OtlpClient(Option<Connection>);

impl OtlpClient {
    /// Exports spans, and returns how many of them the collector rejected.
    pub(super) async fn export(
        &mut self,
        config: &Arc<Otlp>,
        spans: &ExportTraceServiceRequest,
    ) -> Result<u64, ExportError> {
        let mut open = self
            .0
            .take()
            .filter(|connection| Arc::ptr_eq(&connection.config, config));
        let exported = async {
            loop {
                let is_reused = open.is_some();
                let mut connection = match open.take() {
                    Some(connection) => connection,
                    None => Connection::connect(config)
                        .await
                        .map_err(ExportError::Connect)?,
                };
                match connection.export(spans).await {
                    // The collector may have closed an idle connection, so retry on a new one.
                    Err(ExportError::Interrupted(_)) if is_reused => {}
                    result => return result.inspect(|_| self.0 = Some(connection)),
                }
            }
        };
        let result = timeout(EXPORT_TIMEOUT, Box::pin(exported)).await;
        result.unwrap_or(Err(ExportError::Timeout))
    }
}

struct Connection {
    config: Arc<Otlp>,
    sender: RequestSender,
    _driver: JoinSet<hyper::Result<()>>,
}

enum RequestSender {
    Grpc(http2::SendRequest<Full<Bytes>>),
    Http(http1::SendRequest<Full<Bytes>>),
}

impl Connection {
    async fn connect(config: &Arc<Otlp>) -> Result<Self, BoxError> {
        let url = &config.endpoint;
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_tls = url.scheme_str() == Some("https");
        let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let socket = weida_net::connect_tcp(host, port).await?;
        let stream = TokioIo::new(if is_tls {
            let name = ServerName::try_from(host.to_owned())?;
            Either::Left(tls(config).await?.connect(name, socket).await?)
        } else {
            Either::Right(socket)
        });
        let mut driver = JoinSet::new();
        let sender = match config.protocol {
            OtlpProtocol::Grpc => {
                let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
                driver.spawn(connection);
                RequestSender::Grpc(sender)
            }
            OtlpProtocol::HttpProtobuf => {
                let (sender, connection) = http1::handshake(stream).await?;
                driver.spawn(connection);
                RequestSender::Http(sender)
            }
        };
        Ok(Self {
            config: Arc::clone(config),
            sender,
            _driver: driver,
        })
    }

    async fn export(&mut self, spans: &ExportTraceServiceRequest) -> Result<u64, ExportError> {
        let response = self.send(spans).await.map_err(ExportError::Interrupted)?;
        let (head, body) = response.into_parts();
        if !head.status.is_success() {
            return Err(ExportError::Http(head.status));
        }
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(ExportError::Interrupted)?;
        let mut prefix_bytes = 0;
        if matches!(self.sender, RequestSender::Grpc(_)) {
            // An error response has no body, and has its status in the headers.
            let status = body.trailers().unwrap_or(&head.headers).get("grpc-status");
            match status.and_then(|value| value.to_str().ok()?.parse().ok()) {
                Some(0) => prefix_bytes = GRPC_PREFIX_BYTES,
                Some(code) => return Err(ExportError::Grpc(code)),
                None => return Err(ExportError::NotGrpc),
            }
        }
        let body = body.to_bytes();
        let decoded =
            ExportTraceServiceResponse::decode(body.get(prefix_bytes..).unwrap_or_default());
        let partial = decoded.ok().and_then(|response| response.partial_success);
        Ok(partial.map_or(0, |partial| {
            u64::try_from(partial.rejected_spans).unwrap_or(0)
        }))
    }

    async fn send(
        &mut self,
        spans: &ExportTraceServiceRequest,
    ) -> Result<hyper::Response<hyper::body::Incoming>, BoxError> {
        let url = &self.config.endpoint;
        let authority = url.authority().map_or("", |authority| authority.as_str());
        Ok(match &mut self.sender {
            RequestSender::Grpc(sender) => {
                let mut body = vec![0];
                body.put_u32(spans.encoded_len().try_into()?);
                spans.encode(&mut body)?;
                let scheme = url.scheme_str().unwrap_or("http");
                let request = Request::post(format!("{scheme}://{authority}{GRPC_METHOD}"))
                    .header(CONTENT_TYPE, "application/grpc")
                    .header(TE, "trailers")
                    .body(body.into())?;
                sender.ready().await?;
                sender.send_request(request).await?
            }
            RequestSender::Http(sender) => {
                let base = url.path().trim_end_matches('/').trim_end_matches(HTTP_PATH);
                let request = Request::post(format!("{base}{HTTP_PATH}"))
                    .header(HOST, authority)
                    .header(CONTENT_TYPE, "application/x-protobuf")
                    .body(spans.encode_to_vec().into())?;
                sender.ready().await?;
                sender.send_request(request).await?
            }
        })
    }
}

async fn tls(config: &Otlp) -> Result<TlsConnector, BoxError> {
    let files = ClientTlsConfig {
        ca_file: config.ca_file.clone(),
        ..ClientTlsConfig::default()
    };
    let alpn: &[&[u8]] = match config.protocol {
        OtlpProtocol::Grpc => &[b"h2"],
        OtlpProtocol::HttpProtobuf => &[],
    };
    let tls = spawn_blocking(move || weida_net::tls::client_config(Some(&files), alpn));
    Ok(Arc::new(tls.await??).into())
}
