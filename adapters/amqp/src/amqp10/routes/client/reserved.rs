//! Keeps messages away from the management nodes and reply queues of AMQP 1.0 brokers.
//!
//! Brokers put a node's name after any `/` of an address (`/queues/NAME`, `orders/$management`),
//! so every path element is checked.

use percent_encoding::percent_decode_str;
use weida_engine::{ReservedNameError, ReservedNames};

use crate::amqp10::config::broker::SUBJECT;

/// `$management` and `$cbs` (OASIS), `/management` (RabbitMQ), `activemq.management` (Artemis),
/// `ActiveMQ.Advisory` (ActiveMQ Classic) and `qmf` (Qpid).
const MANAGEMENT: ReservedNames = ReservedNames::new(
    &['.', '/'],
    &["$*", "/management", "activemq", "ActiveMQ", "qmf"],
);
/// RabbitMQ's own exchanges and its reply queues.
const RABBITMQ: ReservedNames = ReservedNames::new(&['.', '/'], &["amq"]);

/// Checks the node that a message with this `subject` reaches through the configured `address`.
/// `literal_prefix` returns the start of the subject that no message can influence.
pub(super) fn check_destination(
    address: &str,
    subject: &str,
    literal_prefix: impl Fn() -> String,
) -> Result<(), ReservedNameError> {
    let address = match address {
        // With these, RabbitMQ uses the subject as the name of a queue.
        "/queue" | "/exchange/" | "/exchange/amq.default" => SUBJECT,
        address => address,
    };
    let Some((fixed, _)) = address.split_once(SUBJECT) else {
        return Ok(());
    };
    if is_followed_by_routing_key(fixed) {
        return Ok(());
    }
    let address = address.replace(SUBJECT, subject);
    for start in element_starts(&address) {
        let literal = || {
            fixed
                .get(start..)
                .map(|fixed| fixed.to_owned() + &literal_prefix())
        };
        for reserved in [&MANAGEMENT, &RABBITMQ] {
            reserved.check(&address[start..], || literal().unwrap_or_default())?;
        }
    }
    Ok(())
}

/// Returns whether a message's subject decides which node it reaches through `address`.
pub(super) fn subject_selects_node(address: &str) -> bool {
    let fixed = address.split_once(SUBJECT).map(|(fixed, _)| fixed);
    fixed.is_some_and(|fixed| !is_followed_by_routing_key(fixed))
}

/// Returns the node that a requester's `reply-to` address names. Returns `None` for a management
/// node, and for a list of nodes, which ActiveMQ accepts.
pub(super) fn reply_node(address: &str) -> Option<String> {
    let node = node_name(address, "");
    (!is_management(address) && !is_management(&node) && !node.contains(',')).then_some(node)
}

/// Returns one name for the different addresses that brokers accept for a node. `subject` is the
/// routing key where the address has none.
pub(crate) fn node_name(address: &str, subject: &str) -> String {
    // Drops ActiveMQ's options and the queue of an Artemis address.
    let address = address.split('?').next().unwrap_or_default();
    let address = address.split("::").next().unwrap_or_default();
    let elements = Vec::from_iter(address.splitn(4, '/'));
    let name = match elements[..] {
        ["", "queue"] | ["", "exchange" | "exchanges", "" | "amq.default"] => subject.to_owned(),
        ["", "exchange" | "exchanges", "" | "amq.default", queue] | ["", "amq", "queue", queue] => {
            queue.to_owned()
        }
        ["", "exchange" | "exchanges", name] => format!("exchanges/{name}/{subject}"),
        ["", "exchange" | "exchanges", name, key] => format!("exchanges/{name}/{key}"),
        ["", "topic", ref key @ ..] => format!("exchanges/amq.topic/{}", key.join("/")),
        ["", "queue" | "queues", ref name @ ..] | ["queue:" | "topic:", "", ref name @ ..] => {
            name.join("/")
        }
        _ => address.trim_start_matches('/').to_owned(),
    };
    percent_decode_str(&name).decode_utf8_lossy().into_owned()
}

fn is_management(address: &str) -> bool {
    let address = address.replace("%24", "$");
    element_starts(&address).any(|start| MANAGEMENT.namespace_of(&address[start..]).is_some())
}

/// Returns whether `fixed` already names a RabbitMQ exchange other than the default one.
fn is_followed_by_routing_key(fixed: &str) -> bool {
    let mut elements = fixed.split('/');
    match [(); 4].map(|()| elements.next()) {
        [Some(""), Some("topic"), Some(_), _] => true,
        [
            Some(""),
            Some("exchanges" | "exchange"),
            Some(name),
            Some(_),
        ] => !matches!(name, "" | "amq.default"),
        _ => false,
    }
}

fn element_starts(address: &str) -> impl Iterator<Item = usize> {
    std::iter::once(0).chain(address.match_indices('/').map(|(index, _)| index + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_cannot_choose_a_management_node_or_reply_queue() {
        for (address, subject) in [
            ("{subject}", "$management"),
            ("{subject}", "orders/$management"),
            ("{subject}", "activemq.management"),
            ("${subject}", "cbs"),
            ("/{subject}", "management"),
            ("topic://{subject}", "ActiveMQ.Advisory.Queue"),
            ("/queues/{subject}", "amq.gen-x"),
            ("/queue", "amq.rabbitmq.reply-to.x"),
            ("/exchanges/{subject}", "amq.rabbitmq.log"),
            ("/exchange//{subject}", "amq.gen-x"),
        ] {
            let checked = check_destination(address, subject, String::new);
            assert!(checked.is_err(), "{address} {subject}");
        }
    }

    #[test]
    fn routing_keys_and_literal_addresses_are_allowed() {
        for (address, subject, literal_prefix) in [
            ("$management", "x", ""),
            ("/queues/orders", "$management", ""),
            ("/queues/{subject}", "management", ""),
            ("/queues/app.{subject}", "amq.gen-x", ""),
            ("/queues/amq.gen-{subject}", "x", ""),
            ("/amq/queue/{subject}", "orders", ""),
            ("/exchanges/amq.topic/{subject}", "$SYS.x", ""),
            ("/topic/{subject}", "amq.x", ""),
            ("{subject}", "activemq.management", "activemq."),
        ] {
            let checked = check_destination(address, subject, || literal_prefix.to_owned());
            assert_eq!(checked, Ok(()), "{address} {subject}");
        }
    }

    #[test]
    fn all_addresses_of_a_node_have_the_same_name() {
        for address in [
            "cmd",
            "/queues/%63md",
            "/queue/cmd",
            "/amq/queue/cmd",
            "/exchange//cmd",
            "/exchanges/amq.default/cmd",
            "queue://cmd?x=1",
            "cmd::q",
        ] {
            assert_eq!(reply_node(address).as_deref(), Some("cmd"), "{address}");
        }
        assert_eq!(
            node_name("/topic/a", ""),
            node_name("/exchanges/amq.topic", "a")
        );
        assert_eq!(reply_node("replies,cmd"), None);
    }

    #[test]
    fn a_reply_may_go_to_a_reply_queue_but_not_to_a_management_node() {
        for address in [
            "$cbs",
            "q/%24management",
            "/management",
            "activemq.management",
        ] {
            assert!(is_management(address), "{address}");
        }
        for address in [
            "/queues/amq.gen-x",
            "/queues/management",
            "temp-queue://ID:1",
        ] {
            assert!(!is_management(address), "{address}");
        }
    }
}
