//! Copies of messages that wait for a client, and what may wait for it altogether. [amqp 10]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use tokio::sync::mpsc;

use super::owed::Owed;
use crate::amqp10::config::HELD_BYTES;
use crate::bridge::names::AMQP;

/// Copies that wait for one link.
const COPIES: usize = 256;
/// The share of one link in its client's budget, so that a stalled link leaves room for others.
const LINK_BYTES: usize = HELD_BYTES / 2;
/// What a copy weighs beside its payload.
const OVERHEAD: usize = 256;

/// Bytes that wait for a client without credit, all its links together.
#[derive(Debug, Default)]
pub(crate) struct Budget(AtomicUsize);

impl Budget {
    /// Takes room for so many bytes, if there is some. A single message always has it.
    pub(crate) fn take(&self, bytes: usize) -> bool {
        self.take_up_to(bytes, HELD_BYTES)
    }

    fn take_up_to(&self, bytes: usize, limit: usize) -> bool {
        let more = |taken: usize| {
            let fits = taken == 0 || taken.saturating_add(bytes) <= limit;
            fits.then_some(taken.saturating_add(bytes))
        };
        self.0.fetch_update(Relaxed, Relaxed, more).is_ok()
    }

    pub(crate) fn free(&self, bytes: usize) {
        self.0.fetch_sub(bytes, Relaxed);
    }
}

/// The bytes that wait for one link, counted toward its own limit and its client's.
#[derive(Debug)]
struct LinkBudget {
    link: Budget,
    client: Arc<Budget>,
}

impl LinkBudget {
    fn take(&self, bytes: usize) -> bool {
        if !self.link.take_up_to(bytes, LINK_BYTES) {
            return false;
        }
        let fits = self.client.take(bytes);
        if !fits {
            self.link.free(bytes);
        }
        fits
    }

    fn free(&self, bytes: usize) {
        self.link.free(bytes);
        self.client.free(bytes);
    }
}

/// Where copies for one link are put.
#[derive(Debug)]
pub(super) struct Copier {
    sender: mpsc::Sender<Arc<Owed>>,
    /// The link's subject filter.
    topics: Option<Box<str>>,
    budget: Arc<LinkBudget>,
}

/// Where one link finds its copies.
#[derive(Debug)]
pub(crate) struct Copies {
    receiver: mpsc::Receiver<Arc<Owed>>,
    budget: Arc<LinkBudget>,
}

/// Both ends for one link of a client.
pub(super) fn copies(topics: Option<Box<str>>, client: &Arc<Budget>) -> (Copier, Copies) {
    let budget = Arc::new(LinkBudget {
        link: Budget::default(),
        client: Arc::clone(client),
    });
    let (sender, receiver) = mpsc::channel(COPIES);
    let copier = Copier {
        sender,
        topics,
        budget: Arc::clone(&budget),
    };
    (copier, Copies { receiver, budget })
}

impl Copier {
    /// Whether the link is gone.
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Returns whether the link's filter matches `subject`.
    pub(super) fn matches(&self, subject: &str) -> bool {
        self.topics
            .as_deref()
            .is_none_or(|topics| AMQP.matches(topics, subject))
    }

    /// Puts a copy there; false when there is no room for it.
    pub(super) fn put(&self, message: &Arc<Owed>) -> bool {
        let bytes = weight(message);
        if !self.budget.take(bytes) {
            return false;
        }
        let put = self.sender.try_send(Arc::clone(message)).is_ok();
        if !put {
            self.budget.free(bytes);
        }
        put
    }
}

impl Copies {
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Arc<Owed>>> {
        let next = self.receiver.poll_recv(cx);
        if let Poll::Ready(Some(message)) = &next {
            self.budget.free(weight(message));
        }
        next
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        self.receiver.close();
        while let Ok(message) = self.receiver.try_recv() {
            self.budget.free(weight(&message));
        }
    }
}

fn weight(message: &Owed) -> usize {
    message.bytes() + OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_link_leaves_room_for_the_other_links_of_its_client() {
        let client = Arc::new(Budget::default());
        let links: Vec<_> = (0..3).map(|_| copies(None, &client)).collect();
        let fill = |(copier, _): &(Copier, Copies)| {
            (0..8)
                .filter(|_| copier.budget.take(HELD_BYTES / 4))
                .count()
        };
        assert_eq!(Vec::from_iter(links.iter().map(fill)), [2, 2, 0]);
    }
}
