//! PUB: what a remote weida publisher sends goes to foreign subscribers, each of whom is judged and answered.
//! [zmq 17.2 B2, 17.4]
//!
//! A subscription that is allowed holds at once, on what is known here: weida confirms none, so its being held does not say
//! that anything will come. One that is not is answered with ERROR and its reason.

use std::sync::Arc;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use weida_bridge::{Delivery, DeliveryId, DropCause, Outcome};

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
use crate::zmtp::Frames;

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
                route = self.sinks.recv_many(&mut batch, BATCH_MESSAGES) => {
                    self.publish(route, &batch);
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
        for sink in &self.sinks.routes {
            sink.handle.retry_now();
        }
        Ok(())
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
            taken &= self.station.fabric.want(route, &needed).is_ok();
        }
        taken
    }

    fn count(&self) {
        let total = self.subscriptions.total() as u64;
        self.station.metrics.subscriptions.set(total);
        for sink in &self.sinks.routes {
            sink.handle.set_has_consumers(total > 0);
        }
    }

    fn publish(&mut self, route: usize, batch: &[Delivery]) {
        let sink = &mut self.sinks.routes[route];
        let prepare = |delivery: &Delivery| Some((delivery.id, sink.prepare(delivery)?));
        let messages: Vec<(DeliveryId, Frames)> = batch.iter().filter_map(prepare).collect();
        let mut core = lock(&self.station.socket.shared.core);
        let publish = |(id, frames)| (id, outcome(core.publish_counted(frames)));
        let results: Vec<_> = messages.into_iter().map(publish).collect();
        drop(core);
        sink.handle.complete(results);
    }
}

fn outcome(published: Result<Copies, Error>) -> Outcome {
    let Ok(Copies { queued, dropped }) = published else {
        return Outcome::Unavailable;
    };
    match (queued, dropped) {
        (0, 0) => Outcome::Dropped(DropCause::NoSubscriber),
        // PUB drops at the high-water mark. Waiting for one subscriber would stall all others.
        (0, _) => Outcome::Dropped(DropCause::QueueFull),
        (copies, dropped) => Outcome::Fanned { copies, dropped },
    }
}
