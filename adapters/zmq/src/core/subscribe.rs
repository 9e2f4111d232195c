//! Subscription handling in the socket core. A publisher tracks the subscriptions of its peers, and
//! a subscriber sends its own subscriptions to them.

use std::collections::{BTreeMap, HashMap, VecDeque};

use bytes::Bytes;

use super::attach::subscription_control;
use super::pipe::{CloseAction, Inbound};
use super::{PeerKey, SocketCore};
use crate::error::Error;
use crate::options::SubscriptionModel;
use crate::zmtp::command::printable_reason;
use crate::zmtp::{Frames, SocketType, Violation};
use std::sync::Arc;
use std::time::Duration;

impl SocketCore {
    /// Sends CANCEL for all subscriptions to all peers. Called when the socket closes.
    pub(super) fn unsubscribe_all(&mut self) {
        for pipe in self.pipes.values_mut() {
            let Some(info) = pipe.conn.as_ref().map(|conn| Arc::clone(&conn.info)) else {
                continue;
            };
            for prefix in self.own_subscriptions.keys() {
                pipe.push_control(subscription_control(
                    self.kind,
                    &info,
                    prefix.clone(),
                    false,
                ));
            }
        }
        self.own_subscriptions.clear();
    }

    /// Handles a message from a subscriber. Frames that start with 1 or 0 are ZMTP 3.0
    /// subscriptions and cancellations. XPUB passes the other frames to the application.
    pub(super) fn handle_subscriber_message(
        &mut self,
        id: u64,
        frames: Frames,
    ) -> Result<bool, Violation> {
        let inspected = if self.options.only_first_subscribe {
            1
        } else {
            frames.len()
        };
        let is_subscription = |frame: &Bytes| matches!(frame.first(), Some(0 | 1));
        let mut rest = frames;
        if rest.as_slice()[..inspected].iter().any(is_subscription) {
            let mut others = Vec::new();
            for (index, frame) in rest.into_vec().into_iter().enumerate() {
                match frame.first() {
                    Some(1) if index < inspected => self.handle_subscribe(id, frame.slice(1..))?,
                    Some(0) if index < inspected => self.handle_cancel(id, &frame[1..])?,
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
        self.accept_message(id, rest);
        Ok(true)
    }

    pub(super) fn handle_subscribe(&mut self, id: u64, prefix: Bytes) -> Result<(), Violation> {
        let manual = self.is_manual();
        let max = self.options.max_subscriptions;
        let max_bytes = self.options.max_prefix_bytes;
        let Some(pipe) = self
            .pipes
            .get_mut(&id)
            .filter(|pipe| pipe.close_action.is_none())
        else {
            return Ok(());
        };
        let current = if manual {
            &pipe.requested_prefixes
        } else {
            &pipe.prefixes
        };
        let over_limit = current.len() >= max && !current.contains(&prefix);
        if over_limit || prefix.len() > max_bytes {
            self.refuse_pipe(id, "subscription limit", Duration::ZERO);
            return Ok(());
        }
        // Copy the prefix, so that it does not keep the read buffer alive.
        let prefix = Bytes::copy_from_slice(&prefix);
        if manual {
            let is_new = pipe.requested_prefixes.insert(prefix.clone());
            self.queue_event(id, subscribe_event(prefix, is_new));
            return Ok(());
        }
        let (new_for_peer, first) = self.add_subscription(id, &prefix);
        if first || self.options.xpub_verbose || self.options.xpub_verboser {
            let is_new = first || (new_for_peer && self.options.xpub_verboser);
            self.queue_event(id, subscribe_event(prefix, is_new));
        }
        self.writable.notify_waiters();
        Ok(())
    }

    fn add_subscription(&mut self, id: u64, prefix: &Bytes) -> (bool, bool) {
        if let Some(pipe) = self.pipes.get_mut(&id) {
            pipe.prefixes.insert(prefix.clone());
        }
        let counted = self.options.subscription_model == SubscriptionModel::Counted;
        self.subscriptions.add(prefix, id, counted)
    }

    pub(super) fn handle_cancel(&mut self, id: u64, prefix: &[u8]) -> Result<(), Violation> {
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
                .is_some_and(|pipe| pipe.requested_prefixes.remove(prefix))
            {
                self.queue_event(id, Inbound::Unsubscribe(Bytes::copy_from_slice(prefix)));
            } else {
                self.counters.unknown_cancels += 1;
            }
            return Ok(());
        }
        match self.subscriptions.remove(prefix, id, false) {
            None => self.counters.unknown_cancels += 1,
            Some((removed, last)) => {
                if removed && let Some(pipe) = self.pipes.get_mut(&id) {
                    pipe.prefixes.remove(prefix);
                }
                if last || self.options.xpub_verboser {
                    self.queue_event(id, Inbound::Unsubscribe(Bytes::copy_from_slice(prefix)));
                }
            }
        }
        Ok(())
    }

    fn queue_event(&mut self, id: u64, event: Inbound) {
        if self.kind == SocketType::XPub {
            self.enqueue_inbound(id, event);
            self.readable.notify_waiters();
        }
    }

    /// Subscribes a peer to `prefix` in manual mode.
    pub(crate) fn apply_subscription(&mut self, key: PeerKey, prefix: &Bytes) -> Result<(), Error> {
        if self.is_closing(key) {
            return Err(Error::NoSubscriber);
        }
        self.add_subscription(key.pipe, prefix);
        self.writable.notify_waiters();
        if self.options.xpub_manual_last_value {
            self.last_value_peer = Some(key);
        }
        Ok(())
    }

    /// Applies a subscription if the peer has requested it and not cancelled it since.
    pub(crate) fn accept_subscription(&mut self, key: PeerKey, prefix: &[u8]) -> bool {
        let requested = self
            .connected_pipe(key)
            .and_then(|pipe| pipe.requested_prefixes.get(prefix).cloned());
        requested.is_some_and(|prefix| self.apply_subscription(key, &prefix).is_ok())
    }

    /// Removes a peer's subscription in manual mode, however often it was made. Returns whether it
    /// existed.
    pub(crate) fn remove_subscription(
        &mut self,
        key: PeerKey,
        prefix: &[u8],
    ) -> Result<bool, Error> {
        self.connected_pipe(key).ok_or(Error::NoSubscriber)?;
        let removed = self.subscriptions.remove(prefix, key.pipe, true);
        if removed.is_some()
            && let Some(pipe) = self.connected_pipe(key)
        {
            pipe.prefixes.remove(prefix);
        }
        Ok(removed.is_some())
    }

    /// Returns the number of distinct subscribed prefixes.
    pub(crate) fn topic_count(&self) -> usize {
        self.subscriptions.len()
    }

    /// Returns the number of peers subscribed to exactly `prefix`.
    pub(crate) fn subscriber_count(&self, prefix: &[u8]) -> usize {
        self.subscriptions.subscriber_count(prefix)
    }

    /// Sends ERROR to a peer and closes its connection. No further messages are queued for it.
    ///
    /// Returns whether the peer can receive the reason, which requires ZMTP 3.1.
    pub(crate) fn refuse(
        &mut self,
        key: PeerKey,
        reason: &str,
        delay: Duration,
    ) -> Result<bool, Error> {
        let pipe = self
            .connected_pipe(key)
            .filter(|pipe| pipe.close_action.is_none())
            .ok_or(Error::NoSubscriber)?;
        let can_receive_reason = pipe.conn.as_ref().is_some_and(|conn| conn.info.is_zmtp_3_1);
        self.refuse_pipe(key.pipe, reason, delay);
        Ok(can_receive_reason)
    }

    /// Returns the peer's properties while it is connected.
    pub(crate) fn peer_info(&mut self, key: PeerKey) -> Option<Arc<crate::message::PeerInfo>> {
        self.connected_pipe(key)?
            .conn
            .as_ref()
            .map(|conn| Arc::clone(&conn.info))
    }

    fn refuse_pipe(&mut self, id: u64, reason: &str, delay: Duration) {
        self.remove_subscriptions(id);
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        let events = remaining_events(&pipe.inbox);
        self.counters.lost_unread += pipe.discard_in();
        for event in events {
            self.queue_event(id, event);
        }
        let reason = printable_reason(reason);
        self.counters.lost_on_refuse +=
            self.close_connection(id, CloseAction::Refuse { reason, delay });
        self.counters.refused += 1;
        self.writable.notify_waiters();
    }

    /// Subscribes this socket to `prefix`. SUBSCRIBE is sent for the first reference, or for every
    /// one if `forward_all` is set.
    pub(crate) fn subscribe(&mut self, prefix: &Bytes, forward_all: bool) {
        let count = self.own_subscriptions.entry(prefix.clone()).or_insert(0);
        *count = count.saturating_add(1);
        if *count == 1 || forward_all {
            self.send_subscription(prefix, true);
        }
    }

    /// Removes one reference to `prefix`, and returns whether there was one. CANCEL is sent for the
    /// last reference, or for every one if `forward_all` is set.
    pub(crate) fn unsubscribe(&mut self, prefix: &Bytes, forward_all: bool) -> bool {
        let Some(count) = self.own_subscriptions.get_mut(prefix) else {
            return false;
        };
        *count -= 1;
        let last = *count == 0;
        if last {
            self.own_subscriptions.remove(prefix);
        }
        if last || forward_all {
            self.send_subscription(prefix, false);
        }
        true
    }

    /// Returns the prefixes that this socket has subscribed to.
    pub(crate) fn own_prefixes(&self) -> impl Iterator<Item = &Bytes> {
        self.own_subscriptions.keys()
    }

    /// Removes all references to `prefixes`, and returns how many each had.
    pub(crate) fn withdraw_subscriptions(
        &mut self,
        prefixes: impl IntoIterator<Item = Bytes>,
    ) -> BTreeMap<Bytes, usize> {
        let withdraw = |prefix| {
            let count = self.own_subscriptions.remove(&prefix)?;
            self.send_subscription(&prefix, false);
            Some((prefix, count))
        };
        prefixes.into_iter().filter_map(withdraw).collect()
    }

    fn send_subscription(&mut self, prefix: &Bytes, subscribe: bool) {
        let kind = self.kind;
        for pipe in self.pipes.values_mut() {
            if let Some(conn) = &pipe.conn {
                let control = subscription_control(kind, &conn.info, prefix.clone(), subscribe);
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
/// Messages are dropped, and so is each subscription that both starts and ends among the items: the
/// application has not seen it and can no longer respond to it.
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
                Some(index) => events[index] = None,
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

    use super::*;
    use crate::core::NewPeer;
    use crate::message::PeerInfo;
    use crate::options::SocketOptions;
    use crate::zmtp::Metadata;

    fn attach_peer(core: &mut SocketCore) -> PeerKey {
        let info = PeerInfo {
            connection: 0,
            socket_type: Some(SocketType::XSub),
            routing_id: Bytes::new(),
            user_id: None,
            curve_key: None,
            remote_address: None,
            metadata: Metadata::new(),
            endpoint: String::new(),
            is_zmtp_3_1: true,
            login: None,
        };
        let new = NewPeer {
            pipe: None,
            info,
            random_id: [0; 16],
        };
        core.attach(new).unwrap().0
    }

    proptest! {
        /// Two peers send arbitrary messages. The active prefixes are those subscribed and not
        /// cancelled, and a peer that exceeds the limit loses all of them.
        #[test]
        fn publisher_tracks_subscriptions_for_arbitrary_messages(
            messages in proptest::collection::vec(
                (0..2usize, prop::collection::vec(prop::collection::vec(0u8..4, 0..4), 1..3)),
                0..60,
            ),
        ) {
            let options = SocketOptions {
                max_subscriptions: 6,
                recv_hwm: 0,
                ..SocketOptions::default()
            };
            let mut core = SocketCore::new(SocketType::XPub, options);
            let peers = [attach_peer(&mut core), attach_peer(&mut core)];
            let mut expected: [Option<BTreeSet<Vec<u8>>>; 2] =
                [Some(BTreeSet::new()), Some(BTreeSet::new())];
            for (index, frames) in messages {
                for frame in &frames {
                    let Some(set) = &mut expected[index] else { continue };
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
                        expected[index] = None;
                    }
                }
                let message = Frames::many(frames.into_iter().map(Bytes::from).collect());
                let delivered = core.deliver(peers[index], &mut VecDeque::from([message]));
                prop_assert_eq!(delivered, Ok(true));
                let all: BTreeSet<_> = expected.iter().flatten().flatten().collect();
                prop_assert_eq!(core.topic_count(), all.len());
            }
            for (index, key) in peers.into_iter().enumerate() {
                prop_assert_eq!(core.is_closing(key), expected[index].is_none());
                core.detach(key, 0);
            }
            prop_assert_eq!(core.topic_count(), 0);
        }
    }
}
