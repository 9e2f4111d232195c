//! Per-link queues for the messages of a fan-out address, where every receiver gets a copy. Also
//! the byte budget for messages that wait for a client's link credit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use tokio::sync::mpsc;
use weida_engine::access::account::{Account, Claim, Priority, Resource};

use super::unsettled::UnsettledDelivery;
use crate::amqp10::Permissions;
use crate::amqp10::config::listener::MAX_BUFFERED_BYTES;
use crate::topic::AMQP;

/// The maximum number of queued copies per link.
const MAX_QUEUED_COPIES: usize = 256;
/// The part of a client's budget that one link may use, so that a stalled link cannot block the
/// others.
const LINK_BYTES: usize = MAX_BUFFERED_BYTES / 2;
/// The size that a copy is charged in addition to its content.
const OVERHEAD: usize = 256;

/// The bytes that wait for credit on all links of one client.
#[derive(Debug, Default)]
pub(crate) struct ByteBudget {
    used: AtomicUsize,
    account: Option<Arc<Account>>,
}

impl ByteBudget {
    /// Creates a budget whose bytes also count against a login.
    pub(crate) const fn new(account: Arc<Account>) -> Self {
        Self {
            used: AtomicUsize::new(0),
            account: Some(account),
        }
    }

    /// Reserves `bytes` if they fit. An empty budget admits any message that its login has room for.
    pub(crate) fn try_reserve(&self, bytes: usize) -> bool {
        let Some(account) = &self.account else {
            return self.try_reserve_up_to(bytes, MAX_BUFFERED_BYTES);
        };
        let priority = if self.used.load(Relaxed) == 0 {
            Priority::Essential
        } else {
            Priority::Normal
        };
        let fits = account.admit_memory(Claim::Delivery, bytes, priority)
            && self.try_reserve_up_to(bytes, MAX_BUFFERED_BYTES);
        if fits {
            account.resize(Resource::Memory, 0, bytes);
        }
        fits
    }

    fn try_reserve_up_to(&self, bytes: usize, limit: usize) -> bool {
        let add = |used: usize| {
            let fits = used == 0 || used.saturating_add(bytes) <= limit;
            fits.then_some(used.saturating_add(bytes))
        };
        self.used.fetch_update(Relaxed, Relaxed, add).is_ok()
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Relaxed);
        if let Some(account) = &self.account {
            account.resize(Resource::Memory, bytes, 0);
        }
    }
}

impl Drop for ByteBudget {
    fn drop(&mut self) {
        // A copy that is queued while its link detaches is never released.
        self.release(self.used.load(Relaxed));
    }
}

/// The bytes that wait for one link, counted toward its own limit and its client's.
#[derive(Debug)]
struct LinkBudget {
    link: ByteBudget,
    client: Arc<ByteBudget>,
}

impl LinkBudget {
    fn try_reserve(&self, bytes: usize) -> bool {
        if !self.link.try_reserve_up_to(bytes, LINK_BYTES) {
            return false;
        }
        let fits = self.client.try_reserve(bytes);
        if !fits {
            self.link.release(bytes);
        }
        fits
    }

    fn release(&self, bytes: usize) {
        self.link.release(bytes);
        self.client.release(bytes);
    }
}

/// The subjects that a link receives.
#[derive(Debug, Default)]
pub(crate) struct SubjectFilter {
    /// The filter in the link's source.
    pub(crate) requested: Option<Box<str>>,
    pub(crate) permissions: Permissions,
    /// The client's principal and the link's name, for the alarm about a full queue.
    pub(crate) subscriber: Arc<str>,
}

/// The sending half of a link's queue of copies.
#[derive(Debug)]
pub(super) struct CopySender {
    sender: mpsc::Sender<Arc<UnsettledDelivery>>,
    topics: SubjectFilter,
    budget: Arc<LinkBudget>,
}

/// The receiving half of a link's queue of copies.
#[derive(Debug)]
pub(crate) struct CopyReceiver {
    receiver: mpsc::Receiver<Arc<UnsettledDelivery>>,
    budget: Arc<LinkBudget>,
}

/// Creates the queue of copies for one link of a client.
pub(super) fn copy_channel(
    topics: SubjectFilter,
    client: &Arc<ByteBudget>,
) -> (CopySender, CopyReceiver) {
    let budget = Arc::new(LinkBudget {
        link: ByteBudget::default(),
        client: Arc::clone(client),
    });
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_COPIES);
    let copy_sender = CopySender {
        sender,
        topics,
        budget: Arc::clone(&budget),
    };
    (copy_sender, CopyReceiver { receiver, budget })
}

impl CopySender {
    pub(super) const fn subscriber(&self) -> &Arc<str> {
        &self.topics.subscriber
    }

    /// Returns whether the link is detached.
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Returns whether the link's filter matches `subject`, and its client may receive that.
    pub(super) fn matches(&self, address: &str, subject: &str) -> bool {
        let requested = self.topics.requested.as_deref();
        requested.is_none_or(|topics| AMQP.matches(topics, subject))
            && self.topics.permissions.may_receive(address, subject)
    }

    /// Queues a copy. Returns `false` if the queue or the budget is full.
    pub(super) fn try_send(&self, message: &Arc<UnsettledDelivery>) -> bool {
        let bytes = charged_bytes(message);
        if !self.budget.try_reserve(bytes) {
            return false;
        }
        let is_sent = self.sender.try_send(Arc::clone(message)).is_ok();
        if !is_sent {
            self.budget.release(bytes);
        }
        is_sent
    }
}

impl CopyReceiver {
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Arc<UnsettledDelivery>>> {
        let next = self.receiver.poll_recv(cx);
        if let Poll::Ready(Some(message)) = &next {
            self.budget.release(charged_bytes(message));
        }
        next
    }
}

impl Drop for CopyReceiver {
    fn drop(&mut self) {
        self.receiver.close();
        while let Ok(message) = self.receiver.try_recv() {
            self.budget.release(charged_bytes(&message));
        }
    }
}

fn charged_bytes(message: &UnsettledDelivery) -> usize {
    message.content_bytes() + OVERHEAD
}

#[cfg(test)]
mod tests {
    use weida_engine::Principal;
    use weida_engine::access::account::Accounts;

    use super::*;

    #[test]
    fn stalled_clients_of_one_login_share_its_account() {
        let accounts = Arc::<Accounts>::default();
        accounts.set_max_memory(4 << 20);
        let account = accounts.get(&Principal::user("ann"));
        let clients = [(); 3].map(|()| ByteBudget::new(Arc::clone(&account)));
        let fill = |client: &ByteBudget| {
            let mut reserved = 0;
            while reserved < 9 && client.try_reserve(256 << 10) {
                reserved += 1;
            }
            reserved
        };
        assert_eq!(clients.each_ref().map(fill), [8, 1, 1]);
        drop(clients);
        assert_eq!(account.held(Resource::Memory), 0);
    }

    #[test]
    fn stalled_link_does_not_exhaust_its_clients_budget() {
        let client = Arc::new(ByteBudget::default());
        let links: Vec<_> = (0..3)
            .map(|_| copy_channel(SubjectFilter::default(), &client))
            .collect();
        let fill = |(copy_sender, _): &(CopySender, CopyReceiver)| {
            let mut reserved = 0;
            for _ in 0..8 {
                if copy_sender.budget.try_reserve(MAX_BUFFERED_BYTES / 4) {
                    reserved += 1;
                }
            }
            reserved
        };
        assert_eq!(Vec::from_iter(links.iter().map(fill)), [2, 2, 0]);
    }
}
