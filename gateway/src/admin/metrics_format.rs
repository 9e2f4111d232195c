//! The text formats of `/metrics`, and the choice between them.

use std::collections::HashSet;

use axum::http::{HeaderMap, header};

#[derive(Debug, Clone, Copy)]
pub(super) enum MetricsFormat {
    /// Prometheus's text format 0.0.4, which every scraper reads.
    Prometheus,
    OpenMetrics,
}

impl MetricsFormat {
    /// Returns OpenMetrics only if `Accept` names it, with at least the weight of plain text.
    pub(super) fn preferred_by(headers: &HeaderMap) -> Self {
        let open_metrics = weight(headers, "application/openmetrics-text");
        if open_metrics > 0.0 && open_metrics >= weight(headers, "text/plain") {
            Self::OpenMetrics
        } else {
            Self::Prometheus
        }
    }

    pub(super) const fn content_type(self) -> &'static str {
        match self {
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }

    /// Converts OpenMetrics text to this format.
    pub(super) fn convert(self, open_metrics: String) -> String {
        match self {
            Self::Prometheus => to_prometheus(&open_metrics),
            Self::OpenMetrics => open_metrics,
        }
    }
}

/// Returns the highest weight that `Accept` gives to `media_type` by name (RFC 9110 §12.5.1), or 0.
fn weight(headers: &HeaderMap, media_type: &str) -> f32 {
    let values = headers.get_all(header::ACCEPT).iter();
    let values = values.filter_map(|value| value.to_str().ok());
    let mut highest = 0.0_f32;
    for range in values.flat_map(|value| value.split(',')) {
        let range = range.to_ascii_lowercase();
        let mut parts = range.split(';').map(str::trim);
        if parts.next() == Some(media_type) {
            let weight = parts.find_map(|part| part.strip_prefix("q=")?.parse().ok());
            highest = highest.max(weight.unwrap_or(1.0));
        }
    }
    highest
}

/// The samples are the same in both formats. In Prometheus's, the `HELP` and `TYPE` lines of a
/// counter have its suffix too, and there is no `EOF` line.
fn to_prometheus(open_metrics: &str) -> String {
    let counters: HashSet<&str> = open_metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
        .collect();
    let mut text = String::with_capacity(open_metrics.len());
    for line in open_metrics.lines().filter(|line| *line != "# EOF") {
        let words = line.strip_prefix("# ").and_then(|comment| {
            let (keyword, rest) = comment.split_once(' ')?;
            Some((keyword, rest.split_once(' ')?))
        });
        match words {
            Some((keyword, (name, rest))) if counters.contains(name) => {
                text.extend(["# ", keyword, " ", name, "_total ", rest]);
            }
            _ => text.push_str(line),
        }
        text.push('\n');
    }
    text
}
