//! The report that this gateway sends to its hubs.

use parking_lot::Mutex;
use weida_engine::adapter::{SiteAlarm, SiteHealth};

use super::{Alarm, AlarmCode, GatewayState, Severity};

/// The hash of the active configuration, with its generation.
#[derive(Default)]
pub(super) struct ConfigHash(Mutex<Option<(u64, String)>>);

impl GatewayState {
    /// Updates the report from the current alarms.
    pub(super) fn sample_health(&self) {
        // With `site_unhealthy`, two gateways that dial each other would never recover.
        let is_fault = |alarm: &Alarm| {
            alarm.severity > Severity::Info && alarm.code != AlarmCode::SiteUnhealthy
        };
        let mut alarms = self.alarms();
        alarms.sort_by_key(|alarm| !is_fault(alarm));
        let routes = self.routes();
        let dead_letters = routes.iter().filter_map(|route| route.dead_letters());
        self.peers().set_health(SiteHealth {
            healthy: !alarms.iter().any(is_fault),
            state: self.overall_state(&alarms).to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            config_hash: self.config_hash(),
            dead_letters: dead_letters.map(|queue| queue.size().0 as u64).sum(),
            alarm_count: alarms.len() as u64,
            alarms: Vec::from_iter(alarms.into_iter().map(|alarm| SiteAlarm {
                code: alarm.code.as_str().to_owned(),
                subject: alarm.subject,
                message: alarm.message,
            })),
        });
    }

    fn config_hash(&self) -> String {
        let generation = self.reloads.generation();
        let mut cached = self.config_hash.0.lock();
        cached.take_if(|(hashed, _)| *hashed != generation);
        let compute = || (generation, self.reloads.loaded().settings.hash());
        cached.get_or_insert_with(compute).1.clone()
    }
}
