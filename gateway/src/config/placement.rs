//! Decides where components and routes run in a cluster with several shards.
//!
//! A route runs on every shard if its ends can and nothing needs a single place. Every other route
//! runs on [`PRIMARY_SHARD`], and the other shards forward their clients' messages to it.

use std::collections::HashSet;
use std::sync::Arc;

use weida_bridge::RouteId;
use weida_bridge::adapter::{AnyInstance, AnySpec};
use weida_bridge::cluster::PRIMARY_SHARD;
use weida_bridge::engine::{DeadLetterTarget, End, Ordering, Overflow, RouteSettings};

use super::{Config, DeadLetterTo, RouteConfig};

/// A part of a gateway that runs its own components and routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// The listeners that relay each client to its shard.
    Front,
    /// The shard with this number.
    Shard(usize),
}

impl Config {
    /// Returns the components and routes that run at `placement`. With one shard, `Shard(0)` is the
    /// whole configuration and `Front` has none.
    ///
    /// A shard's configuration lists all routes. Those that run elsewhere are marked as
    /// [forwarded](RouteConfig::is_forwarded).
    #[must_use]
    pub fn placed(self: &Arc<Self>, placement: Placement) -> Arc<Self> {
        if placement == Placement::Shard(PRIMARY_SHARD) {
            return Arc::clone(self);
        }
        let mut placed = Self::clone(self);
        if placement == Placement::Front {
            placed.routes.clear();
            placed.disabled_routes.clear();
        }
        for route in &mut placed.routes {
            route.is_forwarded = self.single_shard_reason(route).is_some();
        }
        let local = placed.routes.iter().filter(|route| !route.is_forwarded);
        let local: HashSet<&RouteId> = local.map(|route| &route.route.id).collect();
        let place = |spec: &AnySpec| {
            let is_sharded = spec.adapter.sharded && self.has_several_shards();
            let forwards = is_sharded && placement != Placement::Front;
            let spec =
                spec.with_ends(|id, end| local.contains(id) || forwards && end == End::Source);
            (is_sharded || !spec.routes().is_empty()).then_some(spec)
        };
        placed.components = self.components.iter().filter_map(place).collect();
        placed.required_brokers.retain(|name| {
            let is_built = |broker: &AnyInstance| {
                let mut components = placed.components.iter();
                components
                    .any(|spec| spec.adapter == broker.adapter && spec.instances.contains(name))
            };
            self.brokers().any(is_built)
        });
        Arc::new(placed)
    }

    /// Returns whether the gateway belongs to a cluster with more than one shard.
    #[must_use]
    pub fn has_several_shards(&self) -> bool {
        let cluster = self.cluster.as_ref();
        cluster.is_some_and(|cluster| cluster.shards.get() > 1)
    }

    /// Returns why a route runs only on shard 0, or `None` if it runs on every shard.
    #[must_use]
    pub fn single_shard_reason(&self, route: &RouteConfig) -> Option<&'static str> {
        // A route and the route for its dead letters run together.
        let parent = route.dead_letters_of.as_ref().and_then(|id| {
            let mut routes = self.routes.iter();
            routes.find(|other| other.route.id == *id)
        });
        let route = parent.unwrap_or(route);
        let is_pinned = |other: &RouteConfig| {
            other.dead_letters_of.as_ref() == Some(&route.route.id) && sink_reason(other).is_some()
        };
        self.own_reason(route).or_else(|| {
            (route.dead_letter_to == DeadLetterTo::Route && self.routes.iter().any(is_pinned))
                .then_some("the destination of its dead letters exists only once")
        })
    }

    fn own_reason(&self, route: &RouteConfig) -> Option<&'static str> {
        let options = &route.options;
        let is_from_clients = route.is_from_sharded_listener();
        let source_reason = route.source.parallel.reason().filter(|_| !is_from_clients);
        let has_tenant_rate = self.tenants.iter().any(|tenant| {
            route.route.tenant.as_ref() == Some(&tenant.name)
                && tenant
                    .messages_per_second
                    .is_some_and(|rate| rate.get() > 0)
        });
        // When a partition moves to another shard, its new messages would overtake spooled ones.
        let shards_keep_order =
            is_from_clients || route.source.is_partitioned && route.overflow != Overflow::Spill;
        let keeps_queue_order = !shards_keep_order && route.source.out_of_order_reason.is_none();
        let reasons = [
            (route.ordering != Ordering::None, "it sets `ordering`"),
            (route.ordering_key.is_some(), "it sets `ordering_key`"),
            (options.dedup.is_some(), "it sets `dedup`"),
            (options.report.is_some(), "it sets `report`"),
            (
                options
                    .rate_limit
                    .is_some_and(|rate| rate.per_second.get() > 0),
                "it sets `rate_limit`",
            ),
            (has_tenant_rate, "its tenant sets `messages_per_second`"),
            (
                route.dead_letter == DeadLetterTarget::Stop,
                "it stops at an undeliverable message",
            ),
            (
                keeps_queue_order,
                "it keeps the order of its source; `ordering = \"none\"` gives that up",
            ),
        ];
        let mut reasons = reasons.into_iter();
        source_reason
            .or_else(|| sink_reason(route))
            .or_else(|| reasons.find_map(|(applies, reason)| applies.then_some(reason)))
    }
}

impl RouteConfig {
    /// Returns the settings of the engine that stands in for the route on another shard.
    #[must_use]
    pub fn forwarding_settings(&self) -> RouteSettings {
        /// How many more messages than the route on shard 0 the engine holds. That route must fill
        /// up first, because it applies the overflow policy.
        const EXTRA_MESSAGES: usize = 256;
        const EXTRA_BYTES: usize = 1 << 20;

        let real = self.settings();
        let large_messages = self.route.max_message_bytes.saturating_mul(2);
        RouteSettings {
            forwards: true,
            requests: real.requests,
            // A forwarded message may still have been waiting when its channel ended.
            at_most_once: !real.keeps_until_sent,
            buffer_messages: real.buffer_messages + real.max_in_flight + EXTRA_MESSAGES,
            buffer_bytes: real
                .buffer_bytes
                .saturating_add(large_messages.max(EXTRA_BYTES)),
            max_in_flight: 0,
            overflow: real.overflow,
            ..RouteSettings::default()
        }
    }
}

fn sink_reason(route: &RouteConfig) -> Option<&'static str> {
    match route.to.adapter.sharded {
        true => (route.route.is_request).then_some("clients send their replies to one place"),
        false => route.sink.parallel.reason(),
    }
}
