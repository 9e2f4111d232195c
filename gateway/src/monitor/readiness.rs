//! Decides whether a load balancer should send clients to the gateway.

use weida_bridge::adapter::pressure::PressureLevel;

use super::{GatewayState, alarms};

/// The name of a readiness check, with the reason if it fails.
type Check = (&'static str, Option<String>);

impl GatewayState {
    /// Returns the readiness checks. With several shards, those of the process's state cover only
    /// the front end, which serves the clients of all shards.
    #[must_use]
    pub fn readiness_checks(&self) -> Vec<Check> {
        let check = |name, fails: bool, reason: &str| (name, fails.then(|| reason.to_owned()));
        if self.is_standby() {
            return vec![check("cluster", true, "this gateway is a standby")];
        }
        let membership = self.membership().filter(|_| self.shard_count() > 1);
        let cluster = membership.map(|membership| ("cluster", membership.readiness_problem()));
        let checks = [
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
            check(
                "draining",
                self.is_draining(),
                match self.is_handing_over() {
                    true => "the shard is being handed over",
                    false => "the process is draining",
                },
            ),
        ];
        cluster.into_iter().chain(checks).collect()
    }

    /// Returns the readiness checks of a shard, which pass only on the gateway that runs it.
    #[must_use]
    pub fn shard_readiness_checks(&self, index: usize) -> Vec<Check> {
        if self.shard_count() == 1 && index == 0 {
            return self.readiness_checks();
        }
        let shard = self.shards.borrow().get(&index).cloned();
        let elsewhere = || {
            vec![(
                "shard",
                Some(format!("this gateway does not run shard {index}")),
            )]
        };
        shard.map_or_else(elsewhere, |shard| shard.readiness_checks())
    }

    /// Returns whether all readiness checks pass.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.readiness_checks()
            .iter()
            .all(|(_, problem)| problem.is_none())
    }
}
