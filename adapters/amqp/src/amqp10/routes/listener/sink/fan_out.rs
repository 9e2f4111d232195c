//! Copies the messages of a fan-out address to its receivers.

use std::future::poll_fn;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weida_engine::Outcome;

use super::{BATCH, OutgoingAddress};

use crate::amqp10::routes::listener::copies::CopyCharges;
use crate::amqp10::routes::listener::unsettled::DeliveryOwner;

impl OutgoingAddress {
    /// Copies each message to the receivers whose filter matches, until `stop`.
    pub(crate) async fn run_fan_out(self: Arc<Self>, stop: CancellationToken) {
        let mut batch = Vec::new();
        let mut outcomes = Vec::new();
        loop {
            let next = poll_fn(|cx| self.queue.lock().sink.poll_recv_many(cx, &mut batch, BATCH));
            if stop.run_until_cancelled(next).await.flatten().is_none() {
                return;
            }
            for message in batch
                .drain(..)
                .filter_map(|delivery| self.prepare(delivery))
            {
                let message = Arc::new(message);
                let mut copies = 0;
                let mut dropped = 0;
                let mut charges = CopyCharges::default();
                self.copies.lock().retain(|receiver| {
                    if receiver.matches(&self.config.address, &message.subject) {
                        if receiver.try_send(&message, &mut charges) {
                            copies += 1;
                        } else if !receiver.is_closed() {
                            self.metrics.slow_subscriber.record(receiver.subscriber());
                            dropped += 1;
                        }
                    }
                    !receiver.is_closed()
                });
                if copies > 0 {
                    self.metrics.lose_copies(dropped);
                } else {
                    // No subscriber got a copy, so the route counts this loss.
                    self.metrics.copies_dropped.inc_by(dropped as u64);
                }
                if let DeliveryOwner::Route { id, .. } = message.owner {
                    outcomes.push((id, Outcome::Published { copies, dropped }));
                }
            }
            self.completer.complete(outcomes.drain(..));
            // Lets the connections send their copies before their queues overflow.
            tokio::task::yield_now().await;
        }
    }
}
