//! Reads and validates the `[telemetry]` table: the log, the audit log and the trace collector.

use std::path::{Path, PathBuf};

use hyper::Uri;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::{LevelFilter, ParseError};
use weida_engine::config::{Count, Diagnostics, FilePath, MIB, Ratio, Section};
use weida_engine::report;

use crate::names::warn_unused;

/// The size at which the audit log is rotated.
const AUDIT_ROTATE_BYTES: u64 = 64 * MIB;

/// Logs and traces.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct TelemetryTable {
    /// The log, which is written to standard error.
    log: LogTable,
    /// The audit log of changes and rejected requests. Each JSON line has the SHA-256 of the line
    /// before it.
    audit: AuditTable,
    /// The OpenTelemetry collector for spans. Trace context is forwarded even without one.
    otlp: OtlpTable,
}

#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
struct LogTable {
    /// `error`, `warn`, `info`, `debug` or `trace`, or a filter such as `info,weida_gateway=debug`.
    #[default("info")]
    level: String,
    /// The format of each line.
    format: LogFormat,
}

#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
struct AuditTable {
    /// The file, relative to `data_dir`, or `stderr` to write to the log.
    #[default("audit.jsonl")]
    file: String,
    /// The number of rotated files to keep. The file is rotated at 64 MiB.
    #[default(Count::new(8))]
    keep: Count<0, 1000>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default)]
struct OtlpTable {
    /// `http://HOST:PORT` or `https://HOST:PORT`. If it is empty, no spans are recorded.
    endpoint: String,
    /// The transport. Collectors usually serve `grpc` on port 4317 and `http/protobuf` on 4318.
    protocol: OtlpProtocol,
    /// The fraction of messages without trace context for which the gateway starts a trace.
    sample_ratio: Ratio,
    /// A PEM file with the certificate authorities to trust. The default is the system's.
    ca_file: Option<FilePath>,
}

/// The settings of `[telemetry]`, except the audit log.
#[derive(Debug, Clone, PartialEq)]
pub struct Telemetry {
    /// The format of log lines.
    pub format: LogFormat,
    /// The log filter. See [`parse_log_filter`].
    pub level: String,
    /// The collector for spans, if any.
    pub otlp: Option<Otlp>,
}

/// The format of log lines.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// An OpenTelemetry collector.
#[derive(Debug, Clone, PartialEq)]
pub struct Otlp {
    /// The collector's `http` or `https` URL.
    pub endpoint: Uri,
    /// The OTLP transport.
    pub protocol: OtlpProtocol,
    /// The fraction of messages without trace context for which the gateway starts a trace, from 0
    /// to 1.
    pub sample_ratio: f64,
    /// The certificate authorities to trust, or `None` for the system's trust store.
    pub ca_file: Option<FilePath>,
}

/// A transport of OTLP.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OtlpProtocol {
    /// gRPC.
    #[default]
    #[serde(rename = "grpc")]
    Grpc,
    /// Protocol Buffers over HTTP.
    #[serde(rename = "http/protobuf")]
    HttpProtobuf,
}

/// The settings of `[telemetry.audit]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditSettings {
    /// Where lines are written.
    pub to: AuditDestination,
    /// The size at which the file is rotated.
    pub rotate_bytes: u64,
    /// The number of rotated files to keep.
    pub keep: usize,
}

/// The destination of the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuditDestination {
    /// A file.
    File(PathBuf),
    /// The log, with the code `AUD001`.
    Stderr,
}

/// The reason why a string is not a log filter.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// A bare word is not a level.
    #[error("{0:?} is not one of error, warn, info, debug, trace, off")]
    Level(String),
    /// A directive is not of the form `target=level`.
    #[error(transparent)]
    Form(#[from] ParseError),
}

/// Parses a level such as `info`, or a filter such as `info,weida_gateway=debug`.
///
/// # Errors
///
/// Fails if a bare word is not a level, which `tracing` would take for the name of a target.
pub fn parse_log_filter(text: &str) -> Result<EnvFilter, FilterError> {
    for word in text.split(',').map(str::trim) {
        if !word.contains(['=', '[']) && word.parse::<LevelFilter>().is_err() {
            return Err(FilterError::Level(word.to_owned()));
        }
    }
    Ok(EnvFilter::builder().parse(text)?)
}

pub(super) fn read(
    root: &Section,
    data_dir: &Path,
    out: &mut Diagnostics,
) -> (Telemetry, AuditSettings) {
    let section = root.section("telemetry");
    let TelemetryTable { log, audit, otlp } = section.parse(out).unwrap_or_default();
    if let Err(error) = parse_log_filter(&log.level) {
        report!(out, error "E008" at section.value("log.level"), "invalid log level: {error}";
            help: "write `level = \"info\"`, or a filter such as `\"info,weida_gateway=debug\"`");
    }
    let to = if audit.file == "stderr" {
        warn_unused(&section.section("audit"), &["keep"], "on `stderr`", out);
        AuditDestination::Stderr
    } else {
        AuditDestination::File(data_dir.join(audit.file))
    };
    let telemetry = Telemetry {
        format: log.format,
        level: log.level,
        otlp: collector(&otlp, &section.section("otlp"), out),
    };
    let audit = AuditSettings {
        to,
        rotate_bytes: AUDIT_ROTATE_BYTES,
        keep: audit.keep.get(),
    };
    (telemetry, audit)
}

fn collector(table: &OtlpTable, section: &Section, out: &mut Diagnostics) -> Option<Otlp> {
    if !section.has("endpoint") {
        let keys = ["protocol", "sample_ratio", "ca_file"];
        warn_unused(section, &keys, "without `endpoint`", out);
    }
    if table.endpoint.is_empty() {
        return None;
    }
    let Some(endpoint) = table.endpoint.parse().ok().filter(is_collector_url) else {
        let message = match table.endpoint.split_once("://") {
            Some(("http" | "https", _)) | None => "`endpoint` is not a collector's URL".to_owned(),
            Some((scheme, _)) => format!("unsupported URL scheme `{scheme}://`"),
        };
        report!(out, error "E008" at section.value("endpoint"), "{message}";
            help: "write `http://HOST:PORT` or `https://HOST:PORT`, without a login or a query");
        return None;
    };
    if table.ca_file.is_some() && endpoint.scheme_str() != Some("https") {
        report!(out, error "E008" at section.value("ca_file"),
            "`ca_file` has no effect without TLS";
            help: "start `endpoint` with `https://`, or remove `ca_file`");
        return None;
    }
    if let Some(file) = &table.ca_file {
        weida_net::check::certificates(file, section.value("ca_file"), out);
    }
    Some(Otlp {
        endpoint,
        protocol: table.protocol,
        sample_ratio: table.sample_ratio.get(),
        ca_file: table.ca_file.clone(),
    })
}

fn is_collector_url(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    let port = url.port_u16().map(|port| format!(":{port}"));
    let port = port.unwrap_or_default();
    matches!(url.scheme_str(), Some("http" | "https"))
        && !host.is_empty()
        // Comparing the authority with `HOST:PORT` rejects a URL with a login or an invalid port.
        && url.authority().is_some_and(|authority| *authority == format!("{host}{port}"))
        && url.query().is_none()
}
