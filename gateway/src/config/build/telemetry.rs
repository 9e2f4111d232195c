//! `[telemetry]`: the log, the audit log, the collector of spans.

use std::path::Path;

use hyper::Uri;

use super::super::report::Report;
use super::super::valid::{AuditSettings, AuditTo, Otlp, OtlpProtocol, Telemetry};
use super::view::View;
use super::{Folder, files};
use crate::logging::{LINES_PER_SECOND, LogFormat};

pub(super) fn audit(root: &View<'_>, data_dir: &Path) -> AuditSettings {
    let view = root.table_or_empty("telemetry").table_or_empty("audit");
    let file = view.text("file").map_or("audit.jsonl", |it| it.text);
    AuditSettings {
        to: match file {
            "stderr" => AuditTo::Stderr,
            file => AuditTo::File(data_dir.join(file)),
        },
        rotate_bytes: view.bytes("rotate_bytes").unwrap_or(64 << 20) as u64,
        keep: view.int("keep").unwrap_or(8),
    }
}

pub(super) fn telemetry(root: &View<'_>, folder: &Folder<'_>, report: &mut Report) -> Telemetry {
    let view = root.table_or_empty("telemetry");
    let log = view.table_or_empty("log");
    let format = match log.text("format").map(|it| it.text) {
        Some("json") => LogFormat::Json,
        _ => LogFormat::Text,
    };
    let level = log.text("level").map_or("info", |it| it.text);
    if let Err(error) = crate::logging::parse_filter(level) {
        let help = "`info`, or per target: `info,weida_mqtt=debug`".to_owned();
        let message = format!("{level:?} is no log level: {error}");
        report.error(
            "E008",
            log.at("level"),
            &log.key_path("level"),
            message,
            help,
        );
    }
    Telemetry {
        format,
        level: level.to_owned(),
        lines_per_second: lines_per_second(&log, report).unwrap_or(LINES_PER_SECOND),
        otlp: otlp(&view.table_or_empty("otlp"), folder, report),
    }
}

fn lines_per_second(log: &View<'_>, report: &mut Report) -> Option<u32> {
    let key = "rate_limit_per_site";
    let text = log.text(key)?.text;
    let lines = text.strip_suffix("/s").and_then(|it| it.parse().ok());
    let lines = lines.filter(|it| *it > 0);
    if lines.is_none() {
        let help = "lines in a second, one at least: `\"10/s\"`".to_owned();
        let message = format!("{text:?} is no rate");
        report.error("E008", log.at(key), &log.key_path(key), message, help);
    }
    lines
}

fn otlp(view: &View<'_>, folder: &Folder<'_>, report: &mut Report) -> Option<Otlp> {
    let text = view.text("endpoint").filter(|it| !it.text.is_empty())?;
    let mut refuse = |key, message: &str, help: &str| {
        let (message, help) = (message.to_owned(), help.to_owned());
        report.error("E008", view.at(key), &view.key_path(key), message, help);
        None
    };
    let Some(endpoint) = text.text.parse().ok().filter(is_collector) else {
        let help = "`http://HOST:PORT` or `https://HOST:PORT`, without a login or a query";
        return refuse("endpoint", "this is no address of a collector", help);
    };
    if view.has("ca_file") && endpoint.scheme_str() != Some("https") {
        let help = "write `https://`, or remove `ca_file`";
        return refuse("ca_file", "the collector is dialled without TLS", help);
    }
    let anchors = view.text("ca_file").and_then(|file| {
        let (at, key) = (view.at("ca_file"), view.key_path("ca_file"));
        files::certificates(&folder.path(file.text), at, &key, report)
    });
    let ratio = view.float("sample_ratio");
    Some(Otlp {
        endpoint,
        protocol: match view.text("protocol").map(|it| it.text) {
            Some("http/protobuf") => OtlpProtocol::HttpProtobuf,
            _ => OtlpProtocol::Grpc,
        },
        sample_ratio: ratio.filter(|it| (0.0..=1.0).contains(it)).unwrap_or(0.0),
        anchors,
    })
}

fn is_collector(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    let port = url.port_u16().map(|port| format!(":{port}"));
    // Nothing else stands there: no login, and no port that is none.
    let plain = format!("{host}{}", port.unwrap_or_default());
    matches!(url.scheme_str(), Some("http" | "https"))
        && !host.is_empty()
        && url.authority().is_some_and(|it| it.as_str() == plain)
        && url.query().is_none()
}
