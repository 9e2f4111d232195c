//! This gateway's view of its cluster, and the alarms and metrics that follow from it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use weida_bridge::BoxFuture;
use weida_bridge::adapter::members::{GatewayPhase, ShardView};
use weida_bridge::cluster::{PRIMARY_SHARD, ShardNetwork};
use weida_bridge::metrics::DescriptorEncoder;
use weida_cluster::ClusterStatus;

use super::notes;
use crate::monitor::{Alarm, ClusterView, GatewayState, Membership, alarm};

/// How long the log may be unavailable, or a shard without an owner, before it counts as an outage.
/// A leader election or a handover takes less time.
const OUTAGE_DELAY: Duration = Duration::from_secs(10);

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
    /// When each current outage was first sampled.
    outages: Mutex<BTreeMap<Outage, Instant>>,
    /// Why the gateway cannot serve clients, as of the last sample.
    cut_off: Mutex<Option<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outage {
    OwnLogs,
    ShardLog(usize),
    NoOwner(usize),
    Unreachable(usize),
    /// The code of an alarm, and the name of a gateway.
    Gateway(&'static str, String),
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
        for gateway in gateways
            .iter_mut()
            .filter(|gateway| gateway.problem.is_none())
        {
            gateway.problem = notes::difference(&status, gateway);
        }
        for shard in (shards.iter_mut()).filter(|shard| self.is_unreachable(shard.index)) {
            shard.problem.get_or_insert_with(|| UNREACHABLE.to_owned());
        }
        let is_active = shards.iter().any(|shard| shard.is_local);
        ClusterView {
            name: self.cluster.clone(),
            gateway: self.gateway.clone(),
            role: if is_active { "active" } else { "standby" },
            active: shards[PRIMARY_SHARD].owner.clone(),
            position: shards[PRIMARY_SHARD].position,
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
        self.shard_count() == 1 && !self.status.borrow().shards[PRIMARY_SHARD].is_local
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
        let mut current = BTreeMap::new();
        let mut has_lasted = |outage| {
            let since = previous.get(&outage).copied().unwrap_or(now);
            current.insert(outage, since);
            now >= since + OUTAGE_DELAY
        };
        let describe = |problem: &String| format!("the cluster log is unavailable: {problem}");
        let problem = status.problem.as_ref();
        let problem = problem.filter(|_| has_lasted(Outage::OwnLogs));
        // A gateway that can still write one of its shards has a problem with single logs only.
        let works = |shard: &ShardView| shard.is_local && shard.problem.is_none();
        let is_connected = status.shards.iter().any(works);
        let mut cut_off = problem.filter(|_| !is_connected).map(describe);
        let log_alarm = |subject: &str, message| alarm("cluster_log_unavailable", subject, message);
        let mut alarms = Vec::from_iter(problem.map(|text| log_alarm("cluster", describe(text))));
        // A gateway that is cut off knows nothing about the shards.
        let (mut unowned, mut unreachable) = (0, 0);
        for shard in status.shards.iter().filter(|_| cut_off.is_none()) {
            let subject = format!("shard {}", shard.index);
            if let Some(problem) = shard.problem.as_ref().filter(|_| !shard.is_lost)
                && has_lasted(Outage::ShardLog(shard.index))
            {
                alarms.push(log_alarm(&subject, describe(problem)));
            }
            if shard.is_lost {
                unowned += 1;
                let message = shard.problem.clone().unwrap_or_default();
                alarms.push(alarm("shard_lost", &subject, message));
            } else if shard.owner.is_none() && has_lasted(Outage::NoOwner(shard.index)) {
                unowned += 1;
                let message = "no gateway owns the shard; its clients and routes are waiting";
                alarms.push(alarm("shard_unowned", &subject, message.to_owned()));
            } else if self.is_unreachable(shard.index) {
                let is_lasting = has_lasted(Outage::Unreachable(shard.index));
                // An owner must not lose its own clients while another gateway is being replaced.
                unreachable += usize::from(is_lasting || !is_connected);
                let message = is_lasting.then(|| UNREACHABLE.to_owned());
                alarms.extend(message.map(|text| alarm("shard_unreachable", &subject, text)));
            }
        }
        for gateway in &status.gateways {
            let is_running = gateway.state == GatewayPhase::Running;
            for (code, problem) in [
                ("gateway_unreachable", gateway.problem.clone()),
                ("configuration_differs", notes::difference(&status, gateway)),
            ] {
                let outage = || Outage::Gateway(code, gateway.name.clone());
                let problem = problem.filter(|_| is_running && has_lasted(outage()));
                alarms.extend(problem.map(|text| alarm(code, &gateway.name, text)));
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
        for (state, label) in [
            (GatewayPhase::Joining, "joining"),
            (GatewayPhase::Running, "running"),
            (GatewayPhase::Leaving, "leaving"),
            (GatewayPhase::Silent, "silent"),
        ] {
            let gateways = view.gateways.iter();
            let count = gateways.filter(|gateway| gateway.state == state).count();
            let labels = [("state", label)];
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
    /// `status` must have all shards.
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
