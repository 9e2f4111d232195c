//! PUB: what a remote weida publisher sends goes to foreign subscribers, each of whom is judged and answered.
//! [zmq 17.2 B2, 17.4]
//!
//! A subscription that is allowed holds at once, on what is known here: weida confirms none, so its being held does not say
//! that anything will come. One that is not is answered with ERROR and its reason.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use weida_bridge::{Delivery, DropCause, Outcome};

use super::BATCH_MESSAGES;
use super::demand::Subscriptions;
use super::metrics::Reason;
use super::sink::Sinks;
use super::station::Station;
use crate::context::lock;
use crate::core::{Copies, PeerKey, Received};
use crate::error::Error;
use crate::message::PeerInfo;
use crate::monitor::EventKind;

/// Everything that one PUB does.
#[derive(Debug)]
pub(super) struct Publisher {
    pub(super) station: Arc<Station>,
    pub(super) sinks: Sinks,
    pub(super) subscriptions: Subscriptions,
}

impl Publisher {
    /// Asks weida for nothing until somebody wants it.
    pub(super) fn open(&self) {
        self.ask_weida();
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        let station = Arc::clone(&self.station);
        let mut ends = station.socket.monitor(EventKind::Disconnected as u32);
        let (mut missed, mut batch) = (0, Vec::new());
        // The number of full peers when a message last had to wait for one.
        let mut full_peers = 0;
        loop {
            // Neither subscribers nor publishers may keep the other ones waiting, so no branch goes first.
            tokio::select! {
                () = stop.cancelled() => return,
                event = station.recv_event() => match event {
                    Some(event) => self.heard(event),
                    None => return,
                },
                // Without a peer it is one that was never connected, or the socket is closed.
                end = ends.next() => if let Some(peer) = end.and_then(|it| it.peer) {
                    self.left(&[peer.connection]);
                },
                () = station.when(move |core| core.full_peers() < full_peers), if full_peers > 0 => {
                    full_peers = 0;
                    self.retry_now();
                }
                route = self.sinks.recv_many(&mut batch, BATCH_MESSAGES) => {
                    full_peers = self.publish(route, &batch).unwrap_or(full_peers);
                    super::pace(batch.drain(..).count()).await;
                }
            }
            if ends.dropped() > missed {
                missed = ends.dropped();
                let mut gone = self.subscriptions.connections();
                let connected = lock(&station.socket.shared.core).connections();
                gone.retain(|connection| !connected.contains(connection));
                self.left(&gone);
            }
        }
    }

    fn heard(&mut self, event: Received) {
        match event {
            Received::Subscribe { prefix, peer, key } => {
                if let Err(reason) = self.subscribe(&prefix, &peer, key) {
                    self.station.refuse(key, &peer, &prefix, reason);
                    // The unit is the connection: nothing of it is left. [weida S17-34]
                    self.left(&[peer.connection]);
                }
            }
            Received::Unsubscribe { prefix, peer, key } => {
                // A peer that has left has no subscriptions at the socket any more.
                let _: Result<bool, _> =
                    lock(&self.station.socket.shared.core).unapply(key, &prefix);
                if self.subscriptions.remove(peer.connection, &prefix) {
                    self.ask_weida();
                }
                self.count();
            }
            // What subscribers say beside that has nowhere to go. [zmq 17.3 L7]
            Received::Message(_) => {}
        }
    }

    fn subscribe(
        &mut self,
        prefix: &Bytes,
        peer: &Arc<PeerInfo>,
        key: PeerKey,
    ) -> Result<(), Reason> {
        if !self.station.known(peer).may_subscribe(prefix) {
            return Err(Reason::NotAllowed);
        }
        let more = self.subscriptions.add(peer.connection, prefix)?;
        if more && !self.ask_weida() {
            return Err(Reason::UpstreamRefused);
        }
        // Applied last: not one message before it is allowed.
        if lock(&self.station.socket.shared.core)
            .apply(key, prefix)
            .is_err()
        {
            self.left(&[peer.connection]);
        }
        self.count();
        self.retry_now();
        Ok(())
    }

    fn retry_now(&self) {
        for sink in &self.sinks.routes {
            sink.handle.retry_now();
        }
    }

    fn left(&mut self, connections: &[u64]) {
        let mut less = false;
        for connection in connections {
            less |= self.subscriptions.remove_all(*connection);
        }
        if less {
            self.ask_weida();
        }
        self.count();
    }

    /// Says what is needed of each source; false when one takes no subscriptions.
    fn ask_weida(&self) -> bool {
        let mut taken = true;
        for (at, sink) in self.sinks.routes.iter().enumerate() {
            let needed = self.subscriptions.needed(at);
            let route = &sink.config.route.id;
            taken &= lock(&self.station.gateway).want(route, &needed).is_ok();
        }
        taken
    }

    fn count(&mut self) {
        let total = self.subscriptions.total();
        self.station.metrics.set_subscriptions(total);
        self.sinks.set_has_consumers(total > 0);
    }

    /// Publishes a batch. Returns the number of full peers if a message has to wait for one.
    fn publish(&mut self, route: usize, batch: &[Delivery]) -> Option<usize> {
        let sink = &mut self.sinks.routes[route];
        let prepared = batch
            .iter()
            .filter_map(|delivery| Some((delivery, sink.prepare(delivery)?)));
        let messages: Vec<_> = prepared.collect();
        let mut results = Vec::with_capacity(messages.len());
        let (mut waiting, mut waiting_keys) = (Vec::new(), HashSet::new());
        let mut core = lock(&self.station.socket.shared.core);
        for (delivery, frames) in messages {
            let published = match waiting_keys.contains(&delivery.key) {
                true => Err(Error::Again),
                false => core.publish_counted(frames, sink.config.waits_for_room),
            };
            match published {
                Ok(copies) => results.push((delivery.id, outcome(copies))),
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
            let reason = "all subscribers of the topic are at their high-water mark";
            sink.handle.fail(id, Outcome::Unavailable, reason);
        }
        full_peers
    }
}

const fn outcome(Copies { queued, dropped }: Copies) -> Outcome {
    match (queued, dropped) {
        (0, 0) => Outcome::Dropped(DropCause::NoSubscriber),
        // A subscriber at its high-water mark misses its copy, as it does behind libzmq.
        (copies, dropped) => Outcome::Fanned { copies, dropped },
    }
}
