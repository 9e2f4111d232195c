//! Per-link queues for the messages of a fan-out address, where every receiver gets a copy. Also
//! the byte budget for messages that wait for a client's link credit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use tokio::sync::mpsc;
use weida_engine::access::account::{Account, Charge, Claim, Priority, Resource};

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
        let fits = account.admit_memory(Claim::Delivery, bytes, self.priority())
            && self.try_reserve_up_to(bytes, MAX_BUFFERED_BYTES);
        if fits {
            account.resize(Resource::Memory, 0, bytes);
        }
        fits
    }

    fn priority(&self) -> Priority {
        if self.used.load(Relaxed) == 0 {
            Priority::Essential
        } else {
            Priority::Normal
        }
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

/// The charges for one message, by the address of the account. Its copies share their content, so
/// each login pays once.
#[derive(Debug, Default)]
pub(super) struct CopyCharges(BTreeMap<usize, Arc<Charge>>);

impl CopyCharges {
    /// Returns the charge for a message of `bytes`, unless `account` has no room for it.
    fn share(
        &mut self,
        account: &Arc<Account>,
        bytes: usize,
        priority: Priority,
    ) -> Option<Arc<Charge>> {
        let id = Arc::as_ptr(account).addr();
        if !self.0.contains_key(&id) && !account.admit_memory(Claim::Delivery, bytes, priority) {
            return None;
        }
        let charge = || Arc::new(account.charge(Resource::SendQueues, bytes));
        Some(Arc::clone(self.0.entry(id).or_insert_with(charge)))
    }
}

/// A message in a link's queue.
#[derive(Debug)]
struct QueuedCopy {
    message: Arc<UnsettledDelivery>,
    _charge: Option<Arc<Charge>>,
}

/// The bytes that wait for one link, counted toward its own limit and its client's. Their login
/// pays through [`CopyCharges`].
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
        let fits = self.client.try_reserve_up_to(bytes, MAX_BUFFERED_BYTES);
        if !fits {
            self.link.release(bytes);
        }
        fits
    }

    fn release(&self, bytes: usize) {
        self.link.release(bytes);
        self.client.used.fetch_sub(bytes, Relaxed);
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
    sender: mpsc::Sender<QueuedCopy>,
    topics: SubjectFilter,
    budget: Arc<LinkBudget>,
}

/// The receiving half of a link's queue of copies.
#[derive(Debug)]
pub(crate) struct CopyReceiver {
    receiver: mpsc::Receiver<QueuedCopy>,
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

    /// Queues a copy. Returns `false` if the queue, the budget or the login's account is full.
    pub(super) fn try_send(
        &self,
        message: &Arc<UnsettledDelivery>,
        charges: &mut CopyCharges,
    ) -> bool {
        let bytes = charged_bytes(message);
        let client = &self.budget.client;
        let priority = client.priority();
        if !self.budget.try_reserve(bytes) {
            return false;
        }
        let account = client.account.as_ref();
        let charge = account.and_then(|account| charges.share(account, bytes, priority));
        let has_room = account.is_none() || charge.is_some();
        let copy = QueuedCopy {
            message: Arc::clone(message),
            _charge: charge,
        };
        let is_sent = has_room && self.sender.try_send(copy).is_ok();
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
        let next = ready!(self.receiver.poll_recv(cx)).map(|copy| copy.message);
        if let Some(message) = &next {
            self.budget.release(charged_bytes(message));
        }
        Poll::Ready(next)
    }
}

impl Drop for CopyReceiver {
    fn drop(&mut self) {
        self.receiver.close();
        while let Ok(copy) = self.receiver.try_recv() {
            self.budget.release(charged_bytes(&copy.message));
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
        let reserved = clients.each_ref().map(fill);
        assert_eq!(reserved, [8, 1, 1]);
        for (client, count) in clients.iter().zip(reserved) {
            client.release(count * (256 << 10));
        }
        assert_eq!(account.held(Resource::Memory), 0);
    }

    #[test]
    fn login_pays_once_for_the_copies_of_a_message() {
        const MIB: usize = 1 << 20;
        let accounts = Arc::<Accounts>::default();
        accounts.set_max_memory(4 * MIB);
        let account = accounts.get(&Principal::user("ann"));
        let copies = || {
            let mut charges = CopyCharges::default();
            Vec::from_iter((0..100).filter_map(|_| charges.share(&account, MIB, Priority::Normal)))
        };
        let messages = [(); 5].map(|()| copies());
        assert_eq!(messages.each_ref().map(Vec::len), [100, 100, 100, 100, 0]);
        assert_eq!(account.memory(), 4 * MIB);
        drop(messages);
        assert_eq!(account.memory(), 0);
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
