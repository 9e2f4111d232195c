//! The topic of a message at a weida destination.

use std::borrow::Cow;

use weida_core::topic::MAX_TOPIC_BYTES;
use weida_engine::adapter::RouteSpec;
use weida_engine::{DropCause, Envelope, ReservedNames};

use crate::errors::SendFailure;
use crate::link::message::MAX_LINK_TOPIC_BYTES;

/// Returns the topic that a route gives a message at its weida destination.
pub(crate) fn destination_topic(
    config: &RouteSpec,
    envelope: &Envelope,
) -> Result<String, SendFailure> {
    let route = &config.route;
    let topic = route
        .destination_name(envelope, &ReservedNames::NONE)
        .map_err(|rejected| SendFailure::dropped(rejected.cause, rejected.reason))?;
    let limit = MAX_LINK_TOPIC_BYTES;
    if topic.len() > limit {
        let reason = format!("the topic has {} bytes; the limit is {limit}", topic.len());
        return Err(SendFailure::dropped(DropCause::NameTooLong, reason));
    }
    Ok(topic)
}

/// Shortens a topic for the index of a queue, which matches it against its consumers'
/// filters. Segments that do not fit are replaced by `%`, so that wildcards still match them.
pub(crate) fn shorten(topic: &str) -> Cow<'_, str> {
    if topic.len() <= MAX_TOPIC_BYTES {
        return topic.into();
    }
    let mut segments_left = topic.split('.').count();
    let mut short = String::new();
    for segment in topic.split('.') {
        segments_left -= 1;
        let reserved = (2 * segments_left).min(MAX_TOPIC_BYTES / 2);
        let fits = short.len() + segment.len() + reserved <= MAX_TOPIC_BYTES;
        short.push_str(if fits { segment } else { "%" });
        if segments_left == 0 || short.len() >= MAX_TOPIC_BYTES - 1 {
            break;
        }
        short.push('.');
    }
    short.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_spell_an_mqtt_topic_as_the_gateway_does() {
        use weida_engine::message::names::{WEIDA, syntax::MQTT};

        let parts = [
            "a", ".", "/", "*", "%", "25", "2E", "2B", "2A", "23", "2F", "00", "",
        ];
        let pairs = Vec::from_iter(
            parts
                .iter()
                .flat_map(|first| parts.map(|next| [*first, next].concat())),
        );
        for first in &pairs {
            for next in &pairs {
                let topic = format!("x/{first}{next}");
                let meta = weida::TransferMeta::default().with_original_topic(&topic);
                assert_eq!(
                    meta.unwrap().topic,
                    MQTT.name_to(&WEIDA, &topic).ok(),
                    "{topic}"
                );
            }
        }
    }

    #[test]
    fn shortened_topic_fits_and_matches_wildcard_filters() {
        let long = "x".repeat(300);
        assert_eq!(shorten(&format!("plant.{long}.temp")), "plant.%.temp");
        for topic in [long, "ab.".repeat(200), ".".repeat(600), "ä.".repeat(90)] {
            assert!(shorten(&topic).len() <= MAX_TOPIC_BYTES, "{topic}");
        }
        assert!(shorten(&"ab.".repeat(200)).starts_with("ab.ab.ab."));
        let fits = "a.".repeat(128);
        assert_eq!(shorten(&fits), fits);
    }
}
