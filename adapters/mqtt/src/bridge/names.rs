//! How MQTT spells names, and which header names no client may use. [mqtt 10] [gateway 8.3]

use weida_bridge::reserved::{Toward, is_reserved};
use weida_bridge::{ReservedNames, Space, Topic};

use crate::codec::TopicName;

/// MQTT topic names: levels at `/`, wildcards `+` and final `#`, never empty.
///
/// ```
/// use weida_bridge::WEIDA;
/// use weida_mqtt::MQTT;
///
/// assert_eq!(MQTT.name_to(&WEIDA, "spBv1.0/G/n 1")?, "spBv1%2E0.G.n 1");
/// assert_eq!(WEIDA.name_to(&MQTT, "a.%2A.b")?, "a/*/b");
/// # Ok::<(), weida_bridge::NameError>(())
/// ```
pub const MQTT: Space = weida_bridge::names::syntax::MQTT;

/// Topics that a route publishes to only if it names them: those of the server (MQTT 5.0 §4.7.2),
/// and the response topics of gateways at a broker.
pub const RESERVED_TOPICS: ReservedNames = ReservedNames::new(&['/'], &["$*", "weida-reply"]);

/// The loop mark.
pub(crate) const VIA: &str = "weida-via";
/// How all names begin that only a gateway writes.
pub(crate) const OWN: &str = "weida-";
/// The proved peer, as subscribers see it.
pub(crate) const PEER: &str = "weida-peer";
/// Why a request got no answer.
pub(crate) const ERROR: &str = "weida-error";

/// Whether a client may not send this name: subscribers trust whoever writes it.
pub(super) fn is_forged(name: &str) -> bool {
    name != VIA && is_reserved(name, Toward::Weida)
}

/// The last topic of a source, so that a run of messages on one topic shares one allocation.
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
    use weida_bridge::WEIDA;

    /// Every row of the table maps as written and back. [mqtt 10]
    #[test]
    fn mqtt_10_golden_names() {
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

    /// Named loss N16: visually equal topics stay different names.
    #[test]
    fn mqtt_n16_no_unicode_normalisation() {
        let (composed, combining) = ("caf\u{e9}", "cafe\u{301}");
        let map = |name| MQTT.name_to(&WEIDA, name).unwrap();
        assert_ne!(map(composed), map(combining));
        assert_eq!(WEIDA.name_to(&MQTT, &map(combining)).unwrap(), combining);
    }

    #[test]
    fn gateway_8_3_the_mark_alone_may_be_sent() {
        for name in [
            "weida-peer",
            "Weida-Via",
            "mqtt.retain",
            "gateway.principal",
        ] {
            assert!(is_forged(name), "{name}");
        }
        for name in [
            "weida-via",
            "site",
            "weida",
            "mqtt",
            "x-other",
            "traceparent",
        ] {
            assert!(!is_forged(name), "{name}");
        }
    }
}
