//! One tenant's share of the limits that all listeners have in common.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weida_engine::Principal;
use weida_engine::access::account::Accounts;

use crate::broker::quota::{Quota, QuotaPermit};
use crate::broker::router::RetainedQuota;
use crate::broker::session::{MemoryBudget, SessionSlots, SharedBudget};
use crate::routes::listener::SessionIngress;

/// The quotas that the listeners of one tenant share. They outlast reloads.
#[derive(Debug)]
pub(crate) struct TenantShare {
    pub(crate) slots: Arc<SessionSlots>,
    pub(crate) budget: Arc<SharedBudget>,
    pub(crate) name: Option<Arc<str>>,
    pub(crate) accounts: Arc<Accounts>,
    /// The size of the queues in the store, if the tenant has `store_bytes`.
    pub(crate) stored: Option<Arc<Quota>>,
    pub(crate) retained: Arc<RetainedQuota>,
    pub(crate) finisher: PublishFinisher,
}

impl TenantShare {
    /// Returns the memory budget of the sessions that `login` owns.
    pub(crate) fn budget(&self, login: &Principal) -> Arc<MemoryBudget> {
        self.budget
            .for_login(self.accounts.get(self.name.clone(), login))
    }
}

/// Waits for the routes' results of publishes whose client has disconnected.
///
/// # Limits
///
/// The number and the total size of the publishes are bounded. Beyond that, publishes that no route
/// has accepted are dropped. For the others, the connection's own task waits, which keeps its
/// connection slot occupied.
#[derive(Debug)]
pub(crate) struct PublishFinisher {
    pub(crate) tasks: TaskTracker,
    pub(crate) publishes: Arc<Quota>,
    pub(crate) bytes: Arc<Quota>,
    /// Cancelled when the drain times out.
    pub(crate) abort: CancellationToken,
}

impl PublishFinisher {
    /// Reserves capacity for the publishes that `handler` has in flight.
    pub(crate) fn try_reserve(&self, handler: &SessionIngress) -> Option<[QuotaPermit; 2]> {
        let publishes = self.publishes.try_acquire(handler.in_flight() as usize)?;
        Some([publishes, self.bytes.try_acquire(handler.backlog_bytes())?])
    }

    /// Runs `finished` in the background until it completes or the drain times out.
    pub(crate) fn spawn(
        &self,
        permit: [QuotaPermit; 2],
        finished: impl Future<Output = ()> + Send + 'static,
    ) {
        let finished = self.abort.clone().run_until_cancelled_owned(finished);
        self.tasks.spawn(async move {
            finished.await;
            drop(permit);
        });
    }
}
