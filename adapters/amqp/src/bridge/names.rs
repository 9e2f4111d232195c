//! How AMQP spells names, and the headers that only gateways write. [amqp 3.1] [gateway 2.4] [gateway 8.3]

use weida_bridge::reserved::{Toward, is_reserved};
use weida_bridge::{DropCause, Outcome, Refusal, ReservedNames, Space};

/// Routing keys: words at `.`, wildcards `*` and `#`, at most 255 bytes. `*` and `#` may stand in a key as they are.
///
/// ```
/// use weida_amqp::AMQP;
/// use weida_bridge::WEIDA;
///
/// assert_eq!(AMQP.name_to(&WEIDA, "orders.eu.new")?, "orders.eu.new");
/// assert_eq!(AMQP.name_to(&WEIDA, "a.*")?, "a.%2A");
/// assert_eq!(WEIDA.name_to(&AMQP, "a.%2A")?, "a.*");
/// # Ok::<(), weida_bridge::NameError>(())
/// ```
pub const AMQP: Space = weida_bridge::names::syntax::AMQP;

/// Returns the routing keys that a route to `exchange` uses only if it names them.
///
/// At the default exchange a routing key is a queue name, and `amq.` starts the names of reply
/// queues (`amq.gen-…`, `amq.rabbitmq.reply-to.…`). At any other exchange every key is data.
#[must_use]
pub fn reserved_routing_keys(exchange: &str) -> ReservedNames {
    match exchange {
        "" | "amq.default" => ReservedNames::new(&['.'], &["amq"]),
        _ => ReservedNames::NONE,
    }
}

/// The gateways that a message passed; read on every input, since it can only suppress.
pub(crate) const VIA: &str = "x-weida-via";
/// The proved peer, as consumers see it.
pub(crate) const PEER: &str = "x-weida-peer";
/// The topic of a message whose routing key is the name of a queue.
pub(crate) const TOPIC: &str = "x-weida-topic";
/// Why a request got no answer.
pub(crate) const ERROR: &str = "x-weida-error";

/// Converts the value of another gateway's [`ERROR`] header to the outcome of the request.
pub(crate) fn outcome_of_error(word: &str) -> Outcome {
    match word {
        "unknown-endpoint" => Outcome::Dropped(DropCause::NoSubscriber),
        "too-large" => Outcome::Refused(Refusal::TooLarge),
        "rejected" => Outcome::Refused(Refusal::Rejected),
        _ => Outcome::Indeterminate,
    }
}

/// Whether a foreign side may not send this name: consumers trust whoever writes it.
pub(crate) fn is_forged(name: &str) -> bool {
    name != VIA && is_reserved(name, Toward::Weida)
}

#[cfg(test)]
mod tests {
    use weida_bridge::{NameError, WEIDA};

    use super::*;

    /// The AMQP column of the table, both ways. [reconciled 2]
    #[test]
    fn reconciled_2_golden_names() {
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

    /// One byte more than a short string holds is refused, never cut. [amqp 3.1]
    #[test]
    fn amqp_3_1_a_key_has_255_bytes() {
        assert!(WEIDA.name_to(&AMQP, &"x".repeat(255)).is_ok());
        let refused = WEIDA.name_to(&AMQP, &"x".repeat(256));
        assert!(matches!(refused, Err(NameError::TooLong { .. })));
    }

    #[test]
    fn gateway_8_3_the_mark_alone_may_be_sent() {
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
