//! This gateway's view of its cluster, and the alarms and metrics that follow from it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use weida_bridge::BoxFuture;
use weida_bridge::adapter::members::GatewayPhase::{Joining, Leaving, Running, Silent};
use weida_bridge::adapter::members::ShardView;
use weida_bridge::cluster::ShardNetwork;
use weida_bridge::metrics::DescriptorEncoder;
use weida_cluster::ClusterStatus;

use super::notes;
use crate::monitor::{Alarm, ClusterView, GatewayState, Membership, alarm};

/// How long the log may be unavailable, or a shard without an owner, before it counts as an outage.
/// A leader election or a handover takes less time.
const OUTAGE_DELAY: Duration = Duration::from_secs(10);

const LOG_ALARM: &str = "cluster_log_unavailable";

const UNOWNED: &str = "no gateway owns the shard; its clients and routes are waiting";

const UNREACHABLE: &str = "cannot reach the owner; allow UDP between the gateways";

/// The metrics of a cluster, as one gateway sees it.
pub(super) mod metrics {
    weida_bridge::metrics! {
        GATEWAYS: Gauge "cluster_gateways" ["state"]
            "Gateways of the cluster by state: joining, running, leaving or silent.";
        SHARDS_OWNED: Gauge "cluster_shards_owned" [] "Shards that this gateway owns.";
        SHARDS_UNOWNED: Gauge "cluster_shards_unowned" [] "Shards that have no owner.";
        LAG: Gauge "cluster_lag_records" ["shard"]
            "Records of the shard's log that its standby has not read yet.";
        LOG_AVAILABLE: Gauge "cluster_log_available" []
            "1 while this gateway can read and write the cluster's logs.";
    }
}

#[derive(Debug)]
struct Member {
    cluster: String,
    gateway: String,
    status: watch::Receiver<ClusterStatus>,
    network: Arc<ShardNetwork>,
    /// When each current outage was first sampled, by the code and the subject of its alarm.
    outages: Mutex<BTreeMap<(&'static str, String), Instant>>,
    /// Why the gateway cannot serve clients, as of the last sample.
    cut_off: Mutex<Option<String>>,
}

impl Member {
    fn is_unreachable(&self, shard: usize) -> bool {
        self.shard_count() > 1 && self.network.is_unreachable(shard)
    }
}

impl Membership for Member {
    fn view(&self) -> ClusterView {
        let status = self.status.borrow().clone();
        let (mut gateways, mut shards) = (status.gateways.clone(), status.shards.clone());
        for gateway in &mut gateways {
            let difference = notes::difference(&status, gateway);
            gateway.problem = gateway.problem.take().or(difference);
        }
        for shard in (shards.iter_mut()).filter(|shard| self.is_unreachable(shard.index)) {
            shard.problem.get_or_insert_with(|| UNREACHABLE.to_owned());
        }
        let primary = shards.first().cloned().unwrap_or_default();
        let is_active = shards.iter().any(|shard| shard.is_local);
        ClusterView {
            name: self.cluster.clone(),
            gateway: self.gateway.clone(),
            role: if is_active { "active" } else { "standby" },
            active: primary.owner,
            position: primary.position,
            lag: shards.iter().map(|shard| shard.lag).max().unwrap_or(0),
            problem: status.problem,
            gateways,
            shards,
        }
    }

    fn shard_count(&self) -> usize {
        self.network.shards()
    }

    fn is_standby(&self) -> bool {
        self.shard_count() == 1 && !(self.status.borrow().shards.iter()).any(|shard| shard.is_local)
    }

    fn joined(&self) -> BoxFuture<'_, bool> {
        let mut status = self.status.clone();
        Box::pin(async move { status.wait_for(|status| status.has_joined).await.is_ok() })
    }

    fn readiness_problem(&self) -> Option<String> {
        let status = self.status.borrow().clone();
        match (status.has_joined, status.problem) {
            (true, _) => self.cut_off.lock().clone(),
            (false, None) => Some("this gateway has not joined the cluster yet".to_owned()),
            (false, Some(problem)) => Some(format!("cannot join the cluster: {problem}")),
        }
    }

    fn sample(&self, now: Instant) -> Vec<Alarm> {
        let status = self.status.borrow().clone();
        let previous = std::mem::take(&mut *self.outages.lock());
        let (mut current, mut alarms) = (BTreeMap::new(), Vec::new());
        // Raises the alarm for a problem that has lasted, and then returns its message.
        let mut observe = |code: &'static str, subject: &str, problem: Option<String>| {
            let (key, message) = ((code, subject.to_owned()), problem?);
            let since = previous.get(&key).copied().unwrap_or(now);
            current.insert(key, since);
            let has_lasted = code == "shard_lost" || now >= since + OUTAGE_DELAY;
            alarms.extend(has_lasted.then(|| alarm(code, subject, message.clone())));
            has_lasted.then_some(message)
        };
        let describe = |problem: &String| format!("the cluster log is unavailable: {problem}");
        let own = status.problem.as_ref().map(describe);
        // A gateway that can still write one of its shards has a problem with single logs only.
        let works = |shard: &ShardView| shard.is_local && shard.problem.is_none();
        let is_connected = status.shards.iter().any(works);
        let mut cut_off = observe(LOG_ALARM, "cluster", own).filter(|_| !is_connected);
        // A gateway that is cut off knows nothing about the shards.
        let (mut unowned, mut unreachable) = (0, 0);
        for shard in status.shards.iter().filter(|_| cut_off.is_none()) {
            let subject = &format!("shard {}", shard.index);
            if shard.is_lost {
                observe("shard_lost", subject, shard.problem.clone());
                unowned += 1;
                continue;
            }
            observe(LOG_ALARM, subject, shard.problem.as_ref().map(describe));
            if shard.owner.is_none() {
                let lasting = observe("shard_unowned", subject, Some(UNOWNED.into()));
                unowned += usize::from(lasting.is_some());
            } else if self.is_unreachable(shard.index) {
                let lasting = observe("shard_unreachable", subject, Some(UNREACHABLE.into()));
                // An owner must not lose its own clients while another gateway is being replaced.
                unreachable += usize::from(lasting.is_some() || !is_connected);
            }
        }
        for gateway in &status.gateways {
            if gateway.state == Running {
                let (name, difference) = (&gateway.name, notes::difference(&status, gateway));
                observe("gateway_unreachable", name, gateway.problem.clone());
                observe("configuration_differs", name, difference);
            }
        }
        // If a shard is down for all gateways, a balancer gains nothing by avoiding this one.
        let (down, all) = (unowned + unreachable, self.shard_count());
        if down == all || 2 * unreachable > all {
            let problem = format!("{down} of {all} shards are unavailable from this gateway");
            cut_off = Some(problem);
        }
        *self.outages.lock() = current;
        *self.cut_off.lock() = cut_off;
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
        let mut family = metrics::LAG.describe(encoder)?;
        for shard in &view.shards {
            let labels = [("shard", shard.index.to_string())];
            (family.encode_family(&labels)?).encode_gauge(&(shard.lag as f64))?;
        }
        let owned = view.shards.iter().filter(|shard| shard.is_local);
        let unowned = view.shards.iter().filter(|shard| shard.owner.is_none());
        for (metric, value) in [
            (metrics::SHARDS_OWNED, owned.count()),
            (metrics::SHARDS_UNOWNED, unowned.count()),
            (metrics::LOG_AVAILABLE, view.problem.is_none().into()),
        ] {
            metric.describe(encoder)?.encode_gauge(&(value as f64))?;
        }
        Ok(())
    }
}

impl GatewayState {
    /// Marks the gateway as a member of a cluster. Later calls have no effect.
    pub(crate) fn join_cluster(
        &self,
        cluster: &str,
        gateway: &str,
        status: watch::Receiver<ClusterStatus>,
        network: Arc<ShardNetwork>,
    ) {
        self.shared.membership.get_or_init(|| {
            Box::new(Member {
                cluster: cluster.to_owned(),
                gateway: gateway.to_owned(),
                status,
                network,
                outages: Mutex::default(),
                cut_off: Mutex::default(),
            })
        });
    }
}
