//! Log output on stderr, as text or JSON lines, with a rate limit. `docs/log-codes.md` explains the
//! `code` field.

mod flood;
mod json;
mod level;
mod panics;
mod sink;

use std::io::IsTerminal as _;

use tracing::Subscriber;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::filter::dynamic_filter_fn;
use tracing_subscriber::layer::{Layer, SubscriberExt as _};
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};

use weida_bridge::adapter::AnyAdapter;

use crate::config::LogFormat;

pub(crate) use flood::limit;
pub use level::{OverrideError, override_for};
pub(crate) use level::{configured, fix, tick};
pub(crate) use sink::Background;

/// An error with its causes, in one line.
pub(crate) fn line(error: &dyn std::error::Error) -> String {
    let mut line = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        line.push_str(": ");
        line.push_str(&cause.to_string());
        source = cause.source();
    }
    line
}

/// Starts logging for the whole process; only `main` calls it.
///
/// # Errors
///
/// When logging was started before.
pub fn start(
    filter: EnvFilter,
    format: LogFormat,
    adapters: &[AnyAdapter],
) -> Result<(), TryInitError> {
    let shown = filter.to_string();
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| sink::Sink)
        // It would be told where the line could not be written, and a failure there is a panic: a full disk under the log,
        // or a collector that is gone, must not end what it watches.
        .log_internal_errors(false);
    match format {
        LogFormat::Json => {
            let builder = builder
                .json()
                .event_format(json::Json)
                .with_filter_reloading();
            let handle = builder.reload_handle();
            builder
                .finish()
                .with(mute_client_libraries(adapters))
                .try_init()?;
            level::begin(shown, move |filter| handle.reload(filter).is_ok());
        }
        LogFormat::Text => {
            let builder = builder
                .with_ansi(colours())
                .with_target(false)
                .map_event_format(flood::Limited)
                .with_filter_reloading();
            let handle = builder.reload_handle();
            builder
                .finish()
                .with(mute_client_libraries(adapters))
                .try_init()?;
            level::begin(shown, move |filter| handle.reload(filter).is_ok());
        }
    }
    panics::log_them();
    Ok(())
}

/// Hides the events of the adapters' client libraries unless debug logging is on. The adapters log
/// the same failures with the broker's name, and the libraries' advice does not apply.
fn mute_client_libraries<S: Subscriber>(adapters: &[AnyAdapter]) -> impl Layer<S> + use<S> {
    let libraries = adapters.iter().flat_map(|adapter| adapter.quiet_crates);
    let libraries: Vec<&str> = libraries.copied().collect();
    dynamic_filter_fn(move |metadata, _| {
        let library = metadata.target().split("::").next();
        !library.is_some_and(|library| libraries.contains(&library))
            || LevelFilter::current() >= LevelFilter::DEBUG
    })
}

/// Lines that were left out since the start because their site repeated too fast, or nobody read the log.
#[must_use]
pub fn suppressed() -> u64 {
    flood::total() + sink::left_out()
}

/// Lines left out since this was last asked, by site: `module:line`.
#[must_use]
pub fn left_out() -> Vec<(String, u64)> {
    flood::news()
}

/// Colours only on a terminal and never with `NO_COLOR`.
#[must_use]
pub fn colours() -> bool {
    let refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    std::io::stderr().is_terminal() && !refused
}
