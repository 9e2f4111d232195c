//! A PUSH socket as the destination of routes.
//!
//! Deliveries are taken only while a connected peer has room, so a socket without a peer or at its
//! high-water mark applies backpressure.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weida_bridge::{DeliveryId, Outcome, Refusal};

use super::BATCH_MESSAGES;
use super::sink::Sinks;
use super::station::Station;
use crate::context::lock;
use crate::error::Error;
use crate::zmtp::Frames;

const SENT: Outcome = Outcome::Fanned {
    copies: 1,
    dropped: 0,
};

/// The task of a PUSH socket.
#[derive(Debug)]
pub(super) struct Pusher {
    pub(super) station: Arc<Station>,
    pub(super) sinks: Sinks,
}

impl Pusher {
    /// Keeps serving the routes of `previous` that a reload has removed, until they close.
    pub(super) fn take_over(&mut self, previous: Self) {
        self.sinks.keep_removed(previous.sinks);
        self.station.update_routes(|routes| {
            for sink in &self.sinks.routes {
                let entry = routes.sinks.entry(sink.config.route.id.clone());
                entry.or_insert_with(|| sink.handle.completer());
            }
        });
    }

    pub(super) async fn run(&mut self, stop: CancellationToken) {
        let station = &*self.station;
        let (mut batch, mut unsent, mut results) = (Vec::new(), VecDeque::new(), Vec::new());
        loop {
            let index = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                index = station.recv_deliveries(&mut self.sinks, &mut batch, BATCH_MESSAGES) => index,
            };
            let (sink, count) = (&mut self.sinks.routes[index], batch.len());
            let prepared = batch.drain(..);
            unsent.extend(prepared.filter_map(|next| Some((next.id, sink.prepare(&next)?))));
            loop {
                send(station, &mut unsent, &mut results);
                sink.handle.complete(results.drain(..));
                if unsent.is_empty() {
                    break;
                }
                let room = station.when(|core| core.has_room() || core.connected() == 0);
                if stop.run_until_cancelled(room).await.is_none()
                    || lock(&station.socket.shared.core).connected() == 0
                {
                    // The route keeps these for the next peer, or for the next sink after a reload.
                    let returned = unsent.drain(..).map(|(id, _)| (id, Outcome::Unavailable));
                    sink.handle.complete(returned);
                    break;
                }
            }
            super::pace(count).await;
        }
    }
}

/// Queues messages in order until no peer has room.
fn send(
    station: &Station,
    unsent: &mut VecDeque<(DeliveryId, Frames)>,
    results: &mut Vec<(DeliveryId, Outcome)>,
) {
    let mut core = lock(&station.socket.shared.core);
    while let Some((id, frames)) = unsent.pop_front() {
        match core.send(frames) {
            Ok(()) => results.push((id, SENT)),
            Err((Error::MessageTooLarge { .. }, _)) => {
                results.push((id, Outcome::Refused(Refusal::TooLarge)));
            }
            Err((_, frames)) => return unsent.push_front((id, frames)),
        }
    }
}
