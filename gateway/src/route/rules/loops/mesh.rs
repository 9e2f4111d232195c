//! Finds the detours in a mesh of bridged brokers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use weida_engine::adapter::GraphNode;
use weida_engine::{DeliveryClass, Envelope, GatewayId, RouteId, TopicMapping, TopicSyntax};

use super::{RouteMark, origin_hash};
use crate::plan::RouteConfig;

/// A route that delivers messages to the source of a two-way bridge, while another route delivers
/// the same messages directly to that bridge's destination.
#[derive(Debug)]
pub(super) struct MeshFeeder {
    mark: RouteMark,
    syntax: &'static TopicSyntax,
    exchange: Box<str>,
}

impl MeshFeeder {
    /// Returns whether this route delivered the message, and the message's topic has not changed
    /// since.
    pub(super) fn has_delivered(&self, envelope: &Envelope) -> bool {
        self.mark.origin(&envelope.via).is_some_and(|origin| {
            let name = envelope.topic.to_syntax(self.syntax);
            name.is_ok_and(|name| origin_hash(&self.exchange, &name) == origin)
        })
    }
}

/// The broker or listener of a source, and its filters. Sources that receive the same messages have
/// the same key.
type SourceKey<'a> = (&'a str, BTreeSet<&'a String>);

fn source_key(route: &RouteConfig) -> Option<SourceKey<'_>> {
    let topics = &route.source.topics;
    let filters = topics.filters.iter().chain(&topics.prefixes);
    Some((&route.from.as_ref()?.instance, filters.collect()))
}

/// Returns the [`MeshFeeder`]s of the routes that have any. There are none unless a route is one
/// direction of a two-way bridge, and keeps topics or has a fixed one.
pub(super) fn feeders(
    all: &[RouteConfig],
    gateway_id: GatewayId,
) -> HashMap<&RouteId, Arc<[MeshFeeder]>> {
    let mut directions = BTreeSet::new();
    let mut by_source = BTreeMap::<_, Vec<_>>::new();
    let mut by_destination = BTreeMap::<&str, BTreeMap<&GraphNode, Vec<_>>>::new();
    for route in all {
        if route.source.node != GraphNode::Unknown && route.sink.node != GraphNode::Unknown {
            directions.insert((&route.source.node, &route.sink.node));
        }
        if let Some(key) = source_key(route) {
            by_source
                .entry((key, &route.sink.node))
                .or_default()
                .push(route);
        }
        if has_plain_topic(route) {
            let by_node = by_destination.entry(&route.destination_label).or_default();
            by_node.entry(&route.source.node).or_default().push(route);
        }
    }
    let find = |config: &RouteConfig, by_node: &BTreeMap<&GraphNode, Vec<&RouteConfig>>| {
        let others = by_node
            .iter()
            .filter(|(node, _)| ***node != config.source.node);
        let mut found = BTreeMap::new();
        for shortcut in others.flat_map(|(_, routes)| routes) {
            let Some(key) = source_key(shortcut).filter(|_| is_shortcut(shortcut, config)) else {
                continue;
            };
            for feeder in by_source
                .get(&(key, &config.source.node))
                .into_iter()
                .flatten()
            {
                if replaces_detour(shortcut, feeder, config) {
                    found
                        .entry(feeder.route.id.clone())
                        .or_insert_with(|| MeshFeeder {
                            mark: RouteMark::new(gateway_id, &feeder.route.id),
                            syntax: feeder.route.source_syntax,
                            exchange: feeder.source.place.exchange().unwrap_or_default().into(),
                        });
                }
            }
        }
        Arc::<[MeshFeeder]>::from_iter(found.into_values())
    };
    let mut feeders = HashMap::new();
    for by_node in by_destination.values().filter(|by_node| by_node.len() > 1) {
        for routes in by_node.values() {
            let mut known = Vec::<(&RouteConfig, Arc<[MeshFeeder]>)>::new();
            for config in routes.iter().copied() {
                if !directions.contains(&(&config.sink.node, &config.source.node)) {
                    continue;
                }
                let position = known.iter().position(|(other, _)| is_alike(other, config));
                let position = position.unwrap_or_else(|| {
                    known.push((config, find(config, by_node)));
                    known.len() - 1
                });
                feeders.insert(&config.route.id, Arc::clone(&known[position].1));
            }
        }
    }
    feeders
}

/// Returns whether a message's topic at the destination is the same whatever its source.
fn has_plain_topic(config: &RouteConfig) -> bool {
    let template = &config.route.topic;
    (template.is_identity() || template.is_static())
        && config.route.topic_mapping == TopicMapping::default()
}

fn is_reliable(config: &RouteConfig) -> bool {
    config.route.delivery() == DeliveryClass::AtLeastOnce
}

/// Returns whether two routes from one node have the same feeders.
fn is_alike(one: &RouteConfig, other: &RouteConfig) -> bool {
    one.to == other.to
        && one.headers == other.headers
        && one.transforms() == other.transforms()
        && is_reliable(one) == is_reliable(other)
}

/// Returns whether `other`, which has a plain topic, delivers its messages as `config` would.
fn is_shortcut(other: &RouteConfig, config: &RouteConfig) -> bool {
    other.to == config.to && other.pipeline.is_none() && other.headers == config.headers
}

/// Returns whether `shortcut` delivers the same messages as `feeder` and `config` together.
fn replaces_detour(shortcut: &RouteConfig, feeder: &RouteConfig, config: &RouteConfig) -> bool {
    // Without acknowledgements, the source can lose a message before either route has it.
    let has_acks = feeder.source.origin.acks.is_yes();
    let detour_is_reliable = has_acks && is_reliable(feeder) && is_reliable(config);
    let keeps_payloads = !feeder.transforms() && !config.transforms();
    let sources = feeder.from.as_ref().zip(shortcut.from.as_ref());
    keeps_payloads
        && sources.is_some_and(|(one, other)| one.receives_same_messages(other))
        && (is_reliable(shortcut) || !detour_is_reliable)
}
