//! Decides whether a load balancer should send clients to the gateway.

use weida_engine::adapter::pressure::PressureLevel;

use super::membership::Membership;
use super::{GatewayState, alarms};

/// The name of a readiness check, with the reason if it fails.
type Check = (&'static str, Option<String>);

impl GatewayState {
    /// Returns the readiness checks.
    #[must_use]
    pub fn readiness_checks(&self) -> Vec<Check> {
        let check = |name, fails: bool, reason: &str| (name, fails.then(|| reason.to_owned()));
        if self.is_standby() {
            return vec![check("cluster", true, "this gateway is a standby")];
        }
        vec![
            check(
                "listeners",
                !self.has_components(),
                "not all listeners are bound",
            ),
            ("brokers", self.broker_problem().map(str::to_owned)),
            check(
                "store",
                !self.is_persisting_sessions(),
                alarms::SESSIONS_NOT_PERSISTED,
            ),
            check(
                "memory",
                self.pressure() == PressureLevel::Full,
                "memory is above `memory_max`",
            ),
            check("started", !self.is_started(), "startup is not complete"),
            check("retiring", self.is_retiring(), "the gateway is retiring"),
            check("draining", self.is_draining(), "the process is draining"),
        ]
    }

    /// Returns why the gateway is neither ready nor a standby that can take over.
    pub(crate) fn availability_problem(&self) -> Option<String> {
        let problem = self.membership().and_then(Membership::availability_problem);
        if problem.is_some() || self.is_standby() {
            return problem.map(str::to_owned);
        }
        let mut checks = self.readiness_checks().into_iter();
        checks.find_map(|(_, problem)| problem)
    }

    /// Returns whether all readiness checks pass.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.readiness_checks()
            .iter()
            .all(|(_, problem)| problem.is_none())
    }
}
