//! Logs, traces, the audit log and the standard process metrics.
//!
//! Components create their metrics through [`weida_engine::metrics::MetricsScope`].

pub mod audit;
pub mod logging;
pub mod process_metrics;
pub mod traces;
