//! `[telemetry]`: the log, and where spans go.

use hyper::Uri;
use rustls_pki_types::CertificateDer;

use crate::logging::LogFormat;

/// `[telemetry]`, without the audit log.
#[derive(Debug, Clone, PartialEq)]
pub struct Telemetry {
    /// Text for people or JSON lines. Default text.
    pub format: LogFormat,
    /// Filter as `tracing` writes it: `info`, `weida_mqtt=debug,info`. Default `info`.
    pub level: String,
    /// Lines that one place of the program may log in a second, in the long run. Default 10.
    pub lines_per_second: u32,
    /// `None`: no span is recorded.
    pub otlp: Option<Otlp>,
}

/// `telemetry.otlp`: a collector of spans.
#[derive(Debug, Clone, PartialEq)]
pub struct Otlp {
    /// `http://` or `https://`, with a host.
    pub endpoint: Uri,
    /// What is spoken there.
    pub protocol: OtlpProtocol,
    /// Share of the messages without a trace that begin one, from 0 to 1.
    pub sample_ratio: f64,
    /// Who vouches for it; `None`: the authorities of the system.
    pub anchors: Option<Vec<CertificateDer<'static>>>,
}

/// The transports of OTLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OtlpProtocol {
    /// `grpc`, usually at port 4317.
    Grpc,
    /// `http/protobuf`, usually at port 4318.
    HttpProtobuf,
}
