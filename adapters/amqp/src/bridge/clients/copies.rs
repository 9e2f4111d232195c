//! Copies of messages that wait for a client, and what may wait for it altogether. [amqp 10]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use tokio::sync::mpsc;
use weida_bridge::Envelope;

use crate::amqp10::config::HELD_BYTES;

/// Copies that wait for one link.
const COPIES: usize = 256;
/// What a copy weighs beside its payload.
const OVERHEAD: usize = 256;

/// Bytes that wait for a client without credit, all its links together.
#[derive(Debug, Default)]
pub(crate) struct Budget(AtomicUsize);

impl Budget {
    /// Takes room for so many bytes, if there is some. A single message always has it.
    pub(crate) fn take(&self, bytes: usize) -> bool {
        let more = |taken: usize| {
            let fits = taken == 0 || taken.saturating_add(bytes) <= HELD_BYTES;
            fits.then_some(taken.saturating_add(bytes))
        };
        self.0.fetch_update(Relaxed, Relaxed, more).is_ok()
    }

    pub(crate) fn free(&self, bytes: usize) {
        self.0.fetch_sub(bytes, Relaxed);
    }
}

/// Where copies for one link are put.
#[derive(Debug)]
pub(super) struct Copier {
    sender: mpsc::Sender<Arc<Envelope>>,
    budget: Arc<Budget>,
}

/// Where one link finds its copies.
#[derive(Debug)]
pub(crate) struct Copies {
    receiver: mpsc::Receiver<Arc<Envelope>>,
    budget: Arc<Budget>,
}

/// Both ends for one link of a client.
pub(super) fn copies(budget: &Arc<Budget>) -> (Copier, Copies) {
    let (sender, receiver) = mpsc::channel(COPIES);
    let copier = Copier {
        sender,
        budget: Arc::clone(budget),
    };
    let budget = Arc::clone(budget);
    (copier, Copies { receiver, budget })
}

impl Copier {
    /// Whether the link is gone.
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Puts a copy there; false when there is no room for it.
    pub(super) fn put(&self, envelope: &Arc<Envelope>) -> bool {
        let bytes = weight(envelope);
        if !self.budget.take(bytes) {
            return false;
        }
        let put = self.sender.try_send(Arc::clone(envelope)).is_ok();
        if !put {
            self.budget.free(bytes);
        }
        put
    }
}

impl Copies {
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Arc<Envelope>>> {
        let next = self.receiver.poll_recv(cx);
        if let Poll::Ready(Some(envelope)) = &next {
            self.budget.free(weight(envelope));
        }
        next
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        self.receiver.close();
        while let Ok(envelope) = self.receiver.try_recv() {
            self.budget.free(weight(&envelope));
        }
    }
}

fn weight(envelope: &Envelope) -> usize {
    envelope.payload.len() + OVERHEAD
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::time::Instant;
    use weida_bridge::RouteId;
    use weida_core::Topic;

    use super::*;

    /// However many links a client has: what waits for it is bounded in bytes. [amqp 10]
    #[tokio::test]
    async fn the_links_of_a_client_share_their_room() {
        let budget = Arc::new(Budget::default());
        let payload = Bytes::from(vec![0; HELD_BYTES / 4]);
        let route = RouteId::new("out");
        let envelope = Envelope::new(route, Topic::default(), payload, Instant::now());
        let envelope = Arc::new(envelope);
        let links: Vec<_> = (0..8).map(|_| copies(&budget)).collect();
        let put = links.iter().filter(|(copier, _)| copier.put(&envelope));
        assert_eq!(put.count(), 3);
        drop(links);
        assert!(budget.take(HELD_BYTES), "everything is free again");
    }
}
