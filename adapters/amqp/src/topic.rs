//! The AMQP topic syntax, and the names of the headers that gateways write.

use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{DropCause, Outcome, Refusal, ReservedNames, TopicSyntax};

/// The syntax of routing keys: words separated by `.`, the wildcards `*` and `#`, and at most 255
/// bytes. A key may contain `*` and `#` literally.
///
/// ```
/// use weida_amqp::AMQP;
/// use weida_engine::WEIDA;
///
/// assert_eq!(AMQP.name_to(&WEIDA, "orders.eu.new")?, "orders.eu.new");
/// assert_eq!(AMQP.name_to(&WEIDA, "a.*")?, "a.%2A");
/// assert_eq!(WEIDA.name_to(&AMQP, "a.%2A")?, "a.*");
/// # Ok::<(), weida_engine::NameError>(())
/// ```
pub const AMQP: TopicSyntax = weida_engine::message::names::syntax::AMQP;

/// Returns the routing keys that are reserved at `exchange`. A route publishes to them only if its
/// configuration names them literally.
///
/// At the default exchange a routing key is a queue name, and `amq.` starts the names of reply
/// queues (`amq.gen-…`, `amq.rabbitmq.reply-to.…`). At any other exchange no key is reserved.
#[must_use]
pub fn reserved_routing_keys(exchange: &str) -> ReservedNames {
    match exchange {
        "" | "amq.default" => ReservedNames::new(&['.'], &["amq"]),
        _ => ReservedNames::NONE,
    }
}

/// Returns whether a binding key or a wildcard address matches `topic`. `*` matches one word, and
/// each of `multi_word` any number, also in the middle.
pub(crate) fn pattern_matches(pattern: &str, multi_word: &[&str], topic: &str) -> bool {
    let mut expected = pattern.split('.');
    let mut words = topic.split('.');
    // The rest of both after the last multi-word wildcard, which can still take more words.
    let mut fallback = None;
    loop {
        match expected.next() {
            Some(wildcard) if multi_word.contains(&wildcard) => {
                fallback = Some((expected.clone(), words.clone()));
                continue;
            }
            next => match (next, words.next()) {
                (None, None) => return true,
                (Some(next), Some(word)) if next == "*" || next == word => continue,
                _ => {}
            },
        }
        let Some((after_wildcard, remaining)) = &mut fallback else {
            return false;
        };
        if remaining.next().is_none() {
            return false;
        }
        expected = after_wildcard.clone();
        words = remaining.clone();
    }
}

/// The loop marks of the routes that a message has passed. It is accepted from brokers, and ignored
/// from the clients of a listener.
pub(crate) const VIA: &str = "x-weida-via";
/// The authenticated weida peer that sent the message.
pub(crate) const PEER: &str = "x-weida-peer";
/// The topic of a dead letter, or of a message whose routing key is the name of a queue.
pub(crate) const TOPIC: &str = "x-weida-topic";
/// The gateway's ID for a message whose AMQP sender set no `message-id`.
pub(crate) const ID: &str = "x-weida-id";
/// The exchange and routing key with which a gateway published a message that has `x-death`.
pub(crate) const SENT_TO: &str = "x-weida-sent-to";
/// The reason why a request failed.
pub(crate) const ERROR: &str = "x-weida-error";

/// [`VIA`] and [`ERROR`] as [`property_name`] writes them. RabbitMQ passes them between the
/// versions unchanged, so both versions read both spellings.
pub(crate) const VIA_PROPERTY: &str = "x_weida_via";
pub(crate) const ERROR_PROPERTY: &str = "x_weida_error";

/// Returns the AMQP 1.0 name of a header that the gateway adds. A JMS application can read and copy
/// only properties whose names are Java identifiers.
pub(crate) fn property_name(header: &str) -> String {
    header.replace('-', "_")
}

/// Converts the value of another gateway's [`ERROR`] header to the outcome of the request.
pub(crate) fn outcome_of_error(error: &str) -> Outcome {
    match error {
        "unknown-endpoint" => Outcome::Dropped(DropCause::NoSubscriber),
        "too-large" => Outcome::Refused(Refusal::TooLarge),
        "rejected" => Outcome::Refused(Refusal::Rejected),
        _ => Outcome::Indeterminate,
    }
}

/// Returns whether an external sender may not set this header, because consumers trust it.
pub(crate) fn is_forged(name: &str) -> bool {
    name != VIA && is_reserved(name, HeaderDirection::Weida)
}

#[cfg(test)]
mod tests {
    use weida_engine::{NameError, WEIDA};

    use super::*;

    #[test]
    fn routing_keys_convert_to_topics_and_back() {
        for (key, topic) in [
            ("orders.eu.new", "orders.eu.new"),
            ("", ""),
            ("a..b", "a..b"),
            (".a.", ".a."),
            ("a.*", "a.%2A"),
            ("a.#.b", "a.%23.b"),
            ("a.%2E", "a.%2E"),
            ("a.%2A", "a.%252A"),
            ("a.%252E", "a.%252E"),
            ("orders/new", "orders/new"),
            ("a.x+y", "a.x+y"),
            ("100%.a b", "100%.a b"),
            ("a.>", "a.>"),
            ("a.%%", "a.%%"),
        ] {
            assert_eq!(AMQP.name_to(&WEIDA, key).unwrap(), topic, "{key:?}");
            assert_eq!(WEIDA.name_to(&AMQP, topic).unwrap(), key, "{topic:?}");
        }
    }

    #[test]
    fn key_over_255_bytes_is_rejected() {
        assert!(WEIDA.name_to(&AMQP, &"x".repeat(255)).is_ok());
        let result = WEIDA.name_to(&AMQP, &"x".repeat(256));
        assert!(matches!(result, Err(NameError::TooLong { .. })));
    }

    #[test]
    fn only_via_is_accepted_among_reserved_headers() {
        for name in [
            "x-weida-peer",
            "X-Weida-Error",
            "amqp.user-id",
            "gateway.principal",
        ] {
            assert!(is_forged(name), "{name}");
        }
        for name in [VIA, "x-death", "site", "x-delivery-count"] {
            assert!(!is_forged(name), "{name}");
        }
    }
}
