//! Loop detection, as rule 8 of `docs/delivery.md` defines it.
//!
//! Every route adds an 8-byte mark to a message:
//!
//! ```text
//! | route: 5 bytes of SHA-256(gateway, route name) | origin: 3 bytes of a hash of the topic |
//! ```
//!
//! A message that carries the route's own mark is a loop. That alone would let a two-way bridge
//! write each message back to its origin once, so a route also filters a message that its
//! destination already has:
//!
//! - An *echo* would be written to where a route that it has passed reads it.
//! - In a *mesh* of bridges, a route from the message's origin delivers it to the same destination.
//!
//! The origin hash tells these from a new message that only copied another's headers. Where the
//! configuration does not show that the destination has a message, the route delivers it.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use weida_amqp::amqp10::client::SUBJECT;
use weida_amqp::amqp091::{Binding, Bound};
use weida_bridge::{
    Captures, DeliveryClass, DropCause, Envelope, GatewayId, Outcome, Reason, ReservedNames, Route,
    RouteId, Space, Topic, Via,
};
use weida_mqtt::MQTT;

use crate::config::valid::{
    End, ForeignEnd, NatsPlace, Origin, QueueEnd, RouteConfig, Target, Topology,
};
use crate::route::stats::{LoopKind, RouteStats};

/// The header in which an AMQP 0-9-1 source names the exchange that a message was published to.
const EXCHANGE_HEADER: &str = "amqp.exchange";

/// The bits of a mark that hold the origin hash.
const ORIGIN_MASK: u64 = 0x00ff_ffff;

/// The part of a mark that identifies a route of a gateway.
#[derive(Debug, Clone, Copy)]
struct RouteMark(u64);

impl RouteMark {
    fn new(gateway: GatewayId, route: &RouteId) -> Self {
        let digest = Sha256::new_with_prefix(gateway.0).chain_update(route.as_str());
        let [a, b, c, d, e, ..]: [u8; 32] = digest.finalize().into();
        Self(u64::from_be_bytes([a, b, c, d, e, 0, 0, 0]))
    }

    const fn with_origin(self, origin: u64) -> GatewayId {
        GatewayId((self.0 | origin).to_be_bytes())
    }

    const fn is_in(self, mark: GatewayId) -> bool {
        u64::from_be_bytes(mark.0) & !ORIGIN_MASK == self.0
    }

    /// Returns the origin hash that this route recorded, if the message has passed it.
    fn origin(self, via: &Via) -> Option<u64> {
        let mark = via.as_slice().iter().find(|mark| self.is_in(**mark))?;
        Some(u64::from_be_bytes(mark.0) & ORIGIN_MASK)
    }

    fn remove(self, via: &mut Via) {
        via.retain(|mark| !self.is_in(mark));
    }
}

/// Hashes where a message was published. FNV-1a, because marks outlive the process.
fn origin_hash(exchange: &str, topic: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = exchange.bytes().fold(0xcbf2_9ce4_8422_2325, step);
    let hash = topic.bytes().fold(step(hash, 0), step);
    (hash ^ (hash >> 24) ^ (hash >> 48)) & ORIGIN_MASK
}

/// The loop detection of one route.
#[derive(Debug)]
pub(super) struct LoopGuard {
    mark: RouteMark,
    max_hops: usize,
    /// False if no other route can use the origin hash.
    records_origin: bool,
    reads_queue: bool,
    /// The exchange that this route publishes to; empty for other destinations.
    exchange: Box<str>,
    /// The routes that may read what this one writes.
    readers: Vec<Reader>,
    /// The routes that feed this one and have a sibling with this route's destination.
    mesh: Vec<MeshFeeder>,
    /// The route whose dead letters this one forwards.
    dead_letters_of: Option<RouteMark>,
    stats: Arc<RouteStats>,
}

impl LoopGuard {
    pub(super) fn new(
        config: &RouteConfig,
        all: &[RouteConfig],
        own: GatewayId,
        stats: Arc<RouteStats>,
    ) -> Self {
        let dead_letters_of = match config.from.foreign() {
            Some(ForeignEnd::Letters(route)) => Some(RouteId::new(route)),
            _ => None,
        };
        let prefix = literal_prefix(&config.route);
        let readers = all.iter().filter(|other| match &dead_letters_of {
            Some(route) => other.route.id == *route,
            None => other.route.id != config.route.id,
        });
        Self {
            mark: RouteMark::new(own, &config.route.id),
            max_hops: usize::from(config.max_hops),
            records_origin: all.iter().any(|other| {
                other.sink_location.is(&config.source_location)
                    || other.source_location.is(&config.sink_location)
            }),
            reads_queue: matches!(config.from.foreign(), Some(ForeignEnd::Queue(_))),
            exchange: match config.to.foreign() {
                Some(ForeignEnd::Exchange(end)) => end.exchange.clone(),
                _ => Box::default(),
            },
            readers: readers
                .filter_map(|reader| Reader::new(reader, config, &prefix, own))
                .collect(),
            mesh: mesh_feeders(config, all, own),
            dead_letters_of: dead_letters_of.map(|route| RouteMark::new(own, &route)),
            stats,
        }
    }

    /// Checks a message that enters `route`, and marks it.
    pub(super) fn enter(
        &self,
        route: &Route,
        envelope: &mut Envelope,
    ) -> Result<(), (Outcome, Reason)> {
        if let Some(failed_route) = self.dead_letters_of {
            self.mark_dead_letter(failed_route, route, envelope);
            return Ok(());
        }
        let hops = envelope.via.len();
        if hops > 0
            && let Some(reason) = self.suppression(route, envelope)
        {
            self.stats.loop_suppressed(LoopKind::Via);
            return Err((Outcome::Filtered, reason.into()));
        }
        let mark = self.mark.with_origin(self.origin(envelope));
        if hops > self.max_hops || envelope.via.push(mark).is_err() {
            self.stats.loop_suppressed(LoopKind::Hops);
            let limit = self.max_hops;
            let reason = format!("the message has passed {hops} routes; `max_hops` is {limit}");
            return Err((Outcome::Dropped(DropCause::Loop), reason.into()));
        }
        Ok(())
    }

    fn origin(&self, envelope: &Envelope) -> u64 {
        if !self.records_origin {
            return 0;
        }
        let exchange = self.reads_queue.then(|| envelope.meta.get(EXCHANGE_HEADER));
        origin_hash(exchange.flatten().unwrap_or(""), envelope.topic.as_str())
    }

    /// Returns why the message must not be delivered again.
    fn suppression(&self, route: &Route, envelope: &Envelope) -> Option<&'static str> {
        if self.mark.origin(&envelope.via).is_some() {
            return Some("the message has already passed this route");
        }
        if self.mesh.iter().any(|feeder| feeder.brought(envelope)) {
            return Some("another route delivers the message from its origin");
        }
        let is_echo = self.readers.iter().any(|reader| {
            reader.mark.origin(&envelope.via).is_some_and(|origin| {
                destination_name(route, envelope)
                    .is_some_and(|name| reader.is_echo(origin, &self.exchange, &name, envelope))
            })
        });
        is_echo.then_some("the message came from this destination")
    }

    /// Removes the mark of the route that failed, so that a dead letter that is moved back is a
    /// new attempt. If that route reads the dead-letter destination itself, the letter gets the
    /// mark instead, or it would circle.
    fn mark_dead_letter(&self, failed_route: RouteMark, route: &Route, envelope: &mut Envelope) {
        let origin = failed_route.origin(&envelope.via);
        failed_route.remove(&mut envelope.via);
        let is_read_back = self.readers.first().is_some_and(|reader| {
            destination_name(route, envelope).is_some_and(|name| {
                reader.reads(&name) || origin == Some(origin_hash(&self.exchange, &name))
            })
        });
        let mark = failed_route.with_origin(origin.unwrap_or(0));
        if is_read_back && envelope.via.push(mark).is_err() {
            envelope.via = Via::claimed([mark]);
        }
    }
}

/// Renders a name. The sink rejects a message for which this fails.
fn destination_name(route: &Route, envelope: &Envelope) -> Option<String> {
    route.destination_name(envelope, &ReservedNames::NONE).ok()
}

/// Returns the leading segments that all names at the route's destination share.
fn literal_prefix(route: &Route) -> String {
    if route.nats_names {
        return String::new();
    }
    let any_message = Captures::new(route.source_syntax, &route.filter, &route.filter);
    route.topic.literal_prefix(&any_message)
}

/// A route whose source is at another route's destination.
#[derive(Debug)]
struct Reader {
    mark: RouteMark,
    route: Route,
    /// The names that the reader is known to receive.
    filters: Vec<String>,
    /// The broker may have bindings or stream subjects that the configuration does not show.
    may_read_more: bool,
}

impl Reader {
    /// Returns `None` if `reader` cannot receive what `writer` sends under names that start with
    /// `prefix`.
    fn new(
        reader: &RouteConfig,
        writer: &RouteConfig,
        prefix: &str,
        own: GatewayId,
    ) -> Option<Self> {
        if !reader.source_location.is(&writer.sink_location) {
            return None;
        }
        let (filters, may_read_more) = subscriptions(reader, &writer.to)?;
        let syntax = reader.route.source_syntax;
        let overlaps = |filter: &&str| may_match_prefix(syntax, filter, prefix);
        (may_read_more || filters.iter().any(overlaps)).then(|| Self {
            mark: RouteMark::new(own, &reader.route.id),
            route: reader.route.clone(),
            filters: filters.into_iter().map(str::to_owned).collect(),
            may_read_more,
        })
    }

    fn reads(&self, name: &str) -> bool {
        let syntax = self.route.source_syntax;
        // [MQTT-4.7.2-1]
        let is_hidden = *syntax == MQTT && name.starts_with('$');
        self.filters.iter().any(|filter| {
            syntax.matches(filter, name) && !(is_hidden && filter.starts_with(['#', '+']))
        })
    }

    /// Returns whether publishing `envelope` as `name` gives this reader a message again that it
    /// received with the hash `origin`.
    fn is_echo(&self, origin: u64, exchange: &str, name: &str, envelope: &Envelope) -> bool {
        if origin == origin_hash(exchange, name) {
            return self.may_read_more || self.reads(name);
        }
        // If the two routes undo each other's renaming, an echo has its original name, so this is
        // a new message with copied headers. If they do not, only a fixed prefix can show that.
        self.reads(name) && self.may_have_written(envelope) && !self.renames_back(name, envelope)
    }

    /// Returns false if this reader was the message's last route, but cannot have given it its
    /// current topic.
    fn may_have_written(&self, envelope: &Envelope) -> bool {
        let (topic, last) = (&envelope.topic, envelope.via.as_slice().last());
        let separator = self.route.topic.space().separator();
        !last.is_some_and(|mark| self.mark.is_in(*mark))
            || topic.syntax().separator() != separator
            || format!("{}{separator}", topic.as_str()).starts_with(&literal_prefix(&self.route))
    }

    /// Returns whether this reader maps `name` to the current topic of `envelope`.
    fn renames_back(&self, name: &str, envelope: &Envelope) -> bool {
        let mut returned = envelope.clone();
        returned.topic = Topic::new(self.route.source_syntax, name);
        destination_name(&self.route, &returned).is_some_and(|renamed| {
            let (syntax, topic) = (self.route.topic.space().unbounded(), &envelope.topic);
            renamed == topic.as_str()
                || syntax.name_to(topic.syntax(), &renamed).as_deref() == Ok(topic.as_str())
        })
    }
}

/// Returns whether `filter` may match a name that starts with the whole segments of `prefix`.
fn may_match_prefix(syntax: &Space, filter: &str, prefix: &str) -> bool {
    let [one, rest] = syntax.wildcards();
    let segments = prefix.split_terminator(syntax.separator());
    filter.is_empty()
        || (syntax.split(filter).zip(segments))
            .take_while(|(pattern, _)| Some(*pattern) != rest)
            .all(|(pattern, segment)| Some(pattern) == one || pattern == segment)
}

/// Returns the filters with which `reader` receives messages sent to `sink`, which is at the same
/// location, and whether it may receive others too. Returns `None` if it receives none.
fn subscriptions<'a>(reader: &'a RouteConfig, sink: &End) -> Option<(Vec<&'a str>, bool)> {
    let only = |filter: &'a str| Some((vec![filter], false));
    let (Some(source), Some(sink)) = (reader.from.foreign(), sink.foreign()) else {
        return only(&reader.route.filter);
    };
    match (source, sink) {
        (ForeignEnd::Mqtt(_) | ForeignEnd::Broker(_), _) => only(&reader.route.filter),
        (ForeignEnd::Queue(queue), ForeignEnd::Exchange(to)) if to.exchange.is_empty() => {
            only(&queue.queue)
        }
        (ForeignEnd::Queue(queue), ForeignEnd::Exchange(to)) => {
            let bindings = bindings(queue).filter(|binding| binding.exchange == to.exchange);
            let keys = bindings.map(|binding| &*binding.routing_key);
            Some((keys.collect(), true))
        }
        (ForeignEnd::Node(from), ForeignEnd::Node(to)) => match to.address.split_once(SUBJECT) {
            Some((before, after)) => only(from.address.strip_prefix(before)?.strip_suffix(after)?),
            None => only("#").filter(|_| from.address == to.address),
        },
        (ForeignEnd::Nats(from), ForeignEnd::Nats(to)) => match (&from.place, &to.place) {
            (NatsPlace::From(origin), NatsPlace::To(target)) => nats_subscriptions(origin, target),
            _ => None,
        },
        _ => None,
    }
}

fn nats_subscriptions<'a>(origin: &'a Origin, target: &Target) -> Option<(Vec<&'a str>, bool)> {
    match (origin, target) {
        (Origin::Bucket { bucket, keys }, Target::Put { bucket: written }) if bucket == written => {
            Some((vec![keys.as_str()], false))
        }
        (Origin::Bucket { .. }, _) | (_, Target::Put { .. } | Target::Get { .. }) => None,
        (Origin::Subject(from), _) => Some((vec![from.subject.as_str()], false)),
        (Origin::Stream(from), _) => {
            let written = match target {
                Target::Stream(to) => to.stream.as_deref(),
                _ => None,
            };
            let subjects = match (from.filters.is_empty(), written) {
                (_, Some(stream)) if *stream != *from.stream => return None,
                (true, Some(_)) => return Some((vec![">"], false)),
                (true, None) => &from.stream_subjects,
                (false, _) => &from.filters,
            };
            let subjects = subjects.iter().map(|subject| subject.as_str());
            Some((subjects.collect(), from.filters.is_empty()))
        }
    }
}

/// Returns the bindings that the route declares for its queue.
fn bindings(end: &QueueEnd) -> impl Iterator<Item = &Binding> {
    let declared = match &*end.topology {
        Topology::Declare(declared) => &declared.bindings[..],
        Topology::Passive | Topology::Off => &[],
    };
    let is_own = |binding: &&Binding| matches!(&binding.to, Bound::Queue(to) if *to == end.queue);
    declared.iter().filter(is_own)
}

/// A route that brings messages to a bridge's source, while its sibling takes the same messages
/// directly to the bridge's destination.
#[derive(Debug)]
struct MeshFeeder {
    mark: RouteMark,
    syntax: &'static Space,
    exchange: Box<str>,
}

impl MeshFeeder {
    /// Returns whether this route brought the message, under the topic that it still has.
    fn brought(&self, envelope: &Envelope) -> bool {
        self.mark.origin(&envelope.via).is_some_and(|origin| {
            let name = envelope.topic.to_syntax(self.syntax);
            name.is_ok_and(|name| origin_hash(&self.exchange, &name) == origin)
        })
    }
}

/// Finds the feeders of `config`, if it is one direction of a two-way bridge that keeps topics.
fn mesh_feeders(config: &RouteConfig, all: &[RouteConfig], own: GatewayId) -> Vec<MeshFeeder> {
    let keeps_topics = |route: &Route| route.topic.is_identity() && !route.nats_names;
    let is_reliable = |other: &RouteConfig| other.route.delivery == DeliveryClass::AtLeastOnce;
    let is_reverse = |other: &RouteConfig| {
        other.source_location.is(&config.sink_location)
            && other.sink_location.is(&config.source_location)
    };
    if !keeps_topics(&config.route) || !all.iter().any(is_reverse) {
        return Vec::new();
    }
    let is_shortcut = |other: &&RouteConfig| {
        other.source_location != config.source_location
            && other.to == config.to
            && keeps_topics(&other.route)
            && other.conditions.is_empty()
            && other.transform == config.transform
    };
    let shortcuts: Vec<&RouteConfig> = all.iter().filter(is_shortcut).collect();
    let has_shortcut = |feeder: &&RouteConfig| {
        let detour_is_reliable = is_reliable(feeder) && is_reliable(config);
        feeder.sink_location.is(&config.source_location)
            && shortcuts.iter().any(|shortcut| {
                receive_the_same(&feeder.from, &shortcut.from)
                    && (is_reliable(shortcut) || !detour_is_reliable)
            })
    };
    let feeder = |feeder: &RouteConfig| MeshFeeder {
        mark: RouteMark::new(own, &feeder.route.id),
        syntax: feeder.route.source_syntax,
        exchange: match feeder.from.foreign() {
            Some(ForeignEnd::Queue(queue)) => bindings(queue).next().map(|it| it.exchange.clone()),
            _ => None,
        }
        .unwrap_or_default(),
    };
    all.iter().filter(has_shortcut).map(feeder).collect()
}

/// Returns whether each of two sources gets its own copy of the same messages.
fn receive_the_same(one: &End, other: &End) -> bool {
    match (one.foreign(), other.foreign()) {
        (Some(ForeignEnd::Queue(one)), Some(ForeignEnd::Queue(other))) => {
            let keys = |queue| bindings(queue).map(|it| (&it.exchange, &it.routing_key));
            one.broker == other.broker
                && one.queue != other.queue
                && keys(one).next().is_some()
                && keys(one).eq(keys(other))
        }
        (Some(ForeignEnd::Mqtt(_)), _) => one == other,
        (Some(ForeignEnd::Broker(end)), _) => one == other && end.shared.is_none(),
        (Some(ForeignEnd::Zmq(end)), _) => one == other && end.pattern.has_topics(),
        (Some(ForeignEnd::Nats(end)), _) => {
            let is_subscription = matches!(
                &end.place,
                NatsPlace::From(Origin::Subject(from)) if from.queue.is_none()
            );
            one == other && is_subscription
        }
        _ => false,
    }
}
