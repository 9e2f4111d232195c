//! The counters that listeners and brokers have in common.

use std::array::from_fn;

use weida_engine::metrics::MetricsScope;

use super::{Counter, PublishResult};
use crate::codec::{PacketType, QoS};

/// The names of the packet types 1 to 15.
const PACKET_TYPES: [&str; 15] = [
    "connect",
    "connack",
    "publish",
    "puback",
    "pubrec",
    "pubrel",
    "pubcomp",
    "subscribe",
    "suback",
    "unsubscribe",
    "unsuback",
    "pingreq",
    "pingresp",
    "disconnect",
    "auth",
];

/// Counters by QoS and result.
type PublishCounters = [[Counter; PublishResult::ALL.len()]; 3];

/// The packets and messages of a listener or broker.
#[derive(Debug)]
pub struct Traffic {
    packets_in: [Counter; PACKET_TYPES.len()],
    packets_out: [Counter; PACKET_TYPES.len()],
    pub(super) published_in: PublishCounters,
    pub(super) published_out: PublishCounters,
    /// Received messages with the DUP flag.
    pub dup_in: Counter,
    /// Messages sent again after a reconnect.
    pub retransmitted: Counter,
    /// Messages above the peer's Maximum Packet Size.
    pub too_large_for_peer: Counter,
    /// Replies that arrived after their request had ended.
    pub late_reply: Counter,
    /// User properties that were removed because their names are reserved.
    pub reserved_meta_removed: Counter,
}

impl Traffic {
    pub(crate) fn new(scope: &MetricsScope) -> Self {
        let packets = |dir| {
            let counter =
                |kind| Counter::new(scope, &super::PACKETS, &[("type", kind), ("dir", dir)]);
            PACKET_TYPES.map(counter)
        };
        let published = |dir| {
            ["0", "1", "2"].map(|qos| {
                from_fn(|index| {
                    let result = PublishResult::ALL[index].as_str();
                    let labels = [("qos", qos), ("dir", dir), ("result", result)];
                    Counter::new(scope, &super::PUBLISH, &labels)
                })
            })
        };
        let counter = |metric| Counter::new(scope, metric, &[]);
        Self {
            packets_in: packets("ingress"),
            packets_out: packets("egress"),
            published_in: published("ingress"),
            published_out: published("egress"),
            dup_in: counter(&super::DUP_IN),
            retransmitted: counter(&super::RETRANSMIT),
            too_large_for_peer: counter(&super::TOO_LARGE_FOR_PEER),
            late_reply: counter(&super::LATE_REPLY),
            reserved_meta_removed: counter(&super::RESERVED_META_REMOVED),
        }
    }

    pub(crate) fn packets_in(&self, packet: PacketType) -> &Counter {
        &self.packets_in[type_index(packet)]
    }

    pub(crate) fn packets_out(&self, packet: PacketType) -> &Counter {
        &self.packets_out[type_index(packet)]
    }

    /// Returns the counter of received messages with this QoS and result.
    pub fn published_in(&self, qos: QoS, result: PublishResult) -> &Counter {
        &self.published_in[usize::from(qos.bits())][result.index()]
    }

    /// Returns the counter of sent messages with this QoS and result.
    pub fn published_out(&self, qos: QoS, result: PublishResult) -> &Counter {
        &self.published_out[usize::from(qos.bits())][result.index()]
    }
}

fn type_index(packet: PacketType) -> usize {
    usize::from(packet.first_byte(0) >> 4) - 1
}
