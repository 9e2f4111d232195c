//! Changes the log filter at run time: permanently on a reload, or temporarily for an operator.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::info;
use tracing_subscriber::EnvFilter;

use crate::config::{FilterError, parse_log_filter};

/// Installs a filter. Returns `false` if the subscriber is gone.
type SetFilter = Box<dyn Fn(EnvFilter) -> bool + Send + Sync>;

static SET_FILTER: OnceLock<SetFilter> = OnceLock::new();
static STATE: Mutex<FilterState> = Mutex::new(FilterState {
    configured: String::new(),
    is_pinned: false,
    until: None,
});

#[derive(Debug)]
struct FilterState {
    /// The filter from the configuration or the command line.
    configured: String,
    /// Whether the filter is from the command line, which a reload does not override.
    is_pinned: bool,
    /// When the temporary filter expires.
    until: Option<Instant>,
}

/// An error while changing the log filter.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OverrideError {
    /// The filter is invalid.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// Logging has not been started.
    #[error("logging is not initialized")]
    NotInitialized,
}

pub(super) fn init(
    configured: String,
    set_filter: impl Fn(EnvFilter) -> bool + Send + Sync + 'static,
) {
    STATE.lock().configured = configured;
    // Logging is started only once.
    let _: Result<(), SetFilter> = SET_FILTER.set(Box::new(set_filter));
}

/// Keeps the initial filter, regardless of later configurations.
pub(crate) fn pin_filter() {
    STATE.lock().is_pinned = true;
}

/// Overrides the filter for the given time.
///
/// # Errors
/// Fails if the filter is invalid or logging has not been started.
pub fn override_for(filter: &str, time: Duration) -> Result<(), OverrideError> {
    apply(filter)?;
    STATE.lock().until = Some(Instant::now() + time);
    info!(code = "LOG002", filter, ?time, "temporary log filter set");
    Ok(())
}

/// Sets the configured filter. It takes effect when any temporary filter expires.
pub(crate) fn set_configured_filter(filter: &str) {
    let mut state = STATE.lock();
    if state.is_pinned || state.configured == filter {
        return;
    }
    filter.clone_into(&mut state.configured);
    let is_overridden = state.until.is_some();
    drop(state);
    if !is_overridden {
        // Configuration validation has already parsed the filter.
        let _: Result<(), OverrideError> = apply(filter);
    }
}

/// Restores the configured filter once the temporary one has expired.
pub(crate) fn tick(now: Instant) {
    let mut state = STATE.lock();
    if state.until.take_if(|until| *until <= now).is_some() {
        let filter = state.configured.clone();
        drop(state);
        let _: Result<(), OverrideError> = apply(&filter);
        info!(code = "LOG003", filter, "configured log filter restored");
    }
}

fn apply(filter: &str) -> Result<(), OverrideError> {
    let filter = parse_log_filter(filter)?;
    let set_filter = SET_FILTER.get().ok_or(OverrideError::NotInitialized)?;
    if set_filter(filter) {
        Ok(())
    } else {
        Err(OverrideError::NotInitialized)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn command_line_filter_overrides_reloads() {
        if !weida_testkit::in_own_process() {
            return;
        }
        let applied = Arc::new(Mutex::new(Vec::new()));
        let recorder = Arc::clone(&applied);
        init("info".to_owned(), move |filter| {
            recorder.lock().push(filter.to_string());
            true
        });
        set_configured_filter("info");
        set_configured_filter("warn");
        pin_filter();
        set_configured_filter("error");
        assert_eq!(*applied.lock(), ["warn"]);
    }
}
