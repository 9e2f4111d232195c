//! MQTT topic syntax, reserved topics and reserved header names.

use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{ReservedNames, Topic, TopicSyntax};

use crate::codec::{TopicFilter, TopicName};

/// MQTT topic names: levels at `/`, wildcards `+` and final `#`, never empty.
///
/// ```
/// use weida_engine::WEIDA;
/// use weida_mqtt::MQTT;
///
/// assert_eq!(MQTT.name_to(&WEIDA, "spBv1.0/G/n 1")?, "spBv1%2E0.G.n 1");
/// assert_eq!(WEIDA.name_to(&MQTT, "a.%2A.b")?, "a/*/b");
/// # Ok::<(), weida_engine::NameError>(())
/// ```
pub const MQTT: TopicSyntax = weida_engine::message::names::syntax::MQTT;

/// Returns the levels of `filter` for an [`OverlapIndex`](weida_engine::OverlapIndex), without the
/// name of a shared subscription.
pub(crate) fn index_levels(filter: &TopicFilter) -> Vec<Option<&str>> {
    let text = filter.as_str();
    MQTT.filter_levels(&text[text.len() - filter.pattern().len()..])
}

/// Topics that a route publishes to only if its topic template contains them literally: the
/// server's `$` topics (MQTT 5.0 §4.7.2), and the response topics of gateways at a broker.
pub const RESERVED_TOPICS: ReservedNames = ReservedNames::new(&['/'], &["$*", "weida-reply"]);

/// The [`VIA`] of every gateway's replies at a broker. It counts only as a hop, whereas a forwarded
/// message has the mark of its route.
pub(crate) const REPLY_MARK: &str = "0000000000ffffff";

/// The start of the response topics of gateways at a broker.
pub(crate) const REPLY_PREFIX: &str = "weida-reply/";

/// The loop-prevention marker: the gateways that a message has passed.
pub(crate) const VIA: &str = "weida-via";
/// Prefix of the names that only a gateway may set.
pub(crate) const RESERVED_PREFIX: &str = "weida-";
/// The authenticated weida peer that sent a message.
pub(crate) const PEER: &str = "weida-peer";
/// The error code of a failed request.
pub(crate) const ERROR: &str = "weida-error";

/// Returns whether only a gateway may set this name, because subscribers trust its value.
pub(super) fn is_gateway_only(name: &str) -> bool {
    name != VIA && is_reserved(name, HeaderDirection::Weida)
}

/// Caches the last topic of a source, so that consecutive messages on one topic share an
/// allocation.
#[derive(Debug, Default)]
pub(super) struct TopicCache(Option<Topic>);

impl TopicCache {
    pub(super) fn get(&mut self, name: &TopicName) -> Topic {
        match &self.0 {
            Some(last) if last.as_str().as_bytes() == name.as_bytes() => last.clone(),
            _ => self.0.insert(Topic::new(&MQTT, name.as_str())).clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weida_engine::WEIDA;

    #[test]
    fn topic_mapping_round_trips() {
        let rows = [
            ("a/b/c", "a.b.c"),
            ("/a//b/", ".a..b."),
            ("/", "."),
            ("spBv1.0/G/NDATA/n 1", "spBv1%2E0.G.NDATA.n 1"),
            ("a/*/b", "a.%2A.b"),
            ("a/x*y", "a.x*y"),
            ("100%/x", "100%.x"),
            ("a/%2E", "a.%252E"),
            ("a/%252E", "a.%25252E"),
            ("a/%41", "a.%41"),
            ("a/A", "a.A"),
            ("a/%2Fb", "a./b"),
            ("$SYS/x", "$SYS.x"),
            ("ä/💡", "ä.💡"),
        ];
        for (mqtt, weida) in rows {
            assert_eq!(MQTT.name_to(&WEIDA, mqtt).unwrap(), weida);
            assert_eq!(WEIDA.name_to(&MQTT, weida).unwrap(), mqtt);
        }
        assert!(
            WEIDA.name_to(&MQTT, "").is_err(),
            "the empty topic is invalid"
        );
    }

    /// Visually equal topics remain distinct.
    #[test]
    fn topics_are_not_unicode_normalized() {
        let composed = "caf\u{e9}";
        let combining = "cafe\u{301}";
        let map = |name| MQTT.name_to(&WEIDA, name).unwrap();
        assert_ne!(map(composed), map(combining));
        assert_eq!(WEIDA.name_to(&MQTT, &map(combining)).unwrap(), combining);
    }

    #[test]
    fn only_via_is_allowed_among_reserved_names() {
        for name in [
            "weida-peer",
            "Weida-Via",
            "mqtt.retain",
            "gateway.principal",
        ] {
            assert!(is_gateway_only(name), "{name}");
        }
        for name in [
            "weida-via",
            "site",
            "weida",
            "mqtt",
            "x-other",
            "traceparent",
        ] {
            assert!(!is_gateway_only(name), "{name}");
        }
    }
}
