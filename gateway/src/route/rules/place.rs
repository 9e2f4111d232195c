//! Tells a message that a route wrote from one that an application has published again.
//!
//! Applications copy headers, and the loop marks with them. So a route ends the `via` list with the
//! [`Place`] that it writes to:
//!
//! ```text
//! | ff ff ff ff | protocol: 5 bits | kind of name: 3 bits | hash of the name: 3 bytes |
//! ```
//!
//! The next route removes that mark, which is not a hop, and compares it with where it has read the
//! message.
//!
//! The broker is not part of a place. Two gateways may know one broker by different addresses, and
//! brokers pass messages to each other.

use std::sync::OnceLock;

use weida_engine::adapter::{GraphNode, Place};
use weida_engine::{Envelope, GatewayId, ReservedNames, Route, Topic, Via};

use crate::config::RouteConfig;

/// The first bytes of a place mark.
const TAG: [u8; 4] = [0xff; 4];
/// The bits of a place mark's fifth byte that hold the [`NameKind`].
const KIND_MASK: u8 = 0b111;

/// Hashes an exchange and a name to 3 bytes. Uses FNV-1a because marks outlive the process, so the
/// hash must be stable.
pub(super) fn name_hash(exchange: &str, name: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = exchange.bytes().fold(0xcbf2_9ce4_8422_2325, step);
    let hash = name.bytes().fold(step(hash, 0), step);
    (hash ^ (hash >> 24) ^ (hash >> 48)) & 0x00ff_ffff
}

/// What the name in a place mark stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameKind {
    /// Only the protocol is known.
    Unknown = 0,
    Topic = 1,
    /// A queue or a bucket.
    Node = 2,
    /// An exchange and a routing key.
    Exchange = 3,
    /// A routing key at the default exchange, which is also the name of a queue.
    DefaultExchange = 4,
}

impl NameKind {
    const fn from_bits(bits: u8) -> Self {
        match bits {
            1 => Self::Topic,
            2 => Self::Node,
            3 => Self::Exchange,
            4 => Self::DefaultExchange,
            _ => Self::Unknown,
        }
    }

    /// Returns whether a message that has not moved has the same name in both kinds.
    const fn is_comparable(self, other: Self) -> bool {
        match self {
            Self::Unknown => false,
            Self::Topic => matches!(other, Self::Topic),
            // Only the broker knows which queues are bound to an exchange.
            Self::Node => matches!(other, Self::Node | Self::DefaultExchange),
            Self::Exchange => matches!(other, Self::Exchange | Self::DefaultExchange),
            Self::DefaultExchange => !matches!(other, Self::Unknown | Self::Topic),
        }
    }
}

/// The place at which a message was written or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PlaceMark {
    protocol: u8,
    kind: NameKind,
    name: [u8; 3],
}

impl PlaceMark {
    /// Returns the mark at the end of `via`.
    pub(super) fn of(via: &Via) -> Option<Self> {
        let (tag, place) = via.as_slice().last()?.0.split_first_chunk()?;
        let &[bits, first, second, third] = place else {
            return None;
        };
        (*tag == TAG).then_some(Self {
            protocol: bits & !KIND_MASK,
            kind: NameKind::from_bits(bits & KIND_MASK),
            name: [first, second, third],
        })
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
        mark[4] = self.protocol | self.kind as u8;
        mark[5..].copy_from_slice(&self.name);
        if via.push(mark).is_err() {
            // Receivers keep one entry beyond the limit. Without its place, a message at the
            // highest `max_hops` would be filtered instead of dead-lettered.
            let hops = via.as_slice().iter().copied();
            *via = Via::from_received(hops.chain([GatewayId(mark)]));
        }
    }

    /// Returns whether the two are known to be different places.
    fn differs_from(self, other: Self) -> bool {
        self.protocol != other.protocol
            || self.kind.is_comparable(other.kind) && self.name != other.name
    }
}

/// Encodes a protocol's initial. Its versions share that, because brokers pass the marks
/// between them.
fn protocol_bits(protocol: &str) -> u8 {
    protocol.bytes().next().unwrap_or_default() << KIND_MASK.count_ones()
}

/// Returns whether `route` is certain to write `topic` as it is, which saves building the name.
fn keeps_topic(route: &Route, topic: &Topic) -> bool {
    let needs_no_escape = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    route.keeps_names()
        && topic.syntax() == route.topic.syntax()
        && topic.as_str().bytes().all(needs_no_escape)
}

/// Names the places of a route's source or sink.
#[derive(Debug)]
pub(super) struct EndPlaces {
    protocol: u8,
    place: Place,
    has_exchanges: bool,
    /// The name that a sink writes to, if every message gets the same.
    static_name: OnceLock<String>,
}

impl EndPlaces {
    /// Returns `None` unless the source is at a broker. No other source reads marks from headers.
    pub(super) fn source(config: &RouteConfig) -> Option<Self> {
        let protocol = config.from.as_ref()?.adapter.protocol;
        matches!(config.source.node, GraphNode::Broker(_)).then(|| Self {
            protocol: protocol_bits(protocol),
            place: config.source.place.clone(),
            has_exchanges: config.source.place.exchange().is_some(),
            static_name: OnceLock::new(),
        })
    }

    /// Returns `None` for a weida peer, which does not receive the marks as a header.
    pub(super) fn sink(config: &RouteConfig) -> Option<Self> {
        (!config.is_to_peer()).then(|| Self {
            protocol: protocol_bits(config.to.adapter.protocol),
            place: match config.sink.node {
                GraphNode::Broker(_) | GraphNode::Local(_) => config.sink.place.clone(),
                GraphNode::Unknown => Place::Unknown,
            },
            has_exchanges: config.sink.place.exchange().is_some(),
            static_name: OnceLock::new(),
        })
    }

    /// Returns whether this source is known to have read a message, which was published to
    /// `exchange`, at another place than `written`.
    pub(super) fn has_read_elsewhere(
        &self,
        written: PlaceMark,
        exchange: &str,
        envelope: &Envelope,
    ) -> bool {
        let read = match &self.place {
            Place::Unknown => self.unknown(),
            Place::Node(name) if written.kind != NameKind::Topic => self.node(name),
            // A message keeps its topic in whichever queue it reaches.
            Place::Topic | Place::Exchange { .. } | Place::Node(_) => {
                self.topic(exchange, envelope.topic.as_str())
            }
            Place::TopicHeader(name) => {
                self.topic(exchange, envelope.headers.get(name).unwrap_or_default())
            }
        };
        read.differs_from(written)
    }

    /// Returns where this sink writes a message that it publishes to `exchange`.
    pub(super) fn written_at(
        &self,
        exchange: &str,
        route: &Route,
        envelope: &Envelope,
    ) -> PlaceMark {
        match &self.place {
            Place::Unknown => self.unknown(),
            Place::Topic | Place::Exchange { .. } | Place::TopicHeader(_) => {
                if let Some(name) = self.static_name.get() {
                    return self.topic(exchange, name);
                }
                if keeps_topic(route, &envelope.topic) {
                    return self.topic(exchange, envelope.topic.as_str());
                }
                let Ok(name) = route.destination_name(envelope, &ReservedNames::NONE) else {
                    return self.unknown();
                };
                let mark = self.topic(exchange, &name);
                if route.topic.is_static() {
                    self.static_name.get_or_init(|| name);
                }
                mark
            }
            Place::Node(name) => self.node(name),
        }
    }

    fn unknown(&self) -> PlaceMark {
        self.mark(NameKind::Unknown, "", "")
    }

    fn node(&self, name: &str) -> PlaceMark {
        self.mark(NameKind::Node, "", name)
    }

    fn topic(&self, exchange: &str, name: &str) -> PlaceMark {
        let kind = if !exchange.is_empty() {
            NameKind::Exchange
        } else if name.is_empty() {
            // A source gives a message without a topic one of its own.
            NameKind::Unknown
        } else if self.has_exchanges {
            NameKind::DefaultExchange
        } else {
            NameKind::Topic
        };
        self.mark(kind, exchange, name)
    }

    fn mark(&self, kind: NameKind, exchange: &str, name: &str) -> PlaceMark {
        let [.., first, second, third] = name_hash(exchange, name).to_be_bytes();
        PlaceMark {
            protocol: self.protocol,
            kind,
            name: [first, second, third],
        }
    }
}
