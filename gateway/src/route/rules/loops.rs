//! Loop detection, as `docs/guides/delivery.md` defines it.
//!
//! Every route adds an 8-byte mark to a message's `via` list:
//!
//! ```text
//! | route: 5 bytes of SHA-256(gateway, route name) | origin: 3 bytes of a hash of the topic |
//! ```
//!
//! A message that already carries the route's mark is a loop. That check alone would still let a
//! two-way bridge write each message back to its origin once. So a route also filters out a message
//! that its destination already has. There are two such cases:
//!
//! - *Echo*: the route would write the message to a topic that an earlier route on the message's
//!   path reads.
//! - *Mesh*: several brokers are bridged with each other, and another route delivers the message
//!   directly from its origin to the same destination.
//!
//! The origin hash distinguishes these cases from a new message whose headers were copied from
//! another one. If the configuration does not prove that the destination has a message, the route
//! delivers it.
//!
//! A message that is read at another [place](super::place) than it was written to has been published
//! again. Its marks get the origin [`HOP_ONLY`], so that they match no route of any gateway.
//!
//! A [`Resent`] value is the exception to the echo rule: its origin may have lost it.
//!
//! A message that an operator moves back into a queue or stream cannot be told from a loop. So a
//! second pass from there is dead-lettered, unless a two-way bridge explains it.

mod index;
mod mesh;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use weida_engine::adapter::{AnyEnd, Flow, GraphNode, LoopKind, Place, RouteStats, Subscriptions};
use weida_engine::{
    DropCause, Envelope, GatewayId, Outcome, Reason, Resent, ReservedNames, Route, RouteId,
    SourceKind, Topic, Via,
};

pub(super) use self::index::LoopIndex;
use self::mesh::MeshFeeder;
use super::place::{EndPlaces, PlaceMark, name_hash};
use super::second_pass::SecondPassLog;
use crate::plan::RouteConfig;

/// The bits of a mark that hold the origin hash.
const ORIGIN_MASK: u64 = 0x00ff_ffff;
/// The origin in a mark that counts only as a hop. No topic has this hash.
const HOP_ONLY: u64 = ORIGIN_MASK;

const SECOND_PASS: &str = "the message has already passed this route";
const REPLAY_SECOND_PASS: &str = "If it was moved back on purpose, replay the dead letter. \
    Otherwise, change the routes or the broker's bindings that return it.";

const fn is_hop_only(mark: GatewayId) -> bool {
    u64::from_be_bytes(mark.0) & ORIGIN_MASK == HOP_ONLY
}

/// The part of a mark that identifies a route of a gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RouteMark(u64);

impl RouteMark {
    fn new(gateway: GatewayId, route: &RouteId) -> Self {
        let digest = Sha256::new_with_prefix(gateway.0).chain_update(route.as_str());
        let [a, b, c, d, e, ..]: [u8; 32] = digest.finalize().into();
        Self(u64::from_be_bytes([a, b, c, d, e, 0, 0, 0]))
    }

    /// Returns the route that has added `mark`, unless that counts only as a hop.
    fn of(mark: GatewayId) -> Option<Self> {
        (!is_hop_only(mark)).then_some(Self(u64::from_be_bytes(mark.0) & !ORIGIN_MASK))
    }

    const fn with_origin(self, origin: u64) -> GatewayId {
        GatewayId((self.0 | origin).to_be_bytes())
    }

    const fn matches_mark(self, mark: GatewayId) -> bool {
        u64::from_be_bytes(mark.0) & !ORIGIN_MASK == self.0 && !is_hop_only(mark)
    }

    fn is_last(self, via: &Via) -> bool {
        let last = via.as_slice().last();
        last.is_some_and(|mark| self.matches_mark(*mark))
    }

    /// Returns the origin hash that this route recorded, if the message has passed it.
    fn origin(self, via: &Via) -> Option<u64> {
        self.origins(via).next()
    }

    /// Returns the origin hash of each pass. Only the writer of a path can have several.
    fn origins(self, via: &Via) -> impl Iterator<Item = u64> {
        let marks = via.as_slice().iter();
        let own = marks.filter(move |mark| self.matches_mark(**mark));
        own.map(|mark| u64::from_be_bytes(mark.0) & ORIGIN_MASK)
    }

    /// Prepares a new attempt. This also removes the hops of earlier passes, with which a dead letter
    /// would exceed the hop limit again.
    fn remove(self, via: &mut Via) {
        let marks = via.as_slice();
        // The later marks are those of the place at which the route would have written the message,
        // or of the routes that it has to pass again.
        if let Some(last) = marks.iter().rposition(|mark| self.matches_mark(*mark)) {
            *via = Via::from_received(marks[..last].iter().copied());
        }
        via.retain(|mark| !self.matches_mark(mark) && !is_hop_only(mark));
    }
}

/// Removes the mark of a gateway's `route`.
pub(super) fn remove_mark(gateway: GatewayId, route: &RouteId, via: &mut Via) {
    RouteMark::new(gateway, route).remove(via);
}

/// Hashes the exchange and topic to which a message was published.
fn origin_hash(exchange: &str, topic: &str) -> u64 {
    name_hash(exchange, topic).min(HOP_ONLY - 1)
}

/// The loop detection of one route.
#[derive(Debug)]
pub(super) struct LoopGuard {
    mark: RouteMark,
    max_hops: usize,
    /// 1 if the route reads a path, whose writer a direct route would not count.
    inner_hops: usize,
    /// Whether the destination is a weida peer, behind which the message may travel on.
    is_hop: bool,
    /// Whether the destination is a path that other routes read.
    has_readers: bool,
    /// Whether marks include the origin hash. False if no other route could use it.
    records_origin: bool,
    /// Whether another route runs in the opposite direction.
    is_two_way: bool,
    /// Whether the source is a queue or a stream. Behind a path, a message can say so too.
    is_from_queue: bool,
    /// `None` unless another route runs in the opposite direction.
    bridge: Option<Bridge>,
    /// Whether another route forwards this route's dead letters.
    has_dead_letter_route: bool,
    /// The header that names the exchange to which a message was published.
    exchange_header: Option<&'static str>,
    /// The exchange that this route publishes to; empty for other destinations.
    exchange: Box<str>,
    source: Option<EndPlaces>,
    /// `None` if no route could use a place mark.
    sink: Option<EndPlaces>,
    /// `None` if no route reads from this route's destination.
    outlet: Option<Arc<Outlet>>,
    /// The results of [`Self::reader`] so far. Thousands of routes can write where thousands read, so
    /// a pair is examined only when a message has passed both.
    known_readers: Mutex<BTreeMap<RouteMark, Option<Arc<DownstreamRoute>>>>,
    /// The routes that bring this route's messages into the gateway, in ascending order.
    entries: Arc<[RouteMark]>,
    /// The routes that deliver to this route's source while another route delivers the same
    /// messages directly to this route's destination.
    mesh_feeders: Arc<[MeshFeeder]>,
    /// The route whose dead letters this one forwards.
    dead_letters_of: Option<RouteMark>,
    second_passes: SecondPassLog,
    stats: Arc<RouteStats>,
}

impl LoopGuard {
    pub(super) fn new(config: &RouteConfig, index: &LoopIndex<'_>, stats: Arc<RouteStats>) -> Self {
        let gateway_id = index.gateway_id;
        let dead_letters_of = config.dead_letters_of.clone();
        let records_origin = index.meets_other_routes(config);
        let source = EndPlaces::source(config);
        // A listener removes the marks from its clients' messages, so none returns to its route.
        let may_return = source.is_some() || config.is_from_peer() || dead_letters_of.is_some();
        let sink = if may_return || records_origin {
            EndPlaces::sink(config)
        } else {
            None
        };
        Self {
            mark: RouteMark::new(gateway_id, &config.route.id),
            max_hops: config.max_hops,
            inner_hops: usize::from(config.is_reader()),
            is_hop: config.sink.handover.is_to_peer(),
            has_readers: config.sink.has_readers(),
            records_origin,
            is_two_way: config.is_two_way,
            // Pushed messages wait like those of a queue, but nothing stores them for an operator
            // to move back.
            is_from_queue: config.source.origin.flow == Flow::Queue
                && config.source.origin.can_retain_undeliverable,
            bridge: index.bridge(config),
            has_dead_letter_route: index.has_dead_letter_route(config),
            exchange_header: match config.source.place {
                Place::Exchange { header, .. } => Some(header),
                _ => None,
            },
            exchange: config.sink.place.exchange().unwrap_or_default().into(),
            source,
            sink,
            outlet: index.outlet(config),
            known_readers: Mutex::default(),
            entries: index.entries(config),
            mesh_feeders: index.mesh_feeders(config),
            dead_letters_of: dead_letters_of.map(|route| RouteMark::new(gateway_id, &route)),
            second_passes: SecondPassLog::new(config),
            stats,
        }
    }

    /// Checks a message that enters `route`, and marks it.
    pub(super) fn check_and_mark(
        &self,
        route: &Route,
        envelope: &mut Envelope,
    ) -> Result<(), (Outcome, Reason)> {
        if let Some(failed_route) = self.dead_letters_of {
            self.mark_dead_letter(failed_route, route, envelope);
            return Ok(());
        }
        let has_place = PlaceMark::of(&envelope.via).is_some();
        self.check_place(envelope);
        let is_resent = !envelope.via.is_empty() && Resent::of(envelope).is_some();
        if is_resent && envelope.peer.is_none() {
            self.restart_path(envelope);
        }
        let hops = envelope.via.len();
        let has_passed = self.mark.origin(&envelope.via).is_some();
        let origin = self.origin(envelope);
        // A reader has published the message under another topic. To the other readers, as to direct
        // routes, it is new. Each reader knows by its own mark whether it has had it.
        let is_derived = has_passed
            && self.has_readers
            && self
                .mark
                .origins(&envelope.via)
                .all(|other| other != origin);
        if has_passed && !is_derived {
            if self.may_have_been_moved_back(envelope, has_place) {
                self.stats.record_loop(LoopKind::Via);
                let reason = Reason::advised(SECOND_PASS, REPLAY_SECOND_PASS);
                return Err((Outcome::Dropped(DropCause::Loop), reason));
            }
            self.record_second_pass(route, envelope);
            return Err((Outcome::Filtered, SECOND_PASS.into()));
        }
        if hops > 0
            && !is_derived
            && let Some(reason) = self.suppression_reason(route, envelope)
        {
            self.stats.record_loop(LoopKind::Echo);
            return Err((Outcome::Filtered, reason.into()));
        }
        let mark = self.mark.with_origin(origin);
        if hops > self.max_hops + self.inner_hops || envelope.via.push(mark).is_err() {
            self.stats.record_loop(LoopKind::Hops);
            let limit = self.max_hops;
            let reason = format!("the message has passed {hops} routes; `max_hops` is {limit}");
            return Err((Outcome::Dropped(DropCause::Loop), reason.into()));
        }
        Ok(())
    }

    /// Returns whether a message with this route's mark comes from a queue or stream, and the
    /// configuration does not explain its return.
    fn may_have_been_moved_back(&self, envelope: &Envelope, has_place: bool) -> bool {
        let is_from_queue = self.is_from_queue
            || matches!(envelope.source_kind, SourceKind::Queue | SourceKind::Log);
        // The route has read its own dead letter, which would return for ever. See `mark_place`.
        let is_own_dead_letter =
            self.has_dead_letter_route && !has_place && self.mark.is_last(&envelope.via);
        let bridge = self.bridge.as_ref();
        let is_echo = bridge.is_some_and(|bridge| bridge.may_have_returned(&envelope.via));
        is_from_queue && !is_own_dead_letter && !is_echo && Resent::of(envelope).is_none()
    }

    /// Counts a message that has this route's mark, and logs it unless bridges explain its return.
    fn record_second_pass(&self, route: &Route, envelope: &Envelope) {
        let is_from_mesh = self.is_two_way && !self.mark.is_last(&envelope.via);
        if is_from_mesh
            || Resent::of(envelope).is_some()
            || self.suppression_reason(route, envelope).is_some()
        {
            self.stats.record_loop(LoopKind::Echo);
        } else {
            self.stats.record_loop(LoopKind::Via);
            self.second_passes.record(&route.name, envelope.received_at);
        }
    }

    /// Removes the place mark. If the message was read elsewhere, turns its other marks into hops.
    fn check_place(&self, envelope: &mut Envelope) {
        if let Some(written) = PlaceMark::take(&mut envelope.via)
            && let Some(source) = &self.source
            && source.has_read_elsewhere(written, self.source_exchange(envelope), envelope)
        {
            let to_hop = |mark: &GatewayId| (u64::from_be_bytes(mark.0) | HOP_ONLY).to_be_bytes();
            let marks = envelope.via.as_slice().iter().map(to_hop);
            envelope.via = Via::from_received(marks.map(GatewayId));
        }
    }

    /// Adds the place mark to a message in its final form.
    pub(super) fn mark_place(&self, route: &Route, envelope: &mut Envelope) {
        // The hop limit cannot stop a route that reads its own dead letters, so there the route's
        // mark must hold at any place.
        let is_read_back = |failed_route: RouteMark| failed_route.is_last(&envelope.via);
        if let Some(sink) = &self.sink
            && !envelope.via.is_empty()
            && !self.dead_letters_of.is_some_and(is_read_back)
        {
            let place = sink.written_at(self.sink_exchange(envelope), route, envelope);
            place.append_to(&mut envelope.via);
        }
    }

    /// Returns whether a new message is certain to be filtered or to exceed the hop limit.
    pub(super) fn exceeds_hops(&self, envelope: &Envelope) -> bool {
        let mut hops = envelope.via.len();
        if PlaceMark::of(&envelope.via).is_some() {
            hops -= 1;
        }
        hops > self.max_hops + self.inner_hops && Resent::of(envelope).is_none()
    }

    fn origin(&self, envelope: &Envelope) -> u64 {
        if !self.records_origin {
            return 0;
        }
        origin_hash(self.source_exchange(envelope), envelope.topic.as_str())
    }

    /// Returns the exchange to which a message was published.
    fn source_exchange<'a>(&self, envelope: &'a Envelope) -> &'a str {
        let header = self.exchange_header;
        let exchange = header.and_then(|name| envelope.headers.get(name));
        exchange.unwrap_or_default()
    }

    /// Returns the exchange to which this route publishes a message.
    fn sink_exchange<'a>(&'a self, envelope: &'a Envelope) -> &'a str {
        // The placeholder publishes each message to its original exchange.
        if &*self.exchange == "{exchange}" && self.exchange_header.is_some() {
            self.source_exchange(envelope)
        } else {
            &self.exchange
        }
    }

    /// Removes the marks of a round trip from a value that was restored to this route's source. It
    /// then counts as that source's own value again.
    fn restart_path(&self, envelope: &mut Envelope) {
        if self.mark.origin(&envelope.via) == Some(self.origin(envelope)) {
            let marks = envelope.via.as_slice().iter().copied();
            let earlier = marks.take_while(|mark| !self.mark.matches_mark(*mark));
            envelope.via = Via::from_received(earlier);
            Resent::Value.mark(envelope);
        }
    }

    /// Returns the other route with this `mark`, if it may receive the messages that this one writes.
    fn reader(&self, mark: RouteMark) -> Option<Arc<DownstreamRoute>> {
        let outlet = self.outlet.as_ref()?;
        let config = outlet.readers.get(&mark).filter(|_| mark != self.mark)?;
        let mut known = self.known_readers.lock();
        let reader = known.entry(mark).or_insert_with(|| {
            let feeds_writer = self.entries.binary_search(&mark).is_ok();
            DownstreamRoute::new(config, mark, outlet, feeds_writer).map(Arc::new)
        });
        reader.clone()
    }

    /// Returns the [readers](Self::reader) that a message has passed.
    fn passed_readers(&self, via: &Via) -> impl Iterator<Item = Arc<DownstreamRoute>> {
        let marks = via.as_slice().iter();
        marks.filter_map(|mark| self.reader(RouteMark::of(*mark)?))
    }

    /// Returns whether this route writes the message to the topic that it was first read from.
    fn returns_to_origin(&self, route: &Route, envelope: &Envelope) -> bool {
        destination_name(route, envelope).is_some_and(|name| {
            let origin = Some(origin_hash(&self.exchange, &name));
            let mut readers = self.passed_readers(&envelope.via);
            readers.any(|reader| reader.mark.origin(&envelope.via) == origin)
        })
    }

    /// Returns the reason to suppress the message, if the destination already has it.
    fn suppression_reason(&self, route: &Route, envelope: &Envelope) -> Option<&'static str> {
        let resent = Resent::of(envelope);
        if resent.is_some() && self.returns_to_origin(route, envelope) {
            return None;
        }
        // A value that came from another gateway has its mark too. Only that gateway can tell
        // whether the value is back at its origin. Behind a path, each reader decides that.
        let may_return_later = self.has_readers || (self.is_hop && envelope.via.len() > 1);
        if resent == Some(Resent::ToOrigin) && !may_return_later {
            return Some("the resent value did not come from this destination");
        }
        if self
            .mesh_feeders
            .iter()
            .any(|feeder| feeder.has_delivered(envelope))
        {
            return Some("another route delivers the message from its origin");
        }
        let exchange = self.sink_exchange(envelope);
        let is_echo = self.passed_readers(&envelope.via).any(|reader| {
            reader.mark.origins(&envelope.via).any(|origin| {
                destination_name(route, envelope)
                    .is_some_and(|name| reader.is_echo(origin, exchange, &name, envelope))
            })
        });
        is_echo.then_some("the message came from this destination")
    }

    /// Updates the marks of a dead letter that this route forwards.
    ///
    /// Removes the mark of `failed_route`, so that a dead letter that an operator moves back counts
    /// as a new attempt. If `failed_route` itself reads from the dead-letter destination, keeps its
    /// mark instead, to prevent a loop.
    fn mark_dead_letter(&self, failed_route: RouteMark, route: &Route, envelope: &mut Envelope) {
        let origin = failed_route.origin(&envelope.via);
        PlaceMark::take(&mut envelope.via);
        failed_route.remove(&mut envelope.via);
        let is_read_back = self.reader(failed_route).is_some_and(|reader| {
            destination_name(route, envelope).is_some_and(|name| {
                reader.reads(&name) || origin == Some(origin_hash(&self.exchange, &name))
            })
        });
        let mark = failed_route.with_origin(origin.unwrap_or(0));
        if is_read_back && envelope.via.push(mark).is_err() {
            envelope.via = Via::from_received([mark]);
        }
    }
}

/// Returns the message's topic at the route's destination, or `None` if it cannot be built. The
/// sink rejects such a message.
fn destination_name(route: &Route, envelope: &Envelope) -> Option<String> {
    route.destination_name(envelope, &ReservedNames::NONE).ok()
}

/// The routes that read one broker or listener.
type Readers = BTreeMap<RouteMark, RouteConfig>;

/// The destination of a route, and the routes that read from the same broker or listener.
#[derive(Debug)]
struct Outlet {
    to: AnyEnd,
    /// See [`Route::destination_prefixes`].
    prefixes: Vec<String>,
    readers: Arc<Readers>,
    is_read: OnceLock<bool>,
}

impl Outlet {
    /// Returns whether a route may receive the messages that are written here.
    fn is_read(&self) -> bool {
        *self.is_read.get_or_init(|| {
            let mut readers = self.readers.iter();
            readers.any(|(mark, reader)| DownstreamRoute::new(reader, *mark, self, false).is_some())
        })
    }
}

/// The two-way bridge of which a route is one direction.
#[derive(Debug)]
struct Bridge {
    mark: RouteMark,
    source: GraphNode,
    /// Where the route's messages leave the gateway, if that is not toward a peer.
    exits: Arc<[Arc<Outlet>]>,
    /// The destination of each route of this gateway.
    destinations: Arc<BTreeMap<RouteMark, GraphNode>>,
}

impl Bridge {
    /// Returns whether a route reads this route's messages at their destination, and the last route
    /// that a message has passed may have written it to the source.
    fn may_have_returned(&self, via: &Via) -> bool {
        let last = via.as_slice().last().and_then(|mark| RouteMark::of(*mark));
        let destination = last.and_then(|last| self.destinations.get(&last));
        last != Some(self.mark)
            && destination.is_none_or(|node| node.is_same_node(&self.source))
            && self.exits.iter().any(|exit| exit.is_read())
    }
}

/// A route (the reader) whose source is the broker or listener that another route (the writer)
/// delivers to.
#[derive(Debug)]
struct DownstreamRoute {
    mark: RouteMark,
    route: Route,
    /// See [`Route::destination_prefixes`].
    prefixes: Vec<String>,
    /// The filters that the reader is known to subscribe to.
    filters: Vec<String>,
    /// Whether the reader may also receive other topics, through bindings or stream subjects at the
    /// broker that the configuration does not show.
    has_unknown_subscriptions: bool,
    /// Whether the reader passes its messages to the writer through paths.
    feeds_writer: bool,
}

impl DownstreamRoute {
    /// Returns `None` if `reader` cannot receive the messages that are written at `outlet`.
    fn new(
        reader: &RouteConfig,
        mark: RouteMark,
        outlet: &Outlet,
        feeds_writer: bool,
    ) -> Option<Self> {
        let from = reader.from.as_ref()?;
        let found = from.subscriptions(&reader.source, &outlet.to)?;
        let Subscriptions {
            filters,
            may_have_other_bindings: has_unknown_subscriptions,
        } = found;
        let syntax = reader.route.source_syntax;
        let overlaps = |filter: &String| {
            let mut prefixes = outlet.prefixes.iter();
            prefixes.any(|prefix| syntax.may_match_prefix(filter, prefix))
        };
        (has_unknown_subscriptions || filters.iter().any(overlaps)).then(|| Self {
            mark,
            route: reader.route.clone(),
            prefixes: reader.route.destination_prefixes(),
            filters,
            has_unknown_subscriptions,
            feeds_writer,
        })
    }

    fn reads(&self, name: &str) -> bool {
        let syntax = self.route.source_syntax;
        self.filters
            .iter()
            .any(|filter| syntax.subscription_matches(filter, name))
    }

    /// Returns whether publishing `envelope` to the topic `name` would deliver it to this reader a
    /// second time. `origin` is the hash that the reader recorded when it first received the
    /// message.
    fn is_echo(&self, origin: u64, exchange: &str, name: &str, envelope: &Envelope) -> bool {
        if origin == origin_hash(exchange, name) {
            return self.has_unknown_subscriptions || self.reads(name);
        }
        // The two act as one route that publishes under another name. The reader filters the copy.
        if self.feeds_writer {
            return false;
        }
        // The topic differs from the one that the reader received. If the writer and the reader
        // undo each other's topic mapping, an echo would have its original topic, so this must be a
        // new message with copied headers. Otherwise assume an echo, unless the reader's fixed
        // topic prefix shows that it did not write this message.
        self.reads(name)
            && self.may_have_written(envelope)
            && (!self.maps_back_to_topic(name, envelope)
                || self.came_through_other_filter(origin, exchange, name, envelope))
    }

    /// Returns whether the reader received the message as `name` with the prefix of another of its
    /// filters. A template such as `{rest}` maps the topics of all filters to the same names.
    fn came_through_other_filter(
        &self,
        origin: u64,
        exchange: &str,
        name: &str,
        envelope: &Envelope,
    ) -> bool {
        let syntax = self.route.source_syntax;
        let prefixes = self.filters.iter().map(|filter| {
            let is_literal = |level: &&str| !syntax.wildcards().contains(&Some(*level));
            let levels = syntax.split(filter).take_while(is_literal);
            let length: usize = levels.map(|level| level.len() + 1).sum();
            &filter[..length.min(filter.len())]
        });
        let mut rests = prefixes
            .clone()
            .filter_map(|prefix| name.strip_prefix(prefix));
        rests.any(|rest| {
            let mut names = prefixes.clone().map(|prefix| format!("{prefix}{rest}"));
            names.any(|name| {
                origin_hash(exchange, &name) == origin && self.maps_back_to_topic(&name, envelope)
            })
        })
    }

    /// Returns whether this reader may have produced the message's current topic. That is false
    /// only if the reader was the last route to mark the message, and the topic lacks all of the
    /// reader's fixed prefixes.
    fn may_have_written(&self, envelope: &Envelope) -> bool {
        let topic = &envelope.topic;
        let separator = self.route.topic.syntax().separator();
        let name = format!("{}{separator}", topic.as_str());
        !self.mark.is_last(&envelope.via)
            || topic.syntax().separator() != separator
            || self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }

    /// Returns whether this reader maps `name` to the current topic of `envelope`.
    fn maps_back_to_topic(&self, name: &str, envelope: &Envelope) -> bool {
        let mut returned = envelope.clone();
        returned.topic = Topic::new(self.route.source_syntax, name);
        destination_name(&self.route, &returned).is_some_and(|renamed| {
            let syntax = self.route.topic.syntax().unbounded();
            let topic = &envelope.topic;
            renamed == topic.as_str()
                || syntax.name_to(topic.syntax(), &renamed).as_deref() == Ok(topic.as_str())
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use weida_engine::WEIDA;
    use weida_engine::adapter::AnyAdapter;

    use super::*;
    use crate::config::{ConfigInput, load_text};
    use crate::route::tests::TestBroker;

    #[test]
    fn echo_is_filtered_if_routes_keep_the_original_exchange() {
        let text = r#"
            gateway.data_dir = "data"
            broker = [{ name = "a", url = "test://a" }, { name = "b", url = "test://b" }]
            route = [
                { name = "out", from = { broker = "a", topic = "*" }, to = { broker = "b" } },
                { name = "back", from = { broker = "b", topic = "*" }, to = { broker = "a" } },
            ]
        "#;
        let input = ConfigInput {
            adapters: vec![AnyAdapter::new::<TestBroker>()],
            ..ConfigInput::default()
        };
        let mut routes = load_text(&input, text.to_owned()).unwrap().0.routes;
        for (config, (from, to)) in routes.iter_mut().zip([("a", "b"), ("b", "a")]) {
            let spec = Arc::make_mut(&mut config.spec);
            spec.source.node = GraphNode::Broker(from.into());
            let exchange = |name: &str| Place::Exchange {
                name: name.into(),
                header: "exchange",
            };
            spec.source.place = exchange("");
            spec.sink.node = GraphNode::Broker(to.into());
            spec.sink.place = exchange("{exchange}");
        }
        let index = LoopIndex::new(&routes, GatewayId([1; 8]));
        let pass = |config: &RouteConfig, exchange: &str, via: Via| {
            let mut envelope = Envelope::new(Topic::new(&WEIDA, "k"), "x".into(), Instant::now());
            envelope.headers.push("exchange", exchange).unwrap();
            envelope.via = via;
            let guard = LoopGuard::new(config, &index, Arc::default());
            let checked = guard.check_and_mark(&config.route, &mut envelope);
            checked.ok().map(|()| envelope.via)
        };
        let via = pass(&routes[0], "orders", Via::default()).unwrap();
        assert!(pass(&routes[1], "orders", via.clone()).is_none());
        assert!(pass(&routes[1], "invoices", via).is_some());
    }
}
