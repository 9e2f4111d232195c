//! Tells a message that a route wrote from one that an application derived from it.
//!
//! Applications copy headers, and the loop marks with them. So a route that writes to a broker ends
//! the `via` list with the [`Place`] that it writes to:
//!
//! ```text
//! | ff ff ff ff | protocol and kind of place: 1 byte | 3 bytes of a hash of its name |
//! ```
//!
//! The next route removes that mark, which is not a hop, and compares it with where it has read the
//! message.

use std::sync::OnceLock;

use weida_engine::adapter::{GraphNode, Place};
use weida_engine::{Envelope, GatewayId, ReservedNames, Route, Via};

use crate::config::RouteConfig;

/// The first bytes of a place mark.
const TAG: [u8; 4] = [0xff; 4];

/// Hashes an exchange and a name to 3 bytes. Uses FNV-1a because marks outlive the process, so the
/// hash must be stable.
pub(super) fn name_hash(exchange: &str, name: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = exchange.bytes().fold(0xcbf2_9ce4_8422_2325, step);
    let hash = name.bytes().fold(step(hash, 0), step);
    (hash ^ (hash >> 24) ^ (hash >> 48)) & 0x00ff_ffff
}

/// The place at which a message was written or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PlaceMark {
    kind: u8,
    name: [u8; 3],
}

impl PlaceMark {
    /// Returns the mark at the end of `via`.
    pub(super) fn of(via: &Via) -> Option<Self> {
        let (tag, place) = via.as_slice().last()?.0.split_first_chunk()?;
        let &[kind, first, second, third] = place else {
            return None;
        };
        let name = [first, second, third];
        (*tag == TAG).then_some(Self { kind, name })
    }

    /// Removes and returns the mark at the end of `via`.
    pub(super) fn take(via: &mut Via) -> Option<Self> {
        let place = Self::of(via)?;
        via.retain(|mark| !mark.0.starts_with(&TAG));
        Some(place)
    }

    pub(super) fn append_to(self, via: &mut Via) {
        let mut mark = [0; 8];
        mark[..4].copy_from_slice(&TAG);
        mark[4] = self.kind;
        mark[5..].copy_from_slice(&self.name);
        // The hops take precedence in a full list.
        let _: Result<(), _> = via.push(GatewayId(mark));
    }

    /// Returns whether the two are known to be different places.
    pub(super) fn differs_from(self, other: Self) -> bool {
        self.kind == other.kind && self.name != other.name
    }
}

/// A route's source or sink at a broker.
#[derive(Debug)]
pub(super) struct BrokerEnd {
    protocol: &'static str,
    place: Place,
    /// The name that a sink writes to, if every message gets the same.
    static_name: OnceLock<String>,
}

impl BrokerEnd {
    pub(super) fn source(config: &RouteConfig) -> Option<Self> {
        let protocol = config.from.as_ref()?.adapter.protocol;
        Self::new(protocol, &config.source.node, &config.source.place)
    }

    pub(super) fn sink(config: &RouteConfig) -> Option<Self> {
        let protocol = config.to.adapter.protocol;
        Self::new(protocol, &config.sink.node, &config.sink.place)
    }

    fn new(protocol: &'static str, node: &GraphNode, place: &Place) -> Option<Self> {
        matches!(node, GraphNode::Broker(_)).then(|| Self {
            protocol,
            place: place.clone(),
            static_name: OnceLock::new(),
        })
    }

    /// Returns where this source has read a message that was published to `exchange`.
    pub(super) fn read_at(&self, exchange: &str, envelope: &Envelope) -> Option<PlaceMark> {
        match &self.place {
            Place::Unknown => None,
            Place::Topic => self.topic(exchange, envelope.topic.as_str()),
            Place::TopicHeader(name) => self.topic(exchange, envelope.headers.get(name)?),
            Place::Node(name) => Some(self.mark("node", "", name)),
        }
    }

    /// Returns where this sink writes a message that it publishes to `exchange`.
    pub(super) fn written_at(
        &self,
        exchange: &str,
        route: &Route,
        envelope: &Envelope,
    ) -> Option<PlaceMark> {
        match &self.place {
            Place::Unknown => None,
            Place::Topic | Place::TopicHeader(_) => {
                if let Some(name) = self.static_name.get() {
                    return self.topic(exchange, name);
                }
                let name = route.destination_name(envelope, &ReservedNames::NONE);
                let name = name.ok()?;
                let mark = self.topic(exchange, &name);
                if route.topic.is_static() {
                    self.static_name.get_or_init(|| name);
                }
                mark
            }
            Place::Node(name) => Some(self.mark("node", "", name)),
        }
    }

    fn topic(&self, exchange: &str, name: &str) -> Option<PlaceMark> {
        // A source gives a message without a topic one of its own.
        let is_named = !exchange.is_empty() || !name.is_empty();
        is_named.then(|| self.mark("topic", exchange, name))
    }

    /// The kind includes the protocol, because a broker names one place differently in each.
    fn mark(&self, kind: &str, exchange: &str, name: &str) -> PlaceMark {
        let [.., kind] = name_hash(self.protocol, kind).to_be_bytes();
        let [.., first, second, third] = name_hash(exchange, name).to_be_bytes();
        let name = [first, second, third];
        PlaceMark { kind, name }
    }
}
