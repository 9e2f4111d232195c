//! Names of the table that this version has no number for, each with the reason.

use weida_bridge::metrics::{self as names, Metric};

/// Every listed metric that no scrape of this version shows.
pub const NOT_IN_THIS_VERSION: &[(Metric, &str)] = &[(
    names::PEER_STREAMS,
    "the QUIC library does not report the number of open streams",
)];

/// The table of `docs/metrics.md`.
#[must_use]
pub fn reference() -> String {
    let mut page = String::from("| Name | Type | Labels | Meaning |\n| --- | --- | --- | --- |\n");
    let absent = |metric: &Metric| {
        NOT_IN_THIS_VERSION
            .iter()
            .find(|(known, _)| known.name == metric.name)
    };
    for metric in names::ALL.iter().filter(|metric| absent(metric).is_none()) {
        let kind = match metric.kind {
            names::Kind::Counter => "counter",
            names::Kind::Gauge => "gauge",
            names::Kind::Histogram => "histogram",
        };
        page += &format!(
            "| `{}` | {kind} | {} | {} |\n",
            metric.name,
            metric.labels.join(", "),
            metric.help
        );
    }
    page += "\n## Reserved names\n\nThis version does not export these metrics.\n\n| Name | Reason |\n| --- | --- |\n";
    for (metric, why) in NOT_IN_THIS_VERSION {
        page += &format!("| `{}` | {why} |\n", metric.name);
    }
    page
}
