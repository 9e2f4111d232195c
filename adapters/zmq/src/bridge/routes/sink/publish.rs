//! A PUB socket as the destination of routes.
//!
//! Each subscription is checked against the ACL and the limits. An allowed subscription takes
//! effect immediately, because weida does not confirm subscriptions. A rejected subscriber receives
//! an ERROR command with the reason and is disconnected. A subscription that is wider than the
//! permission is accepted, and each message for it is checked.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use weida_engine::{Delivery, DropCause, Outcome, Principal, Reason, remedy};

use super::subscriptions::SubscriptionTable;
use crate::bridge::BATCH_MESSAGES;
use crate::bridge::framing::frames::FEED_HEADER;
use crate::bridge::listener::gate::PeerLogin;
use crate::bridge::metrics::RejectReason;
use crate::bridge::output::RouteOutputs;
use crate::bridge::socket_context::SocketContext;
use crate::core::{PeerKey, PublishCounts, Received};
use crate::error::Error;
use crate::message::PeerInfo;
use crate::monitor::EventKind;

/// The task of a PUB socket.
#[derive(Debug)]
pub(crate) struct PubSink {
    pub(crate) socket_context: Arc<SocketContext>,
    pub(crate) sinks: RouteOutputs,
    pub(crate) subscriptions: SubscriptionTable,
}

impl PubSink {
    /// Starts with no upstream subscriptions. They are added when peers subscribe.
    pub(crate) fn open(&self) {
        self.sync_filters();
    }

    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let socket_context = Arc::clone(&self.socket_context);
        let mut disconnects = socket_context.socket.monitor(EventKind::DISCONNECTED);
        let mut dropped_events = 0;
        let mut batch = Vec::new();
        // The number of peers at their high-water mark when a message last had to wait.
        let mut full_peers = 0;
        let mut stopped = pin!(stop.cancelled());
        loop {
            let peer_drained =
                socket_context.wait_for_room(move |core| core.full_peers() < full_peers);
            // Not `biased`, so that subscription events and deliveries cannot starve each other.
            tokio::select! {
                () = &mut stopped => return,
                event = socket_context.recv_event() => match event {
                    Some(event) => self.handle_event(event),
                    None => return,
                },
                // The event has no peer if the handshake never completed.
                event = disconnects.next() => {
                    if let Some(peer) = event.and_then(|event| event.peer) {
                        self.remove_connections(&[peer.connection]);
                    }
                }
                () = socket_context.reloaded.notified() => self.follow_reload(),
                () = peer_drained, if full_peers > 0 => {
                    full_peers = 0;
                    self.retry_now();
                }
                route = self.sinks.recv_many(&mut batch, BATCH_MESSAGES) => {
                    full_peers = self.publish(route, &batch).unwrap_or(full_peers);
                    crate::bridge::consume_budget(batch.drain(..).count()).await;
                }
            }
            if disconnects.dropped() > dropped_events {
                dropped_events = disconnects.dropped();
                let mut departed = self.subscriptions.connections();
                let connected = socket_context.core().connections();
                departed.retain(|connection| !connected.contains(connection));
                self.remove_connections(&departed);
            }
        }
    }

    /// Applies the subscriptions to the routes of the last reload, unless that has been done. A route
    /// may be new or have another source, which does not know them.
    fn follow_reload(&mut self) {
        let routes = self.socket_context.next_sinks.lock().take();
        if let Some(routes) = routes {
            self.subscriptions.set_routes(&routes);
            self.sync_filters();
        }
    }

    fn handle_event(&mut self, event: Received) {
        // A subscription may be for a route that a reload has just added.
        self.follow_reload();
        match event {
            Received::Subscribe { prefix, peer, key } => {
                if let Err(reason) = self.subscribe(&prefix, &peer, key) {
                    self.socket_context.refuse(key, &peer, &prefix, reason);
                    // A rejection closes the connection, so all its subscriptions end.
                    self.remove_connections(&[peer.connection]);
                }
            }
            Received::Unsubscribe { prefix, peer, key } => {
                // Fails if the peer has disconnected, which already removed its subscriptions.
                let _: Result<bool, _> =
                    self.socket_context.core().remove_subscription(key, &prefix);
                if self.subscriptions.remove(peer.connection, &prefix) {
                    self.sync_filters();
                }
                self.report_subscriptions();
            }
            // Other messages from subscribers are dropped.
            Received::Message(_) => {}
        }
    }

    fn subscribe(
        &mut self,
        prefix: &Bytes,
        peer: &Arc<PeerInfo>,
        key: PeerKey,
    ) -> Result<(), RejectReason> {
        if !self
            .socket_context
            .peer_session(peer)
            .login
            .subscribe(prefix)
        {
            return Err(RejectReason::NotAllowed);
        }
        self.subscriptions.open(peer.connection, || {
            let gate = &self.socket_context.gate;
            let session = &self.socket_context.peer_session(peer).session;
            let login = session
                .principal
                .clone()
                .unwrap_or_else(Principal::anonymous);
            gate.security.accounts().get(&login)
        });
        let changed = self.subscriptions.add(peer.connection, prefix)?;
        if changed && !self.sync_filters() {
            return Err(RejectReason::UpstreamRefused);
        }
        // Applied last, so that no message is delivered before all checks have passed.
        if self
            .socket_context
            .core()
            .apply_subscription(key, prefix)
            .is_err()
        {
            self.remove_connections(&[peer.connection]);
        }
        self.report_subscriptions();
        self.retry_now();
        Ok(())
    }

    fn retry_now(&self) {
        for sink in &self.sinks.routes {
            sink.handle.retry_now();
        }
    }

    fn remove_connections(&mut self, connections: &[u64]) {
        let mut changed = false;
        for connection in connections {
            changed |= self.subscriptions.remove_all(*connection);
        }
        if changed {
            self.sync_filters();
        }
        self.report_subscriptions();
    }

    /// Updates the filters requested from each route's source. Returns `false` if a source rejects
    /// them.
    fn sync_filters(&self) -> bool {
        let mut accepted = true;
        for (index, route) in self.subscriptions.routes().enumerate() {
            let filters = self.subscriptions.required_filters(index);
            accepted &= self
                .socket_context
                .component_context
                .lock()
                .subscribe_on_demand(route, &filters)
                .is_ok();
        }
        accepted
    }

    fn report_subscriptions(&mut self) {
        let total = self.subscriptions.total();
        self.socket_context.metrics.set_subscriptions(total);
        self.sinks.set_has_consumers(total > 0);
    }

    /// Publishes a batch. If a message must wait, returns the number of peers at their high-water
    /// mark.
    fn publish(&mut self, route: usize, batch: &[Delivery]) -> Option<usize> {
        let sink = &mut self.sinks.routes[route];
        let prepared = batch
            .iter()
            .filter_map(|delivery| Some((delivery, sink.prepare(delivery)?)));
        let messages: Vec<_> = prepared.collect();
        let mut results = Vec::with_capacity(messages.len());
        let mut waiting = Vec::new();
        let mut waiting_keys = HashSet::new();
        let mut core = self.socket_context.core();
        for (delivery, frames) in messages {
            let is_live =
                !sink.config.feeds_wait && delivery.envelope.headers.get(FEED_HEADER).is_some();
            let is_allowed = |peer: &PeerInfo| PeerLogin::may_receive(peer, frames.first());
            let blocks_when_full = sink.config.blocks_when_full && !is_live;
            let published = if waiting_keys.contains(&delivery.key) {
                Err(Error::Again)
            } else {
                core.publish_counted(&frames, blocks_when_full, is_allowed)
            };
            match published {
                Ok(copies) if is_live && copies.queued == 0 && copies.dropped == 0 => {
                    results.push((delivery.id, Outcome::Filtered));
                }
                Ok(copies) => {
                    if copies.queued == 0 {
                        let left_to_routes = &self.socket_context.metrics.left_to_routes;
                        left_to_routes.fetch_add(copies.dropped as u64, Relaxed);
                    }
                    results.push((delivery.id, to_outcome(copies)));
                }
                Err(Error::Again) => {
                    waiting_keys.insert(delivery.key);
                    waiting.push(delivery.id);
                }
                Err(_) => results.push((delivery.id, Outcome::Unavailable)),
            }
        }
        let full_peers = (!waiting.is_empty()).then(|| core.full_peers());
        drop(core);
        sink.handle.complete(results);
        for id in waiting {
            let reason = Reason::advised(
                "all subscribers of the topic are at their high-water mark",
                remedy::READ_FASTER,
            );
            sink.handle.fail(id, Outcome::Unavailable, reason);
        }
        full_peers
    }
}

const fn to_outcome(PublishCounts { queued, dropped }: PublishCounts) -> Outcome {
    match (queued, dropped) {
        (0, 0) => Outcome::Dropped(DropCause::NoSubscriber),
        // A subscriber at its high-water mark misses its copy, as with libzmq.
        (copies, dropped) => Outcome::Published { copies, dropped },
    }
}
