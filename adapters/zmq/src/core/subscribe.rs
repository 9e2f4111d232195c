//! Subscriptions: what peers want from a publisher, and what a subscriber wants from its peers. [zmq 6]

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use super::attach::subscription;
use super::pipe::{Ending, Inbound};
use super::{Core, PeerKey};
use crate::error::RefuseError;
use crate::options::SubscriptionModel;
use crate::zmtp::command::printable_reason;
use crate::zmtp::{Frames, SocketType, Violation};
use std::sync::Arc;
use std::time::Duration;

impl Core {
    // === subscriber ===

    /// Tells every peer that nothing is wanted any more: the socket closes. [zmq 6.4]
    pub(super) fn want_nothing(&mut self) {
        for pipe in self.pipes.values_mut() {
            let Some(info) = pipe.link.as_ref().map(|link| Arc::clone(&link.info)) else {
                continue;
            };
            for prefix in self.wanted.keys() {
                pipe.push_control(subscription(self.kind, &info, prefix.clone(), false));
            }
        }
        self.wanted.clear();
    }

    // === publisher ===

    /// A message from a subscriber: frames that are subscriptions of the 3.0 form, and for XPUB the rest of it.
    pub(super) fn publisher_in(&mut self, id: u64, frames: Frames) -> Result<bool, Violation> {
        let looked_at = if self.options.only_first_subscribe {
            1
        } else {
            frames.len()
        };
        let is_subscription = |frame: &Bytes| matches!(frame.first(), Some(0 | 1));
        let mut rest = frames;
        if rest.as_slice()[..looked_at].iter().any(is_subscription) {
            let mut others = Vec::new();
            for (at, frame) in rest.into_vec().into_iter().enumerate() {
                match frame.first() {
                    Some(1) if at < looked_at => self.subscribed(id, frame.slice(1..))?,
                    Some(0) if at < looked_at => self.cancelled(id, &frame[1..])?,
                    _ => others.push(frame),
                }
            }
            if others.is_empty() {
                return Ok(false);
            }
            rest = Frames::many(others);
        }
        if self.kind == SocketType::Pub {
            self.counters.dropped_unwanted += 1;
            return Ok(false);
        }
        self.message_for_us(id, rest);
        Ok(true)
    }

    pub(super) fn subscribed(&mut self, id: u64, prefix: Bytes) -> Result<(), Violation> {
        let manual = self.is_manual();
        let (max, max_bytes) = (
            self.options.max_subscriptions,
            self.options.max_prefix_bytes,
        );
        let Some(pipe) = self.pipes.get_mut(&id).filter(|pipe| pipe.ending.is_none()) else {
            return Ok(());
        };
        let held = if manual { &pipe.asked } else { &pipe.prefixes };
        let over = held.len() >= max && !held.contains(&prefix);
        if over || prefix.len() > max_bytes {
            self.refuse_pipe(id, "subscription limit", Duration::ZERO);
            return Ok(());
        }
        // The prefix outlives the buffer it was read into.
        let prefix = Bytes::copy_from_slice(&prefix);
        if manual {
            let is_new = pipe.asked.insert(prefix.clone());
            self.event(id, subscribe_event(prefix, is_new));
            return Ok(());
        }
        let (new_for_peer, first) = self.apply_to(id, &prefix);
        if first || self.options.xpub_verbose || self.options.xpub_verboser {
            let is_new = first || (new_for_peer && self.options.xpub_verboser);
            self.event(id, subscribe_event(prefix, is_new));
        }
        self.writable.notify_waiters();
        Ok(())
    }

    fn apply_to(&mut self, id: u64, prefix: &Bytes) -> (bool, bool) {
        if let Some(pipe) = self.pipes.get_mut(&id) {
            pipe.prefixes.insert(prefix.clone());
        }
        let counted = self.options.subscription_model == SubscriptionModel::Counted;
        self.subscriptions.add(prefix, id, counted)
    }

    pub(super) fn cancelled(&mut self, id: u64, prefix: &[u8]) -> Result<(), Violation> {
        if self.admission
            && self.subscriptions.remove(prefix, id, true).is_some()
            && let Some(pipe) = self.pipes.get_mut(&id)
        {
            pipe.prefixes.remove(prefix);
        }
        if self.is_manual() {
            if self
                .pipes
                .get_mut(&id)
                .is_some_and(|pipe| pipe.asked.remove(prefix))
            {
                self.event(id, Inbound::Unsubscribe(Bytes::copy_from_slice(prefix)));
            } else {
                self.counters.unknown_cancels += 1;
            }
            return Ok(());
        }
        match self.subscriptions.remove(prefix, id, false) {
            None => self.counters.unknown_cancels += 1,
            Some((left, last)) => {
                if left && let Some(pipe) = self.pipes.get_mut(&id) {
                    pipe.prefixes.remove(prefix);
                }
                if last || self.options.xpub_verboser {
                    self.event(id, Inbound::Unsubscribe(Bytes::copy_from_slice(prefix)));
                }
            }
        }
        Ok(())
    }

    fn event(&mut self, id: u64, event: Inbound) {
        if self.kind == SocketType::XPub {
            self.queue_in(id, event);
            self.readable.notify_waiters();
        }
    }

    /// Subscribes a peer on behalf of a manual publisher.
    pub(crate) fn apply(&mut self, key: PeerKey, prefix: &Bytes) -> Result<(), RefuseError> {
        if self.is_ending(key) {
            return Err(RefuseError::NoPeer);
        }
        self.apply_to(key.pipe, prefix);
        self.writable.notify_waiters();
        if self.options.xpub_manual_last_value {
            self.last_value = Some(key);
        }
        Ok(())
    }

    /// Applies a subscription if the peer has requested it and not cancelled it since.
    pub(crate) fn admit(&mut self, key: PeerKey, prefix: &[u8]) -> bool {
        let requested = self
            .current(key)
            .and_then(|pipe| pipe.asked.get(prefix).cloned());
        requested.is_some_and(|prefix| self.apply(key, &prefix).is_ok())
    }

    /// Takes a subscription of a peer back on behalf of a manual publisher; says whether there was one.
    pub(crate) fn unapply(&mut self, key: PeerKey, prefix: &[u8]) -> Result<bool, RefuseError> {
        self.current(key).ok_or(RefuseError::NoPeer)?;
        let removed = self.subscriptions.remove(prefix, key.pipe, false);
        if let Some((true, _)) = removed
            && let Some(pipe) = self.current(key)
        {
            pipe.prefixes.remove(prefix);
        }
        Ok(removed.is_some())
    }

    /// Distinct prefixes that somebody is subscribed to.
    pub(crate) fn topics(&self) -> usize {
        self.subscriptions.len()
    }

    /// Peers subscribed to exactly this prefix.
    pub(crate) fn subscribers(&self, prefix: &[u8]) -> usize {
        self.subscriptions.peers_on(prefix)
    }

    /// Ends a peer with ERROR. Every later message passes it by. [zmq 14]
    ///
    /// Says whether the peer can be told the reason.
    pub(crate) fn refuse(
        &mut self,
        key: PeerKey,
        reason: &str,
        delay: Duration,
    ) -> Result<bool, RefuseError> {
        let pipe = self
            .current(key)
            .filter(|pipe| pipe.ending.is_none())
            .ok_or(RefuseError::NoPeer)?;
        let told = pipe.link.as_ref().is_some_and(|link| link.info.speaks_3_1);
        self.refuse_pipe(key.pipe, reason, delay);
        Ok(told)
    }

    /// What is known about the peer of a key, while it is connected.
    pub(crate) fn peer(&mut self, key: PeerKey) -> Option<Arc<crate::message::PeerInfo>> {
        self.current(key)?
            .link
            .as_ref()
            .map(|link| Arc::clone(&link.info))
    }

    fn refuse_pipe(&mut self, id: u64, reason: &str, delay: Duration) {
        self.forget_subscriptions(id);
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        let events = remaining_events(&pipe.inbox);
        self.counters.lost_unread += pipe.discard_in();
        for event in events {
            self.event(id, event);
        }
        let reason = printable_reason(reason);
        self.counters.lost_on_refuse += self.end(id, Ending::Refuse { reason, delay });
        self.counters.refused += 1;
        self.writable.notify_waiters();
    }

    // === subscriber ===

    /// Adds one subscription; peers hear of the first of its kind, or of each when `each`.
    pub(crate) fn want(&mut self, prefix: &Bytes, each: bool) {
        let count = self.wanted.entry(prefix.clone()).or_insert(0);
        *count = count.saturating_add(1);
        if *count == 1 || each {
            self.tell_all(prefix, true);
        }
    }

    /// Takes one subscription back; peers hear of the last of its kind, or of each when `each`. Says whether there
    /// was one.
    pub(crate) fn unwant(&mut self, prefix: &Bytes, each: bool) -> bool {
        let Some(count) = self.wanted.get_mut(prefix) else {
            return false;
        };
        *count -= 1;
        let last = *count == 0;
        if last {
            self.wanted.remove(prefix);
        }
        if last || each {
            self.tell_all(prefix, false);
        }
        true
    }

    fn tell_all(&mut self, prefix: &Bytes, on: bool) {
        let kind = self.kind;
        for pipe in self.pipes.values_mut() {
            if let Some(link) = &pipe.link {
                let control = subscription(kind, &link.info, prefix.clone(), on);
                pipe.push_control(control);
            }
        }
    }
}

const fn subscribe_event(prefix: Bytes, is_new: bool) -> Inbound {
    if is_new {
        Inbound::Subscribe(prefix)
    } else {
        Inbound::Resubscribe(prefix)
    }
}

/// Reduces a refused peer's unread items to the events that the application still needs.
///
/// Messages are dropped, and so is each subscription that both starts and ends among the items:
/// the application has not seen it and can no longer answer it.
fn remaining_events(unread: &VecDeque<Inbound>) -> Vec<Inbound> {
    let mut events = Vec::new();
    // The position of each prefix's latest unmatched `Subscribe` in `events`.
    let mut started = HashMap::new();
    for item in unread {
        match item {
            Inbound::Message(_) | Inbound::Resubscribe(_) => {}
            Inbound::Subscribe(prefix) => {
                started.insert(prefix, events.len());
                events.push(Some(Inbound::Subscribe(prefix.clone())));
            }
            Inbound::Unsubscribe(prefix) => match started.remove(prefix) {
                Some(at) => events[at] = None,
                None => events.push(Some(Inbound::Unsubscribe(prefix.clone()))),
            },
        }
    }
    events.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use tokio::sync::Notify;

    use super::*;
    use crate::core::NewPeer;
    use crate::message::PeerInfo;
    use crate::options::SocketOptions;
    use crate::zmtp::Metadata;

    fn peer(core: &mut Core) -> PeerKey {
        let info = PeerInfo {
            connection: 0,
            socket_type: Some(SocketType::XSub),
            routing_id: Bytes::new(),
            user_id: None,
            curve_key: None,
            remote_address: None,
            metadata: Metadata::new(),
            endpoint: String::new(),
            speaks_3_1: true,
        };
        let new = NewPeer {
            pipe: None,
            info,
            spare_id: [0; 16],
        };
        core.attach(new).unwrap().0
    }

    proptest! {
        /// Two peers write any messages: what is subscribed is what they asked for and did not take back, and once one
        /// has asked for too much it has nothing. [zmq 15]
        #[test]
        fn zmq_15_any_messages_to_a_publisher(
            messages in proptest::collection::vec(
                (0..2usize, proptest::collection::vec(proptest::collection::vec(0u8..4, 0..4), 1..3)),
                0..60,
            ),
        ) {
            let options = SocketOptions {
                max_subscriptions: 6,
                recv_hwm: 0,
                ..SocketOptions::default()
            };
            let bell = || Arc::new(Notify::new());
            let mut core = Core::new(SocketType::XPub, options, bell(), bell());
            let peers = [peer(&mut core), peer(&mut core)];
            let mut wanted: [Option<BTreeSet<Vec<u8>>>; 2] = [Some(BTreeSet::new()), Some(BTreeSet::new())];
            for (who, frames) in messages {
                for frame in &frames {
                    let Some(set) = &mut wanted[who] else { continue };
                    match frame.split_first() {
                        Some((1, prefix)) => {
                            set.insert(prefix.to_vec());
                        }
                        Some((0, prefix)) => {
                            set.remove(prefix);
                        }
                        _ => {}
                    }
                    if set.len() > 6 {
                        wanted[who] = None;
                    }
                }
                let message = Frames::many(frames.into_iter().map(Bytes::from).collect());
                let taken = core.deliver(peers[who], &mut VecDeque::from([message]));
                prop_assert_eq!(taken, Ok(true));
                let all: BTreeSet<_> = wanted.iter().flatten().flatten().collect();
                prop_assert_eq!(core.topics(), all.len());
            }
            for (who, key) in peers.into_iter().enumerate() {
                prop_assert_eq!(core.is_ending(key), wanted[who].is_none());
                core.detach(key, 0);
            }
            prop_assert_eq!(core.topics(), 0);
        }
    }
}
