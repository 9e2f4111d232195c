//! Reads a gateway's metrics.

use std::collections::BTreeSet;

use super::Gateway;
use crate::{TIMEOUT, eventually_some};

/// The series with the generation of the running configuration.
pub const GENERATION: &str = "weida_gateway_config_generation";

/// Returns the series that counts reloads with this result.
#[must_use]
pub fn reloads_series(result: &str) -> String {
    format!("weida_gateway_reloads_total{{result=\"{result}\"}}")
}

impl Gateway {
    /// Returns the value of one series, given its name and labels exactly as `/metrics` prints
    /// them.
    pub async fn metric(&self, series: &str) -> Option<f64> {
        let text = self.page("/metrics").await;
        text.lines().find_map(|line| {
            line.strip_prefix(series)?
                .trim()
                .split(' ')
                .next()?
                .parse()
                .ok()
        })
    }

    /// Waits until a series has at least this value.
    pub async fn wait_for_metric(&self, series: &str, value: f64) {
        let reached = eventually_some(
            || async { self.metric(series).await.filter(|now| *now >= value) },
            TIMEOUT,
        )
        .await;
        if reached.is_none() {
            panic!("{series} is {:?}, not {value}", self.metric(series).await);
        }
    }

    /// Returns the name and labels of every series.
    pub async fn series(&self) -> BTreeSet<String> {
        let page = self.page("/metrics").await;
        let lines = page.lines().filter(|line| !line.starts_with('#'));
        let names = lines.filter_map(|line| line.rsplit_once(' '));
        names.map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the sum of all series of a metric, named without its prefix.
    pub async fn sum(&self, name: &str) -> f64 {
        sum(&self.page("/metrics").await, name)
    }

    /// Returns the sum of all series whose lines contain `text`.
    pub async fn sum_matching(&self, text: &str) -> f64 {
        let page = self.page("/metrics").await;
        page.lines()
            .filter(|line| !line.starts_with('#') && line.contains(text))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum()
    }

    /// Asserts that every received message is counted as finished, in flight or queued.
    pub async fn assert_counters_balance(&self) {
        let text = self.page("/metrics").await;
        let sum = |name: &str| sum(&text, name);
        let received = sum("route_received_total");
        let finished = sum("route_delivered_total")
            + sum("route_filtered_total")
            + sum("route_dropped_total")
            + sum("route_dead_lettered_total")
            + sum("route_requeued_total")
            + sum("route_expired_total");
        let pending = sum("route_in_flight") + sum("route_queued");
        assert!(
            (received - finished - pending).abs() < 0.5,
            "received {received}, finished {finished}, pending {pending}\n{text}"
        );
    }
}

fn sum(metrics: &str, name: &str) -> f64 {
    metrics
        .lines()
        .filter(|line| {
            line.strip_prefix("weida_gateway_")
                .and_then(|rest| rest.strip_prefix(name))
                .is_some_and(|rest| rest.starts_with('{'))
        })
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}
