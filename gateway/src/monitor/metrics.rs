//! The metrics of the process as a whole, and the text of `/metrics`.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::{Arc, Weak};
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus_client::encoding::EncodeMetric as _;
use prometheus_client::metrics::counter::ConstCounter;
use weida_engine::metrics::{self, Collector, DescriptorEncoder, MetricsScope};

use super::alarms::OTHER_SUBJECTS;
use super::route_metrics::RouteMetrics;
use super::{Alarm, FillLevel, GatewayState};
use crate::telemetry::logging;
use crate::telemetry::process_metrics::ProcessMetrics;

/// The most subjects of one alarm code that have a series of their own.
const MAX_SUBJECTS: usize = 20;

impl GatewayState {
    /// Returns the scope of the process's metrics.
    #[must_use]
    pub const fn metrics(&self) -> &MetricsScope {
        &self.metrics
    }

    /// Makes the components update the gauges that they compute on demand.
    pub fn refresh_metrics(&self) {
        for component in self.components().iter() {
            component.handle.refresh_metrics();
        }
    }

    /// Returns all metrics in the OpenMetrics text format.
    ///
    /// # Errors
    /// Fails only if a collector does.
    pub fn render_metrics(&self) -> Result<String, fmt::Error> {
        self.refresh_metrics();
        let mut text = String::with_capacity(64 << 10);
        self.metrics.encode(&mut text)?;
        Ok(text)
    }

    /// Like [`render_metrics`](Self::render_metrics), for a caller without credentials. It leaves
    /// out the series of sites, and the subjects of alarms that are
    /// [private](Self::hide_private_subjects).
    pub(crate) fn render_public_metrics(&self) -> Result<String, fmt::Error> {
        let mut alarms = self.alarms();
        self.hide_private_subjects(&mut alarms);
        let alarm_name = metrics::ALARM.name;
        let alarm_type = format!("# TYPE {alarm_name} gauge");
        let private = [
            format!("{alarm_name}{{"),
            format!("{}site_", metrics::PREFIX),
        ];
        let is_private = |line: &str| private.iter().any(|start| line.starts_with(start));
        let mut text = String::new();
        for line in self
            .render_metrics()?
            .lines()
            .filter(|line| !is_private(line))
        {
            writeln!(text, "{line}")?;
            if line == alarm_type {
                for ((code, severity, subject), count) in alarm_series(&alarms) {
                    let labels =
                        format!(r#"code="{code}",severity="{severity}",subject="{subject}""#);
                    writeln!(text, "{alarm_name}{{{labels}}} {count}")?;
                }
            }
        }
        Ok(text)
    }

    pub(super) fn register_metrics(self: &Arc<Self>) {
        let build = self.metrics.with_labels(&[
            ("version", env!("CARGO_PKG_VERSION")),
            ("commit", option_env!("WEIDA_COMMIT").unwrap_or("unknown")),
            ("target", std::env::consts::ARCH),
        ]);
        build.gauge(&metrics::BUILD_INFO).set(1);
        self.metrics.register(StateMetrics(Arc::downgrade(self)));
        self.metrics.register(RouteMetrics(Arc::downgrade(self)));
        self.metrics.register(ProcessMetrics);
    }
}

#[derive(Debug)]
struct StateMetrics(Weak<GatewayState>);

impl Collector for StateMetrics {
    #[expect(clippy::cast_precision_loss, reason = "Prometheus values are floats")]
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(state) = self.0.upgrade() else {
            return Ok(());
        };
        let seconds = |time: SystemTime| {
            time.duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs_f64()
        };
        let reloads = state.reloads();
        let loaded_at = reloads.last_at().unwrap_or(state.start_time);
        for (metric, value) in [
            (metrics::START_TIME, seconds(state.start_time)),
            (metrics::READY, state.is_ready().into()),
            (metrics::DRAINING, state.is_draining().into()),
            (metrics::MEMORY_PRESSURE, (state.pressure() as u8).into()),
            (metrics::CONFIG_GENERATION, reloads.generation() as f64),
            (
                metrics::CONFIG_LAST_RELOAD_SUCCESS,
                reloads.last_succeeded().into(),
            ),
            (metrics::CONFIG_LAST_RELOAD_TIMESTAMP, seconds(loaded_at)),
        ] {
            metric.describe(&mut encoder)?.encode_gauge(&value)?;
        }
        for (metric, count) in [
            (metrics::LOG_SUPPRESSED, logging::suppressed()),
            (metrics::AUDIT_LINES, state.audit().written()),
        ] {
            ConstCounter::new(count).encode(metric.describe(&mut encoder)?)?;
        }
        let mut spans = metrics::SPANS.describe(&mut encoder)?;
        for (result, count) in state.tracer.load().counts() {
            ConstCounter::new(count).encode(spans.encode_family(&[("result", result)])?)?;
        }
        let mut alarms = metrics::ALARM.describe(&mut encoder)?;
        for ((code, severity, subject), count) in alarm_series(&state.alarms()) {
            let labels = [
                ("code", code),
                ("severity", severity),
                ("subject", &*subject),
            ];
            alarms.encode_family(&labels)?.encode_gauge(&count)?;
        }
        encode_fill_levels(&state.fill_levels(), &mut encoder)?;
        let membership = state.membership();
        membership.map_or(Ok(()), |membership| membership.encode(&mut encoder))
    }
}

#[expect(clippy::cast_precision_loss, reason = "Prometheus values are floats")]
fn encode_fill_levels(levels: &[FillLevel], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let mut encode = |metric: metrics::Metric, read: fn(&FillLevel) -> Option<f64>| {
        let mut family = metric.describe(encoder)?;
        for level in levels {
            let Some(value) = read(level) else { continue };
            let labels = [("kind", level.kind.as_str()), ("name", level.name.as_str())];
            family.encode_family(&labels)?.encode_gauge(&value)?;
        }
        Ok::<_, fmt::Error>(())
    };
    encode(metrics::STORE_LIMIT_BYTES, |level| {
        Some(level.max_bytes as f64)
    })?;
    encode(metrics::STORE_FILL_RATIO, |level| Some(level.fill_ratio))?;
    encode(metrics::STORE_FULL_IN, |level| level.full_in_seconds)
}

/// Counts the alarms by code, severity and subject. Those of one code must be adjacent.
fn alarm_series(alarms: &[Alarm]) -> BTreeMap<(&str, &str, String), i64> {
    let mut series = BTreeMap::new();
    let codes = alarms.chunk_by(|a, b| a.code == b.code);
    for (index, alarm) in codes.flat_map(|alarms| alarms.iter().enumerate()) {
        let subject = if index < MAX_SUBJECTS {
            // The encoder does not escape label values, and a subject can be the path of a file.
            alarm.subject.replace(['"', '\\', '\n'], "_")
        } else {
            OTHER_SUBJECTS.to_owned()
        };
        let labels = (alarm.code.as_str(), alarm.severity.as_str(), subject);
        *series.entry(labels).or_default() += 1;
    }
    series
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::alarms::{AlarmCode, alarm};

    #[test]
    fn alarm_labels_are_bounded_and_valid() {
        let stuck = |number| alarm(AlarmCode::RouteStuck, &format!("r{number}"), String::new());
        let mut alarms = Vec::from_iter((0..100).map(stuck));
        alarms.push(alarm(AlarmCode::CertificateEnds, "ca:\"a", String::new()));
        let series = alarm_series(&alarms);
        assert_eq!(series.len(), MAX_SUBJECTS + 2);
        assert_eq!(series[&("route_stuck", "warning", "(others)".into())], 80);
        assert_eq!(series[&("certificate_ends", "warning", "ca:_a".into())], 1);
    }
}
