//! Gives each tenant its share of the limits that all MQTT listeners have in common. The listeners
//! without a tenant count as one tenant.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weida_engine::ComponentContext;

use crate::broker::quota::{Quota, QuotaPool};
use crate::broker::router::RetainedQuota;
use crate::broker::session::{SessionSlots, SharedBudget};
use crate::config::{AuthMethod, Config, Listener};
use crate::listener::{PublishFinisher, TenantShare};

/// Maximum number of publishes that may wait for their routes after their clients have
/// disconnected.
const MAX_FINISHING: usize = 65_536;

/// The shared limits, and each tenant's share of them.
#[derive(Debug, Default)]
pub(super) struct Tenants {
    sessions: Arc<QuotaPool>,
    held_bytes: Arc<QuotaPool>,
    retained: Arc<QuotaPool>,
    retained_bytes: Arc<QuotaPool>,
    finishing: Arc<QuotaPool>,
    finishing_bytes: Arc<QuotaPool>,
    /// The tasks that wait for the publishes of disconnected clients.
    pub(super) finishing_tasks: TaskTracker,
    /// Aborts those tasks when the drain times out.
    pub(super) abort_finishing: CancellationToken,
    shares: Mutex<HashMap<Option<String>, Arc<TenantShare>>>,
    quotas: Mutex<Vec<Arc<Quota>>>,
}

impl Tenants {
    /// Divides the limits of `config` among its tenants.
    pub(super) fn set_limits(&self, config: &Config) {
        let limits = &config.limits;
        let listeners = &config.listeners;
        let tenants = HashSet::<_>::from_iter(listeners.iter().map(Listener::tenant)).len();
        // The listeners' own limits keep the tenants apart if they fit into the total.
        let sessions: usize = listeners.iter().map(Listener::max_sessions).sum();
        let max_sessions = limits.max_sessions.get();
        let competing = if sessions > max_sessions { tenants } else { 1 };
        self.sessions.set_limit(max_sessions, competing);
        let mut methods = listeners.iter().flat_map(|listener| &listener.common.auth);
        let has_one_login = methods.all(|method| *method == AuthMethod::Anonymous);
        for (pool, max) in [
            (&self.held_bytes, limits.max_held_bytes.get()),
            (&self.retained, limits.max_retained.get()),
            (&self.retained_bytes, limits.max_retained_bytes.get()),
            (&self.finishing, MAX_FINISHING),
            (&self.finishing_bytes, config.fixed.max_finishing_bytes),
        ] {
            pool.set_limit(max, tenants);
            pool.set_has_one_login(has_one_login);
        }
        for quota in &*self.quotas.lock() {
            quota.update_borrowed();
        }
    }

    /// Returns the share of the listener's tenant.
    pub(super) fn share(
        &self,
        config: &Config,
        listener: &Listener,
        cx: &ComponentContext,
    ) -> Arc<TenantShare> {
        let quota = |pool: &Arc<QuotaPool>| {
            let quota = pool.quota();
            self.quotas.lock().push(Arc::clone(&quota));
            quota
        };
        let name: Option<Arc<str>> = listener.tenant().map(Arc::from);
        let accounts = cx.security().accounts();
        let mut limits = config.tenant_store_bytes.iter();
        let store_bytes = limits.find(|(name, _)| Some(&**name) == listener.tenant());
        let store_bytes = store_bytes.map(|(_, bytes)| *bytes);
        let mut shares = self.shares.lock();
        let share = shares.entry(listener.common.tenant.clone());
        Arc::clone(share.or_insert_with(|| {
            Arc::new(TenantShare {
                slots: SessionSlots::new(quota(&self.sessions)),
                budget: SharedBudget::new(quota(&self.held_bytes), cx.pressure()),
                name: name.clone(),
                accounts: Arc::clone(accounts),
                stored: store_bytes.map(Quota::with_limit),
                retained: Arc::new(RetainedQuota {
                    messages: quota(&self.retained),
                    bytes: quota(&self.retained_bytes),
                    max_stored: store_bytes.unwrap_or(usize::MAX),
                    tenant: name,
                    accounts: Arc::clone(accounts),
                }),
                finisher: PublishFinisher {
                    tasks: self.finishing_tasks.clone(),
                    publishes: quota(&self.finishing),
                    bytes: quota(&self.finishing_bytes),
                    abort: self.abort_finishing.clone(),
                },
            })
        }))
    }
}
