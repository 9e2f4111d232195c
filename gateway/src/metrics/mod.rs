//! `/metrics`: every number the process keeps, as OpenMetrics text (`gateway.md` 6).
//!
//! Nothing is registered beforehand and nothing is counted twice: each scrape reads the atomics of the routes, listeners
//! and adapters that the configuration made. All of their series therefore exist from the start, with 0.

mod absent;
mod page;
mod process;
mod routes;
mod weida;

use std::time::UNIX_EPOCH;

use prometheus_client::encoding::text;
use prometheus_client::registry::Registry;
use weida_bridge::metrics as names;

pub use absent::{NOT_IN_THIS_VERSION, reference};
pub use page::Page;

pub(crate) use routes::copies_dropped;

use crate::logging;
use crate::state::{State, Value};

/// Help text of a series that an adapter names itself.
const ADAPTER_HELP: &str = "Protocol-specific metric; see the protocol's page in docs/protocols.";

/// Text of one scrape.
///
/// # Errors
/// None in practice: the text is written into memory.
pub fn render(state: &State) -> Result<String, std::fmt::Error> {
    let page = page(state);
    let mut ours = Registry::default();
    ours.register_collector(Box::new(page));
    let mut standard = Registry::default();
    standard.register_collector(Box::new(process::page()));
    let mut out = String::with_capacity(64 << 10);
    text::encode_registry(&mut out, &ours)?;
    text::encode_registry(&mut out, &standard)?;
    text::encode_eof(&mut out)?;
    Ok(out)
}

/// Every series of ours, now.
#[must_use]
pub fn page(state: &State) -> Page {
    let mut page = Page::default();
    lifecycle(&mut page, state);
    for route in state.routes().iter() {
        routes::route(&mut page, route);
    }
    for refusals in state.refusals().iter() {
        routes::refusals(&mut page, refusals);
    }
    weida::listeners(&mut page, state);
    weida::transport(&mut page, state);
    admin(&mut page, state);
    for sample in state.adapter_samples() {
        let labels: Vec<_> = sample
            .labels
            .iter()
            .map(|(key, value)| (*key, &**value))
            .collect();
        let general = names::ALL.iter().find(|metric| metric.name == sample.name);
        let help = general.map_or(ADAPTER_HELP, |metric| metric.help);
        page.add(&sample.name, help, &labels, sample.value);
    }
    page
}

#[expect(
    clippy::cast_precision_loss,
    reason = "gauges are read by people and alerts"
)]
fn lifecycle(page: &mut Page, state: &State) {
    let build = [
        ("version", env!("CARGO_PKG_VERSION")),
        ("commit", option_env!("WEIDA_COMMIT").unwrap_or("unknown")),
        ("target", std::env::consts::ARCH),
    ];
    let start = state
        .start_time()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let reloads = state.reloads();
    // The first configuration counts as one that was read and taken.
    let read_at = reloads.last_at().map_or(start, |at| {
        at.duration_since(UNIX_EPOCH).unwrap_or_default()
    });
    let flag = |on: bool| Value::Gauge(f64::from(u8::from(on)));
    for (metric, labels, value) in [
        (names::BUILD_INFO, &build[..], Value::Gauge(1.0)),
        (names::START_TIME, &[], Value::Gauge(start.as_secs_f64())),
        (names::READY, &[], flag(state.is_ready())),
        (names::DRAINING, &[], flag(state.is_draining())),
        (
            names::MEMORY_PRESSURE,
            &[],
            Value::Gauge(f64::from(state.pressure() as u8)),
        ),
        (
            names::CONFIG_GENERATION,
            &[],
            Value::Gauge(reloads.generation() as f64),
        ),
        (
            names::CONFIG_LAST_RELOAD_SUCCESS,
            &[],
            flag(reloads.last_succeeded()),
        ),
        (
            names::CONFIG_LAST_RELOAD_TIMESTAMP,
            &[],
            Value::Gauge(read_at.as_secs_f64()),
        ),
    ] {
        page.put(metric, labels, value);
    }
}

fn admin(page: &mut Page, state: &State) {
    for (handler, code, count) in state.requests().all() {
        page.put(
            names::ADMIN_REQUESTS,
            &[("handler", handler), ("code", code)],
            Value::Counter(count),
        );
    }
    let left_out = Value::Counter(logging::suppressed());
    page.put(names::LOG_SUPPRESSED, &[], left_out);
    for (result, count) in state.spans() {
        page.put(names::SPANS, &[("result", result)], Value::Counter(count));
    }
    let lines = Value::Counter(state.audit().written());
    page.put(names::AUDIT_LINES, &[], lines);
    for (result, count) in state.reloads().counts() {
        page.put(names::RELOADS, &[("result", result)], Value::Counter(count));
    }
}
