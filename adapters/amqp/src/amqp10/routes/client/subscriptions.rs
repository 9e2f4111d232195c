//! Recognizes topics, and names the durable subscriptions to them.

use weida_engine::store::key_hash;

use super::outcomes::is_rabbitmq_queue;
use super::streams::StreamKind;
use crate::amqp10::config::broker::{NodeSource, SourceConfig};
use crate::arguments::Argument;

/// Returns whether a source's address may be a topic, as far as the configuration shows.
pub(crate) fn may_be_topic(from: &SourceConfig, address: &str) -> bool {
    from.queue.is_none()
        && from.start.is_none()
        && !is_rabbitmq_queue(address)
        && StreamKind::of(address, false).is_none()
        // Artemis writes a queue of an address as `ADDRESS::QUEUE`.
        && !address.contains("::")
}

/// Returns whether `address` is a topic of RabbitMQ, which has no durable subscriptions.
pub(crate) fn is_exchange(address: &str) -> bool {
    address.starts_with("/exchange/") || address.starts_with("/topic/")
}

/// Returns the name of a source's link. With the container ID, it identifies a subscription.
///
/// A broker empties a subscription that is attached with another address or other filters, so the
/// name contains a hash of both. It ends with the role, because some brokers confuse a sender and a
/// receiver of the same name.
pub(super) fn link_name(container_id: &str, source: &NodeSource) -> String {
    let mut selection = source.address.to_string();
    for (name, value) in &source.from.filters {
        let value = match value {
            Argument::Text(text) => text.clone(),
            Argument::Integer(number) => number.to_string(),
            Argument::Bool(flag) => flag.to_string(),
            Argument::List(texts) => texts.join("\0"),
        };
        selection += &format!("\n{name}={value}");
    }
    let [a, b, c, d, ..] = key_hash(&[selection.as_bytes()]);
    let hash = u32::from_be_bytes([a, b, c, d]);
    format!("{container_id}.{}.{hash:08x}.receiver", source.route.id)
}

#[cfg(test)]
mod tests {
    use weida_engine::message::names::WEIDA;
    use weida_engine::{Route, Template};

    use super::*;

    /// Pins the names, because another one would leave a subscription behind at an upgrade.
    #[test]
    fn link_name_depends_on_the_id_the_address_and_the_filters() {
        let mut route = Route::new("in".into(), Template::identity(&WEIDA));
        route.name = "renamed".into();
        let mut source = NodeSource::new(route, "prices");
        assert_eq!(link_name("gw", &source), "gw.in.a264fd50.receiver");
        source.address = "quotes".into();
        assert_eq!(link_name("gw", &source), "gw.in.8a3f688d.receiver");
        source.from.filters.insert("n".into(), Argument::Integer(1));
        assert_eq!(link_name("gw", &source), "gw.in.0540d847.receiver");
    }
}
