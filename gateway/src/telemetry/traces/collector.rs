//! One connection to a collector, and the one call that OTLP has for traces: over gRPC, or as a POST.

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

/// For one export, the dial included; OTLP's default.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Of an answer.
const MAX_ANSWER_BYTES: usize = 64 << 10;
const GRPC_METHOD: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
const HTTP_PATH: &str = "/v1/traces";
/// In front of a message of gRPC: whether it is compressed, and its length.
const GRPC_PREFIX_BYTES: usize = 5;

type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why a collector took nothing.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExportError {
    #[error("connection failed")]
    Dial(#[source] Cause),
    #[error("the request was interrupted")]
    Broken(#[source] Cause),
    #[error("no response within {EXPORT_TIMEOUT:?}")]
    Silent,
    #[error("the collector returned HTTP {0}")]
    Http(StatusCode),
    #[error("the collector returned gRPC status {0}")]
    Grpc(u8),
    #[error("the response is not gRPC")]
    NoGrpc,
}

/// Dials when there is something to say.
#[derive(Default)]
pub(super) struct Collector(Option<Connection>);

impl Collector {
    /// Says how many of the spans the collector rejected.
    pub(super) async fn export(
        &mut self,
        config: &Arc<Otlp>,
        spans: &ExportTraceServiceRequest,
    ) -> Result<u64, ExportError> {
        let mut open = self.0.take().filter(|it| Arc::ptr_eq(&it.config, config));
        let exported = async {
            loop {
                let is_old = open.is_some();
                let mut connection = match open.take() {
                    Some(connection) => connection,
                    None => Connection::dial(config).await.map_err(ExportError::Dial)?,
                };
                match connection.export(spans).await {
                    // A collector closes what was quiet for long.
                    Err(ExportError::Broken(_)) if is_old => {}
                    answer => return answer.inspect(|_| self.0 = Some(connection)),
                }
            }
        };
        let answer = timeout(EXPORT_TIMEOUT, Box::pin(exported)).await;
        answer.unwrap_or(Err(ExportError::Silent))
    }
}

struct Connection {
    config: Arc<Otlp>,
    requests: Requests,
    _driver: JoinSet<hyper::Result<()>>,
}

enum Requests {
    Grpc(http2::SendRequest<Full<Bytes>>),
    Http(http1::SendRequest<Full<Bytes>>),
}

impl Connection {
    async fn dial(config: &Arc<Otlp>) -> Result<Self, Cause> {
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
        let requests = match config.protocol {
            OtlpProtocol::Grpc => {
                let (requests, driven) = http2::handshake(TokioExecutor::new(), stream).await?;
                driver.spawn(driven);
                Requests::Grpc(requests)
            }
            OtlpProtocol::HttpProtobuf => {
                let (requests, driven) = http1::handshake(stream).await?;
                driver.spawn(driven);
                Requests::Http(requests)
            }
        };
        Ok(Self {
            config: Arc::clone(config),
            requests,
            _driver: driver,
        })
    }

    async fn export(&mut self, spans: &ExportTraceServiceRequest) -> Result<u64, ExportError> {
        let answer = self.ask(spans).await.map_err(ExportError::Broken)?;
        let (head, body) = answer.into_parts();
        if !head.status.is_success() {
            return Err(ExportError::Http(head.status));
        }
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await;
        let body = body.map_err(ExportError::Broken)?;
        let mut prefix_bytes = 0;
        if matches!(self.requests, Requests::Grpc(_)) {
            // A refusal has no body, and its status in the head.
            let status = body.trailers().unwrap_or(&head.headers).get("grpc-status");
            match status.and_then(|it| it.to_str().ok()?.parse().ok()) {
                Some(0) => prefix_bytes = GRPC_PREFIX_BYTES,
                Some(code) => return Err(ExportError::Grpc(code)),
                None => return Err(ExportError::NoGrpc),
            }
        }
        let body = body.to_bytes();
        let said = ExportTraceServiceResponse::decode(body.get(prefix_bytes..).unwrap_or_default());
        let partly = said.ok().and_then(|it| it.partial_success);
        Ok(partly.map_or(0, |it| u64::try_from(it.rejected_spans).unwrap_or(0)))
    }

    async fn ask(
        &mut self,
        spans: &ExportTraceServiceRequest,
    ) -> Result<hyper::Response<hyper::body::Incoming>, Cause> {
        let url = &self.config.endpoint;
        let authority = url.authority().map_or("", |it| it.as_str());
        Ok(match &mut self.requests {
            Requests::Grpc(requests) => {
                let mut body = vec![0];
                body.put_u32(spans.encoded_len().try_into()?);
                spans.encode(&mut body)?;
                let scheme = url.scheme_str().unwrap_or("http");
                let request = Request::post(format!("{scheme}://{authority}{GRPC_METHOD}"))
                    .header(CONTENT_TYPE, "application/grpc")
                    .header(TE, "trailers")
                    .body(body.into())?;
                requests.ready().await?;
                requests.send_request(request).await?
            }
            Requests::Http(requests) => {
                let base = url.path().trim_end_matches('/').trim_end_matches(HTTP_PATH);
                let request = Request::post(format!("{base}{HTTP_PATH}"))
                    .header(HOST, authority)
                    .header(CONTENT_TYPE, "application/x-protobuf")
                    .body(spans.encode_to_vec().into())?;
                requests.ready().await?;
                requests.send_request(request).await?
            }
        })
    }
}

async fn tls(config: &Otlp) -> Result<TlsConnector, Cause> {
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
