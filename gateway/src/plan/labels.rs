//! Describes the two ends of a route in a few words, for tables.

use serde_json::Value;
use weida_engine::adapter::AnyEnd;
use weida_engine::config::outside_placeholders;

use super::RouteConfig;

/// The keys that name an object at a broker. They are shown with their values.
const OBJECT_KEYS: [&str; 6] = ["queue", "exchange", "address", "stream", "bucket", "table"];
/// The keys whose values need no explanation.
const TOPIC_KEYS: [&str; 2] = ["topic", "subject"];
/// The most values of a list that are shown.
const MAX_VALUES: usize = 3;

impl RouteConfig {
    /// Describes the source, as in `plant sensors/#`, `central queue jobs` or `every 10s`.
    pub(crate) fn source_summary(&self) -> String {
        if let Some(period) = self.period() {
            format!("every {}", humantime::format_duration(period))
        } else if let Some(origin) = self.dead_letter_origin() {
            format!("dead letters of {origin}")
        } else if let Some(origin) = self.reply_origin() {
            format!("replies of {origin}")
        } else if let Some(origin) = self.summary_origin() {
            format!("summaries of {origin}")
        } else if self.is_peer_writer() {
            "peers".to_owned()
        } else {
            self.from.as_ref().map(summary).unwrap_or_default()
        }
    }

    /// Describes the destination, like [`source_summary`](Self::source_summary).
    pub(crate) fn destination_summary(&self) -> String {
        match &self.summary {
            Some(plan) => format!(
                "a summary every {}",
                humantime::format_duration(plan.period)
            ),
            None => summary(&self.to),
        }
    }
}

fn summary(end: &AnyEnd) -> String {
    // As it was written, the table has no values of variables, which may be secrets.
    let table = end.section.to_written_json();
    let address = end.adapter.end_key.and_then(|key| values(&table[key]));
    let mut words = vec![match address {
        Some(address) => without_key(&address),
        None => end.instance.to_string(),
    }];
    let object = |key: &&str| Some(format!("{key} {}", values(&table[*key])?));
    words.extend(OBJECT_KEYS.iter().filter_map(object));
    words.extend(TOPIC_KEYS.iter().filter_map(|key| values(&table[*key])));
    // A query is long, and does not say where messages go.
    let path = table["path"]
        .as_str()
        .and_then(|path| path.split(outside_placeholders('?')).next());
    words.extend(path.map(str::to_owned));
    words.join(" ")
}

/// Formats a string or a list of strings, unless it is empty.
fn values(value: &Value) -> Option<String> {
    let all = match value {
        Value::Array(items) => Vec::from_iter(items.iter().filter_map(Value::as_str)),
        other => Vec::from_iter(other.as_str()),
    };
    let text = match all.split_at_checked(MAX_VALUES) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(","), rest.len()),
        Some(_) | None => all.join(","),
    };
    (!text.is_empty()).then_some(text)
}

/// Removes the fingerprint from a weida URL, because it alone would fill a line.
fn without_key(address: &str) -> String {
    match address.split_once("://").zip(address.rsplit_once('@')) {
        Some(((scheme, _), (_, place))) => format!("{scheme}://{place}"),
        None => address.to_owned(),
    }
}
