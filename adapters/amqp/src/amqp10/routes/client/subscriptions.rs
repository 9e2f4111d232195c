//! Keeps the names of durable subscriptions stable.
//!
//! A broker identifies a subscription by the container ID and the link name. Both start out with
//! names from the configuration, so they are stored, and a renamed route finds them again.
//!
//! ```text
//! O hash("subscriptions", broker)       subscriptions
//! O hash("subscriptions", URL, user)    subscriptions
//! ```
//!
//! Both rows hold the same value. The first survives an edit of the broker's URL, and the second
//! survives renaming the broker. Tables with the same URL and user share the second, and ignore each
//! other's entries in it.

use serde::{Deserialize, Serialize};
use tracing::warn;
use weida_bridge::ComponentContext;

use super::outcomes::is_rabbitmq_queue;
use super::streams::StreamKind;
use crate::amqp10::config::broker::{Broker, NodeSource, SourceConfig};
use crate::stream::RowPair;

/// The number of subscriptions without a route that are remembered, in case the route returns.
const MAX_UNUSED: usize = 256;

/// The names under which a source attaches, and the route that used them last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subscription {
    pub(crate) container_id: String,
    pub(crate) link_name: String,
    address: String,
    /// The filters. A broker empties a subscription that is attached with other filters.
    filters: String,
    broker: String,
    route: String,
    destination: String,
    is_used: bool,
    /// Whether the names come from the store.
    #[serde(skip)]
    pub(crate) is_restored: bool,
}

/// Returns whether a source's address may be a topic, as far as the configuration shows.
pub(crate) fn may_be_topic(from: &SourceConfig, address: &str) -> bool {
    from.queue.is_none()
        && from.stream_offset.is_none()
        && !is_rabbitmq_queue(address)
        && StreamKind::of(address, false).is_none()
        // Artemis writes a queue of an address as `ADDRESS::QUEUE`.
        && !address.contains("::")
}

/// Returns whether `address` is a topic of RabbitMQ, which has no durable subscriptions.
pub(crate) fn is_exchange(address: &str) -> bool {
    address.starts_with("/exchange/") || address.starts_with("/topic/")
}

impl Subscription {
    /// Returns the names for a source that has none yet.
    pub(crate) fn new(broker: &Broker, source: &NodeSource) -> Self {
        let (container_id, route) = (broker.container_id(), &source.route.id);
        let filters = source.from.filters.iter();
        let filters = filters.map(|(name, value)| format!("{name}={value:?}"));
        Self {
            container_id: container_id.to_owned(),
            // With the role, because some brokers confuse a sender and a receiver of the same name.
            link_name: format!("{container_id}.{route}.receiver"),
            address: source.address.to_string(),
            filters: Vec::from_iter(filters).join("\n"),
            broker: broker.name.to_string(),
            route: route.to_string(),
            destination: source.destination.clone(),
            is_used: source.wants_subscription() && may_be_topic(&source.from, &source.address),
            is_restored: false,
        }
    }
}

/// Gives `current` the names that the same routes had before, and stores them.
pub(crate) async fn restore_subscriptions(
    cx: &ComponentContext,
    broker: &Broker,
    current: &mut [Subscription],
) {
    let user = broker.common.username.as_deref().unwrap_or_default();
    let by_url = ["subscriptions", &broker.identity(), user];
    let rows = RowPair::new(cx, &["subscriptions", &broker.name], &by_url);
    let result = async {
        let stored: Vec<Subscription> = rows.load().await?.unwrap_or_default();
        let gateway_id = cx.process.gateway_id.to_string();
        let next = assign(stored, current, &gateway_id, &broker.amqp.siblings);
        // Also without a change, because the broker may have a new name or URL.
        match next.is_empty() {
            true => Ok(()),
            false => rows.save(Some(&next)).await,
        }
    };
    if let Err(error) = result.await {
        warn!(broker = %broker.name, %error, "cannot keep the names of the subscriptions");
    }
}

/// Moves the names from `stored` to the matching entries of `current`. Returns the rows to store.
fn assign(
    mut stored: Vec<Subscription>,
    current: &mut [Subscription],
    gateway_id: &str,
    siblings: &[String],
) -> Vec<Subscription> {
    // Unchanged routes choose first, then renamed ones, then those with another destination.
    let rules: [fn(&Subscription, &Subscription) -> bool; 4] = [
        |old, new| old.route == new.route && old.destination == new.destination,
        |old, new| old.destination == new.destination,
        |old, new| old.route == new.route,
        |old, new| old.broker == new.broker && old.is_used,
    ];
    let mut taken = Vec::from_iter(stored.iter().map(|old| old.link_name.clone()));
    stored.retain(|old| !siblings.contains(&old.broker));
    let (mut open, others): (Vec<_>, Vec<_>) = current.iter_mut().partition(|new| new.is_used);
    for rule in rules {
        open.retain_mut(|new| {
            let found = stored.iter().position(|old| {
                // A default container ID also contains `gateway.name`, which may have changed.
                let ids = [&old.container_id, &new.container_id];
                (ids[0] == ids[1] || ids.iter().all(|id| id.ends_with(gateway_id)))
                    && (&old.address, &old.filters) == (&new.address, &new.filters)
                    && rule(old, new)
            });
            let Some(old) = found.map(|index| stored.remove(index)) else {
                return true;
            };
            (new.container_id, new.link_name) = (old.container_id, old.link_name);
            new.is_restored = true;
            false
        });
    }
    // Attaching with the name of another subscription would replace that subscription.
    for new in open.into_iter().chain(others) {
        let numbered = (2..=taken.len() + 1).map(|number| format!("{}.{number}", new.link_name));
        let mut names = std::iter::once(new.link_name.clone()).chain(numbered);
        new.link_name = names.find(|name| !taken.contains(name)).unwrap_or_default();
        taken.push(new.link_name.clone());
    }
    for old in stored.iter_mut().filter(|old| old.is_used) {
        old.is_used = false;
        warn!(
            route = old.route,
            address = old.address,
            subscription = old.link_name,
            "subscription has no route; if the address is a topic, delete it at the broker"
        );
    }
    stored.truncate(MAX_UNUSED);
    let used = current.iter().filter(|new| new.is_used);
    used.cloned().chain(stored).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a gateway with routes of the form `NAME ADDRESS DESTINATION`. Returns the link names.
    fn start(stored: &mut Vec<Subscription>, gateway: &str, routes: &[&str]) -> Vec<String> {
        let mut current = Vec::from_iter(routes.iter().map(|route| {
            let words = Vec::from_iter(route.split(' ').map(str::to_owned));
            Subscription {
                container_id: format!("{gateway}-ID"),
                link_name: words[0].clone(),
                address: words[1].clone(),
                filters: String::new(),
                broker: "bus".into(),
                route: words[0].clone(),
                destination: words[2].clone(),
                is_used: true,
                is_restored: false,
            }
        }));
        *stored = assign(
            std::mem::take(stored),
            &mut current,
            "ID",
            &["sibling".into()],
        );
        let name = |it: Subscription| format!("{}/{}", it.container_id, it.link_name);
        current.into_iter().map(name).collect()
    }

    #[test]
    fn subscription_follows_its_route_through_every_edit() {
        let stored = &mut Vec::new();
        let (a, b) = ("gw-ID/a", "gw-ID/b");
        assert_eq!(start(stored, "gw", &["a t x", "b t y"]), [a, b]);
        // The routes swap names, and the gateway is renamed.
        assert_eq!(start(stored, "new", &["a t y", "b t x"]), [b, a]);
        // One gets another destination, and the other also another name.
        assert_eq!(start(stored, "gw", &["c t w", "a t z"]), [a, b]);
        // A new route neither takes over nor replaces the subscription of a removed one.
        assert_eq!(start(stored, "gw", &["c t w"]), [a]);
        assert_eq!(start(stored, "gw", &["b t v", "c t w"]), ["gw-ID/b.2", a]);
        assert_eq!(start(stored, "gw", &["a t z", "c t w", "b t v"])[0], b);
    }

    #[test]
    fn subscriptions_of_another_table_are_left_alone() {
        let stored = &mut Vec::new();
        start(stored, "gw", &["a t x"]);
        stored[0].broker = "sibling".into();
        assert_eq!(start(stored, "gw", &["a t x"]), ["gw-ID/a.2"]);
        assert_eq!(stored.len(), 1);
    }

    #[test]
    fn route_with_another_address_leaves_the_old_backlog_alone() {
        let stored = &mut Vec::new();
        start(stored, "gw", &["a t x"]);
        assert_eq!(start(stored, "gw", &["a u x"]), ["gw-ID/a.2"]);
        assert_eq!(start(stored, "gw", &["a t x"]), ["gw-ID/a"]);
    }
}
