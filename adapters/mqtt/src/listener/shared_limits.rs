//! The limits that all listeners have in common.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weida_engine::access::account::Accounts;
use weida_engine::{ComponentContext, Principal};

use crate::broker::quota::{Quota, QuotaPermit};
use crate::broker::router::RetainedQuota;
use crate::broker::session::{MemoryBudget, SessionSlots, SharedBudget};
use crate::config::{AuthMethod, Config};
use crate::routes::listener::SessionIngress;

/// Maximum number of publishes that may wait for their routes after their clients have
/// disconnected.
const MAX_FINISHING: usize = 65_536;

/// The quotas that all listeners share. They outlast reloads.
#[derive(Debug)]
pub(crate) struct SharedLimits {
    sessions: Arc<Quota>,
    held_bytes: Arc<Quota>,
    pub(crate) slots: Arc<SessionSlots>,
    pub(crate) budget: Arc<SharedBudget>,
    pub(crate) accounts: Arc<Accounts>,
    pub(crate) retained: Arc<RetainedQuota>,
    pub(crate) finisher: PublishFinisher,
}

impl SharedLimits {
    pub(crate) fn new(config: &Config, cx: &ComponentContext) -> Arc<Self> {
        let accounts = cx.security().accounts();
        let sessions = Arc::<Quota>::default();
        let held_bytes = Arc::<Quota>::default();
        let shared = Self {
            slots: SessionSlots::new(Arc::clone(&sessions)),
            budget: SharedBudget::new(Arc::clone(&held_bytes), cx.pressure()),
            sessions,
            held_bytes,
            accounts: Arc::clone(accounts),
            retained: Arc::new(RetainedQuota {
                messages: Arc::default(),
                bytes: Arc::default(),
                accounts: Arc::clone(accounts),
            }),
            finisher: PublishFinisher {
                tasks: TaskTracker::new(),
                publishes: Quota::with_limit(MAX_FINISHING),
                bytes: Arc::default(),
                abort: CancellationToken::new(),
            },
        };
        shared.configure(config);
        Arc::new(shared)
    }

    /// Applies the limits of `config`.
    pub(crate) fn configure(&self, config: &Config) {
        let limits = &config.limits;
        let listeners = config.listeners.iter();
        let mut methods = listeners.flat_map(|listener| &listener.common.auth);
        let has_logins = methods.any(|method| *method != AuthMethod::Anonymous);
        for (quota, max) in [
            (&self.sessions, limits.max_sessions.get()),
            (&self.held_bytes, limits.max_held_bytes.get()),
            (&self.retained.messages, limits.max_retained.get()),
            (&self.retained.bytes, limits.max_retained_bytes.get()),
            (&self.finisher.bytes, config.fixed.max_finishing_bytes),
        ] {
            quota.set_limit(max, has_logins);
        }
        self.accounts
            .set_max_upload_bytes(limits.max_held_bytes.get());
    }

    /// Returns the memory budget of the sessions that `login` owns.
    pub(crate) fn budget(&self, login: &Principal) -> Arc<MemoryBudget> {
        self.budget.for_login(self.accounts.get(login))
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
