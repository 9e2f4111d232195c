//! Reports a peer's filter that seems to be in MQTT's spelling.
//!
//! Such a filter is valid, but a path separates the segments of a topic with `.`. A subscription gets
//! no answer on the wire, so only the gateway's operator can be told.

use tracing::warn;
use weida_core::PeerIdentity;
use weida_engine::Untrusted;

pub(crate) fn is_suspect(filter: &str) -> bool {
    filter.contains('/')
}

pub(crate) fn warn_if_suspect(path: &str, peer: Option<&PeerIdentity>, filter: &str) {
    if is_suspect(filter) {
        warn!(
            code = "WEI013",
            path,
            peer = peer.and_then(PeerIdentity::key).map(tracing::field::display),
            filter = ?Untrusted(filter),
            suggestion = ?Untrusted(&likely_spelling(filter)),
            "a filter in MQTT's spelling matches no MQTT topic at a path"
        );
    }
}

/// Returns the warning for the status of a path.
pub(crate) fn describe(filter: &str) -> String {
    format!(
        "the filter {:?} is in MQTT's spelling, and matches no MQTT topic at a path; subscribe to \
         {:?} instead",
        Untrusted(filter),
        Untrusted(&likely_spelling(filter))
    )
}

fn likely_spelling(filter: &str) -> String {
    // With a wildcard of weida, the filter mixes both spellings, and its dots are separators.
    let dot = if filter.contains('*') || filter.contains(".#") {
        "."
    } else {
        "%2E"
    };
    let segments = filter.split('/').map(|level| match level {
        "+" => "*".to_owned(),
        _ => level.replace('.', dot),
    });
    Vec::from_iter(segments).join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggestion_is_the_spelling_at_a_path() {
        for (filter, expected) in [
            ("plant/+/temp", "plant.*.temp"),
            ("pump/v1.2/speed", "pump.v1%2E2.speed"),
            ("pump/v1.2/#", "pump.v1%2E2.#"),
            ("plant/7.#", "plant.7.#"),
        ] {
            assert_eq!(likely_spelling(filter), expected);
        }
    }
}
