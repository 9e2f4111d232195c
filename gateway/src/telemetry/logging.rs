//! Log output on stderr, as text or JSON lines, with a rate limit. `docs/reference/log-codes.md`
//! explains the `code` field.

mod fields;
mod journal;
mod json;
mod level;
mod panics;
mod rate_limit;
mod sink;

use std::io::IsTerminal;

use tracing::Subscriber;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::filter::dynamic_filter_fn;
use tracing_subscriber::layer::{Layer, SubscriberExt as _};
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};

use weida_engine::adapter::AnyAdapter;

use crate::config::LogFormat;

pub(crate) use journal::with_priority;
pub use level::{OverrideError, override_for};
pub(crate) use level::{pin_filter, set_configured_filter, tick};
pub(crate) use sink::BackgroundWriter;

/// Formats an error and its causes as one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut line = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        line.push_str(": ");
        line.push_str(&cause.to_string());
        source = cause.source();
    }
    line
}

/// Installs the global logger. Only the binary calls this.
///
/// # Errors
///
/// Fails if a logger is already installed.
pub fn start(
    filter: EnvFilter,
    format: LogFormat,
    adapters: &[AnyAdapter],
) -> Result<(), TryInitError> {
    let initial = filter.to_string();
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(sink::LogWriters)
        // Internal errors are printed to stderr, which panics if stderr is what failed. A full disk
        // or a closed pipe must not stop the gateway.
        .log_internal_errors(false);
    match format {
        LogFormat::Json => {
            let builder = builder
                .json()
                .event_format(json::JsonFormat)
                .with_filter_reloading();
            let handle = builder.reload_handle();
            builder
                .finish()
                .with(mute_client_libraries(adapters))
                .try_init()?;
            level::init(initial, move |filter| handle.reload(filter).is_ok());
        }
        LogFormat::Text => {
            let builder = builder
                .with_ansi(use_color())
                .with_target(false)
                .fmt_fields(fields::EscapedFields)
                .map_event_format(rate_limit::RateLimited)
                .with_filter_reloading();
            let handle = builder.reload_handle();
            builder
                .finish()
                .with(mute_client_libraries(adapters))
                .try_init()?;
            level::init(initial, move |filter| handle.reload(filter).is_ok());
        }
    }
    panics::install_hook();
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

/// Returns the number of lines dropped since startup, by the rate limit or because stderr was
/// blocked.
#[must_use]
pub fn suppressed() -> u64 {
    rate_limit::total() + sink::dropped()
}

/// Returns the number of rate-limited lines per call site (`module:line`) since the last call.
#[must_use]
pub fn take_suppressed() -> Vec<(String, u64)> {
    rate_limit::take_summary()
}

/// Returns whether to use colors on stderr.
#[must_use]
pub fn use_color() -> bool {
    shows_color(&std::io::stderr())
}

/// Returns whether to use colors on `stream`: only on a terminal, and never with `NO_COLOR`.
pub(crate) fn shows_color(stream: &impl IsTerminal) -> bool {
    let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    stream.is_terminal() && !is_disabled
}
