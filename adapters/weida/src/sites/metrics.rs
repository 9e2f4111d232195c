//! The metrics of one site.

use std::time::Duration;

use tokio::time::Instant;
use weida_engine::adapter::{SiteHealth, SiteInfo};
use weida_engine::metrics::{FloatGauge, Gauge, MetricsScope};

use crate::metrics::{
    MirroredCounter, SITE_ALARMS, SITE_BACKLOG, SITE_BYTES, SITE_DEAD_LETTERS, SITE_HEALTHY,
    SITE_INFO, SITE_LAST_SEEN, SITE_ONLINE, SITE_RTT,
};

/// The values of the label `state`. Any other is exported as `other`.
const STATES: [&str; 7] = [
    "starting", "ready", "unready", "degraded", "standby", "retiring", "draining",
];
/// The most versions and configurations of one site that become labels within [`LABEL_WINDOW`].
/// Monitoring keeps a series for each.
const MAX_RELEASES: usize = 4;
const LABEL_WINDOW: Duration = Duration::from_mins(15);

/// The versions and configuration hashes that a site has reported recently.
#[derive(Default)]
struct RecentReleases(Vec<(String, String, Instant)>);

impl RecentReleases {
    /// Replaces the values in `health` that must not become labels now.
    fn limit(&mut self, health: &mut SiteHealth, now: Instant) {
        if !STATES.contains(&&*health.state) {
            "other".clone_into(&mut health.state);
        }
        self.0.retain(|(_, _, seen)| now < *seen + LABEL_WINDOW);
        let mut recent = self.0.iter();
        if recent
            .any(|(version, hash, _)| *version == health.version && *hash == health.config_hash)
        {
            return;
        }
        if self.0.len() < MAX_RELEASES {
            self.0
                .push((health.version.clone(), health.config_hash.clone(), now));
        } else {
            "other".clone_into(&mut health.version);
            "other".clone_into(&mut health.config_hash);
        }
    }
}

pub(super) struct SiteMetrics {
    name: String,
    online: Gauge,
    last_seen: Gauge,
    rtt: FloatGauge,
    bytes: [MirroredCounter<SiteInfo>; 2],
    site_backlog: Gauge,
    hub_backlog: Gauge,
    /// The site's report, and the scope that keeps its series exported.
    health: Option<(SiteHealth, MetricsScope)>,
    releases: RecentReleases,
    scope: MetricsScope,
}

impl SiteMetrics {
    /// Updates the series in `slot`, after creating them for a new or renamed site.
    pub(super) fn refresh(slot: &mut Option<Self>, parent: &MetricsScope, site: &SiteInfo) {
        slot.take_if(|metrics| metrics.name != site.name);
        let metrics = slot.get_or_insert_with(|| Self::new(parent, &site.name));
        metrics.online.set(site.online.into());
        metrics
            .last_seen
            .set(gauge(site.last_seen_seconds.unwrap_or(0)));
        metrics.rtt.set(site.rtt_seconds.unwrap_or(0.0));
        metrics.site_backlog.set(gauge(site.site_backlog));
        metrics.hub_backlog.set(gauge(site.hub_backlog));
        for counter in &metrics.bytes {
            counter.refresh(site);
        }
        let mut health = site.health.clone();
        if let Some(health) = &mut health {
            metrics.releases.limit(health, Instant::now());
        }
        metrics.refresh_health(health.as_ref());
    }

    /// Replaces the series of the last report, so that a site cannot add to their number.
    fn refresh_health(&mut self, health: Option<&SiteHealth>) {
        self.health
            .take_if(|(exported, _)| Some(&*exported) != health);
        let (None, Some(health)) = (&self.health, health) else {
            return;
        };
        let scope = self.scope.child();
        scope.gauge(&SITE_HEALTHY).set(health.healthy.into());
        scope.gauge(&SITE_ALARMS).set(gauge(health.alarm_count));
        scope
            .gauge(&SITE_DEAD_LETTERS)
            .set(gauge(health.dead_letters));
        let labels = [
            ("state", &*health.state),
            ("version", &*health.version),
            ("config_hash", &*health.config_hash),
        ];
        scope.with_labels(&labels).gauge(&SITE_INFO).set(1);
        self.health = Some((health.clone(), scope));
    }

    fn new(parent: &MetricsScope, name: &str) -> Self {
        let scope = parent.child().with_label("site", name);
        let bytes = |direction, read| {
            MirroredCounter::<SiteInfo>::new(&scope, &SITE_BYTES, &[("direction", direction)], read)
        };
        Self {
            name: name.to_owned(),
            online: scope.gauge(&SITE_ONLINE),
            last_seen: scope.gauge(&SITE_LAST_SEEN),
            rtt: scope.float_gauge(&SITE_RTT),
            bytes: [
                bytes("sent", |site| site.bytes_sent),
                bytes("received", |site| site.bytes_received),
            ],
            site_backlog: scope.with_label("end", "site").gauge(&SITE_BACKLOG),
            hub_backlog: scope.with_label("end", "hub").gauge(&SITE_BACKLOG),
            health: None,
            releases: RecentReleases::default(),
            scope,
        }
    }
}

fn gauge(value: u64) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn site_cannot_make_a_series_with_each_report() {
        let mut releases = RecentReleases::default();
        let start = Instant::now();
        let mut labels = |second: u64| {
            let mut health = SiteHealth {
                state: second.to_string(),
                version: second.to_string(),
                config_hash: second.to_string(),
                ..SiteHealth::default()
            };
            releases.limit(&mut health, start + Duration::from_secs(second));
            [health.state, health.version, health.config_hash]
        };
        let series: BTreeSet<_> = (0..600).map(&mut labels).collect();
        assert_eq!(series.len(), MAX_RELEASES + 1);
        assert_eq!(labels(1000), ["other", "1000", "1000"]);
    }
}
