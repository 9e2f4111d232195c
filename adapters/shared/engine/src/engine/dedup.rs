//! Deduplication by an ID that the sender chose.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};

use tokio::time::Instant;

use super::settings::DedupSettings;
use crate::message::envelope::Envelope;

/// Two independently keyed hashes, so that a sender cannot make two IDs collide.
pub(super) type DedupId = [u64; 2];

/// The IDs of recently delivered messages, and of those in flight.
#[derive(Debug)]
pub(super) struct DedupCache {
    settings: DedupSettings,
    hashers: [RandomState; 2],
    in_flight: HashSet<DedupId>,
    delivered: HashSet<DedupId>,
    by_age: VecDeque<(Instant, DedupId)>,
}

impl DedupCache {
    pub(super) fn new(settings: DedupSettings) -> Self {
        Self {
            settings,
            hashers: Default::default(),
            in_flight: HashSet::new(),
            delivered: HashSet::new(),
            by_age: VecDeque::new(),
        }
    }

    /// Returns a message's ID. It includes the sender and the topic, so that one sender cannot
    /// suppress another's messages.
    pub(super) fn id(&self, envelope: &Envelope) -> Option<DedupId> {
        let id = envelope.headers.resolve(&self.settings.header)?;
        let session = envelope.session.as_deref();
        let sender = session.map(|session| (&session.listener, &session.principal));
        let parts = (sender, envelope.peer_text(), envelope.topic.as_str(), id);
        Some(self.hashers.each_ref().map(|state| state.hash_one(&parts)))
    }

    pub(super) fn is_delivered(&mut self, id: DedupId, now: Instant) -> bool {
        while let Some(&(at, oldest)) = self.by_age.front()
            && (at + self.settings.window <= now || self.by_age.len() > self.settings.entries)
        {
            self.by_age.pop_front();
            self.delivered.remove(&oldest);
        }
        self.delivered.contains(&id)
    }

    pub(super) fn is_in_flight(&self, id: DedupId) -> bool {
        self.in_flight.contains(&id)
    }

    pub(super) fn record_sent(&mut self, id: DedupId) {
        self.in_flight.insert(id);
    }

    pub(super) fn record_completed(&mut self, id: DedupId, delivered: bool, now: Instant) {
        self.in_flight.remove(&id);
        if delivered && self.delivered.insert(id) {
            self.by_age.push_back((now, id));
        }
    }

    pub(super) fn forget_in_flight(&mut self) {
        self.in_flight.clear();
    }
}
