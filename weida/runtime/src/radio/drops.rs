//! Counts a radio's dropped segments per topic and per dish. A *copy* is one dish's instance of a
//! segment. See `docs/internals/wire-protocol.md#segments`.
//!
//! A *parked connection* is a spare Unix socket on which a server can open a stream to its client.
//! See `docs/internals/wire-protocol.md#local-transports`.

use std::sync::Arc;

use parking_lot::Mutex;
use weida_core::PeerIdentity;

use crate::pubsub::{DropCause, DropTable};

/// Numbers of copies that a radio dropped for one dish connection, summed over all topics.
///
/// Drops caused by a Unix socket dish without a spare connection are counted only per topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DishDrops {
    /// The authenticated dish, or `None` if it is anonymous.
    pub peer: Option<PeerIdentity>,
    /// Copies dropped because the byte budget was exhausted.
    pub subscriber_budget: u64,
    /// Copies dropped because a queue was full.
    pub subscriber_queue: u64,
    /// Copies reset because a newer segment opened on their topic.
    pub superseded: u64,
    /// Copies reset because they exceeded their maximum age.
    pub expired: u64,
    /// Copies dropped because the datagram or header exceeded the dish's size limit.
    pub too_large: u64,
    /// Datagrams dropped because the dish does not accept datagrams.
    pub no_datagrams: u64,
    /// Copies that lost higher layers but kept layer 0.
    pub layers_cut: u64,
}

/// The drop counters of one dish connection.
pub(super) struct DishCounters(Mutex<DishDrops>);

impl DishCounters {
    pub(super) fn new(peer: Option<PeerIdentity>) -> Self {
        Self(Mutex::new(DishDrops {
            peer,
            ..DishDrops::default()
        }))
    }

    pub(super) fn counts(&self) -> DishDrops {
        self.0.lock().clone()
    }

    fn count(&self, cause: DropCause) {
        let mut drops = self.0.lock();
        match cause {
            DropCause::Budget => drops.subscriber_budget += 1,
            DropCause::Queue => drops.subscriber_queue += 1,
            DropCause::Superseded => drops.superseded += 1,
            DropCause::Expired => drops.expired += 1,
            DropCause::TooLarge => drops.too_large += 1,
            DropCause::NoDatagrams => drops.no_datagrams += 1,
            DropCause::LayersCut => drops.layers_cut += 1,
            DropCause::NoParkedConnection | DropCause::Declined => {}
        }
    }
}

/// Records drops for one topic and receiver.
#[derive(Clone)]
pub(super) struct DropRecorder {
    pub(super) topic: Arc<str>,
    pub(super) drops: Arc<DropTable>,
    /// The per-dish counters. `None` for a dialing peer.
    pub(super) dish: Option<Arc<DishCounters>>,
}

impl DropRecorder {
    pub(super) fn count(&self, cause: DropCause) {
        self.drops.count(&self.topic, cause);
        if let Some(dish) = &self.dish {
            dish.count(cause);
        }
    }
}
