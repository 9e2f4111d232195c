//! This gateway's view of its cluster, and the alarms and metrics that follow from it.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use weida_cluster::{ClusterStatus, LostLog};
use weida_engine::adapter::members::GatewayPhase::{Joining, Leaving, Running, Silent};
use weida_engine::adapter::members::GatewayRole;
use weida_engine::metrics::DescriptorEncoder;

use super::notes;
use super::role_label::LabelStatus;
use crate::monitor::{Alarm, AlarmCode, ClusterView, GatewayState, Membership, alarm};

/// How long the log may be unavailable, or no gateway active, before it counts as an outage.
/// A leader election or a handover takes less time.
const OUTAGE_DELAY: Duration = Duration::from_secs(10);

/// The metrics of a cluster, as one gateway sees it.
pub(super) mod metrics {
    weida_engine::metrics! {
        GATEWAYS: Gauge "cluster_gateways" ["state"]
            "Gateways of the cluster by state: joining, running, leaving or silent.";
        ACTIVE: Gauge "cluster_active" [] "1 on the active gateway, and 0 on a standby.";
        HAS_ACTIVE: Gauge "cluster_has_active" []
            "1 while this gateway is active or knows of an active one.";
        LAG: Gauge "cluster_lag_records" []
            "Log records that this standby, or the active gateway's slowest one, has not read yet.";
        LOG_AVAILABLE: Gauge "cluster_log_available" []
            "1 while this gateway can read and write the cluster's logs.";
    }
}

#[derive(Debug)]
struct Member {
    cluster: String,
    gateway: String,
    status: watch::Receiver<ClusterStatus>,
    label: watch::Receiver<LabelStatus>,
    /// When each current outage was first sampled, by the code and the subject of its alarm.
    outages: Mutex<BTreeMap<(AlarmCode, String), Instant>>,
}

fn describe_loss(lost: &LostLog) -> String {
    format!(
        "the stream has lost acknowledged records; run `{}` on {}",
        crate::hints::command("cluster recover"),
        lost.latest_copy
    )
}

/// Returns the problems that raise an alarm if they last, as its code, subject and message.
fn outages(status: &ClusterStatus) -> Vec<(AlarmCode, &str, String)> {
    let unavailable = |subject, problem| {
        let message = format!("the cluster log is unavailable: {problem}");
        (AlarmCode::ClusterLogUnavailable, subject, message)
    };
    let mut outages = Vec::new();
    if let Some(problem) = &status.problem {
        // A gateway that is cut off cannot tell whether another one is active.
        outages.push(unavailable("cluster", problem));
    } else if status.active().is_none() && status.lost_log.is_none() {
        let message = "no gateway is active; clients and routes are waiting";
        outages.push((AlarmCode::NoActiveGateway, "cluster", message.to_owned()));
    }
    for gateway in &status.gateways {
        if gateway.is_self || gateway.state != Running {
            continue;
        }
        let name = gateway.name.as_str();
        if let Some(problem) = &gateway.problem {
            outages.push(unavailable(name, problem));
        }
        if let Some(difference) = notes::difference(status, gateway) {
            outages.push((AlarmCode::ConfigurationDiffers, name, difference));
        }
    }
    outages
}

/// Returns why a standby could not take over at once.
fn standby_problem(status: &ClusterStatus) -> Option<&'static str> {
    let Some(own) = status.own().filter(|own| own.state == Running) else {
        return Some("this standby is joining or leaving the cluster");
    };
    if status.problem.is_some() || status.lost_log.is_some() {
        return Some("this standby cannot follow the cluster's log");
    }
    // The lag is also 0 before the first read.
    let has_caught_up = own.position > 0 && own.lag == 0 && status.checkpoints.copy.is_some();
    (!has_caught_up).then_some("this standby has not caught up")
}

impl Membership for Member {
    fn view(&self) -> ClusterView {
        let status = self.status.borrow().clone();
        let mut gateways = status.gateways.clone();
        for gateway in &mut gateways {
            let difference = notes::difference(&status, gateway);
            gateway.problem = gateway.problem.take().or(difference);
        }
        let own = status.own().cloned().unwrap_or_default();
        let running = gateways.iter().filter(|gateway| gateway.state != Silent);
        let lag = match own.role {
            GatewayRole::Active => running.map(|gateway| gateway.lag).max().unwrap_or(0),
            GatewayRole::Standby => own.lag,
        };
        let lost = status.lost_log.as_ref();
        ClusterView {
            name: self.cluster.clone(),
            gateway: self.gateway.clone(),
            role: own.role,
            active: status.active().map(|active| active.name.clone()),
            position: own.position,
            lag,
            problem: lost.map(describe_loss).or(status.problem),
            is_lost: lost.is_some(),
            later_copy: lost
                .filter(|lost| lost.is_later)
                .map(|lost| lost.latest_copy.clone()),
            gateways,
        }
    }

    fn is_standby(&self) -> bool {
        self.status
            .borrow()
            .active()
            .is_none_or(|active| !active.is_self)
    }

    fn availability_problem(&self) -> Option<&'static str> {
        // An update must not replace the active gateway by one that clients could not reach.
        if self.label.borrow().is_pending {
            return Some("this gateway has not labelled its pod yet");
        }
        if !self.is_standby() {
            return None;
        }
        standby_problem(&self.status.borrow())
    }

    fn sample(&self, now: Instant) -> Vec<Alarm> {
        let status = self.status.borrow().clone();
        let mut alarms = Vec::new();
        if let Some(lost) = &status.lost_log {
            alarms.push(alarm(
                AlarmCode::ClusterLogLost,
                "cluster",
                describe_loss(lost),
            ));
        }
        let mut current = self.outages.lock();
        let previous = std::mem::take(&mut *current);
        let mut outages = outages(&status);
        if let Some(problem) = &self.label.borrow().problem {
            outages.push((AlarmCode::RoleLabelFailing, "cluster", problem.clone()));
        }
        for (code, subject, message) in outages {
            let key = (code, subject.to_owned());
            let since = previous.get(&key).copied().unwrap_or(now);
            current.insert(key, since);
            if now >= since + OUTAGE_DELAY {
                alarms.push(alarm(code, subject, message));
            }
        }
        alarms
    }

    #[expect(clippy::cast_precision_loss, reason = "Prometheus values are floats")]
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let view = self.view();
        let mut family = metrics::GATEWAYS.describe(encoder)?;
        for state in [Joining, Running, Leaving, Silent] {
            let gateways = view.gateways.iter();
            let count = gateways.filter(|gateway| gateway.state == state).count();
            let labels = [("state", format!("{state:?}").to_lowercase())];
            (family.encode_family(&labels)?).encode_gauge(&(count as f64))?;
        }
        let is_available = self.status.borrow().problem.is_none();
        for (metric, value) in [
            (metrics::ACTIVE, u64::from(view.role == GatewayRole::Active)),
            (metrics::HAS_ACTIVE, u64::from(view.active.is_some())),
            (metrics::LAG, view.lag),
            (metrics::LOG_AVAILABLE, u64::from(is_available)),
        ] {
            metric.describe(encoder)?.encode_gauge(&(value as f64))?;
        }
        Ok(())
    }
}

impl GatewayState {
    /// Marks the gateway as a member of a cluster. Later calls have no effect.
    pub(super) fn join_cluster(
        &self,
        cluster: &str,
        gateway: &str,
        status: watch::Receiver<ClusterStatus>,
        label: watch::Receiver<LabelStatus>,
    ) {
        self.membership.get_or_init(|| {
            Box::new(Member {
                cluster: cluster.to_owned(),
                gateway: gateway.to_owned(),
                status,
                label,
                outages: Mutex::default(),
            })
        });
    }
}

#[cfg(test)]
mod tests {
    use weida_cluster::Checkpoint;
    use weida_engine::adapter::members::GatewayView;
    use weida_engine::metrics::MetricsScope;

    use super::*;

    fn standby(change: fn(&mut ClusterStatus, &mut LabelStatus)) -> std::sync::Arc<GatewayState> {
        let mut status = ClusterStatus::default();
        status.checkpoints.copy = Some(Checkpoint::default());
        status.gateways.push(GatewayView {
            is_self: true,
            state: Running,
            position: 7,
            ..GatewayView::default()
        });
        let mut label = LabelStatus::default();
        change(&mut status, &mut label);
        let state = GatewayState::new("gateway".into(), None, MetricsScope::default());
        state.join_cluster(
            "plant",
            "a",
            watch::channel(status).1,
            watch::channel(label).1,
        );
        state
    }

    #[tokio::test]
    async fn standby_is_available_only_if_it_can_take_over() {
        let caught_up = standby(|_, _| {});
        assert_eq!(caught_up.availability_problem(), None);
        assert!(!caught_up.is_ready());
        for state in [
            standby(|status, _| status.gateways[0].state = Joining),
            standby(|status, _| status.gateways[0].state = Leaving),
            standby(|status, _| status.gateways[0].position = 0),
            standby(|status, _| status.gateways[0].lag = 1),
            standby(|status, _| status.checkpoints.copy = None),
            standby(|status, _| status.problem = Some("no quorum".into())),
            standby(|_, label| label.is_pending = true),
        ] {
            assert!(
                state.availability_problem().is_some(),
                "{:?}",
                state.cluster()
            );
        }
    }

    #[tokio::test]
    async fn outage_of_the_api_server_is_an_alarm_and_fails_no_probe() {
        let state = standby(|_, label| label.problem = Some("refused".into()));
        let has_alarm = |now| {
            let alarms = state.membership().unwrap().sample(now);
            alarms.iter().any(|alarm| alarm.message == "refused")
        };
        let start = Instant::now();
        assert!(!has_alarm(start));
        assert!(has_alarm(start + OUTAGE_DELAY));
        assert_eq!(state.availability_problem(), None);
    }
}
