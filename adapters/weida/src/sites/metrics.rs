//! The metrics of one site.

use weida_engine::adapter::SiteInfo;
use weida_engine::metrics::{FloatGauge, Gauge, MetricsScope};

use crate::metrics::{
    MirroredCounter, SITE_BACKLOG, SITE_BYTES, SITE_LAST_SEEN, SITE_ONLINE, SITE_RTT,
};

pub(super) struct SiteMetrics {
    name: String,
    online: Gauge,
    last_seen: Gauge,
    rtt: FloatGauge,
    bytes: [MirroredCounter<SiteInfo>; 2],
    site_backlog: Gauge,
    hub_backlog: Gauge,
    /// Keeps the series exported.
    _scope: MetricsScope,
}

impl SiteMetrics {
    /// Updates the series in `slot`, after creating them for a new or renamed site.
    pub(super) fn refresh(slot: &mut Option<Self>, parent: &MetricsScope, site: &SiteInfo) {
        slot.take_if(|metrics| metrics.name != site.name);
        let metrics = slot.get_or_insert_with(|| Self::new(parent, &site.name));
        let gauge = |value: u64| value.try_into().unwrap_or(i64::MAX);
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
            _scope: scope,
        }
    }
}
