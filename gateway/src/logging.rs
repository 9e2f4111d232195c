//! Log output: text for people, JSON lines for collectors, always on stderr, never faster than a disk can bear.
//! `[gateway.md 6.1]`

pub mod codes;
mod flood;
mod json;
mod level;
mod panics;
mod sink;

use std::io::IsTerminal as _;

use tracing::Subscriber;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::dynamic_filter_fn;
use tracing_subscriber::filter::{LevelFilter, ParseError};
use tracing_subscriber::layer::{Layer, SubscriberExt as _};
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};

pub(crate) use flood::{LINES_PER_SECOND, limit};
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

/// Shape of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object per line.
    Json,
}

/// Why a text is no log filter.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FilterError {
    /// A word alone that is no level.
    #[error("{0:?} is not one of error, warn, info, debug, trace, off")]
    Level(String),
    /// Not of the form `target=level`.
    #[error(transparent)]
    Form(#[from] ParseError),
}

/// Reads a level (`info`) or a filter per target (`info,weida_mqtt=debug`).
///
/// # Errors
///
/// When it is neither. A word alone is a level: a misspelled one must not become the name of a target.
pub fn parse_filter(text: &str) -> Result<EnvFilter, FilterError> {
    for word in text.split(',').map(str::trim) {
        if !word.contains(['=', '[']) && word.parse::<LevelFilter>().is_err() {
            return Err(FilterError::Level(word.to_owned()));
        }
    }
    Ok(EnvFilter::builder().parse(text)?)
}

/// Starts logging for the whole process; only `main` calls it.
///
/// # Errors
///
/// When logging was started before.
pub fn start(filter: EnvFilter, format: LogFormat) -> Result<(), TryInitError> {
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
            builder.finish().with(mute_client_libraries()).try_init()?;
            level::begin(shown, move |filter| handle.reload(filter).is_ok());
        }
        LogFormat::Text => {
            let builder = builder
                .with_ansi(colours())
                .with_target(false)
                .map_event_format(flood::Limited)
                .with_filter_reloading();
            let handle = builder.reload_handle();
            builder.finish().with(mute_client_libraries()).try_init()?;
            level::begin(shown, move |filter| handle.reload(filter).is_ok());
        }
    }
    panics::log_them();
    Ok(())
}

/// Hides the events of lapin and async-nats unless debug logging is on. The adapters log the same
/// failures with the broker's name, and the libraries' advice about retries does not apply.
fn mute_client_libraries<S: Subscriber>() -> impl Layer<S> {
    dynamic_filter_fn(|metadata, _| {
        let library = metadata.target().split("::").next();
        !matches!(library, Some("lapin" | "async_nats"))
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
    let refused = std::env::var_os("NO_COLOR").is_some_and(|it| !it.is_empty());
    std::io::stderr().is_terminal() && !refused
}
