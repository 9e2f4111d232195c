//! What is logged, changed while the process runs: by a reload for good, by an operator for a while. [gateway 4, 7.4]

use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tracing::info;
use tracing_subscriber::EnvFilter;

use crate::config::{FilterError, parse_log_filter};

/// Puts a filter into force; false when logging is over.
type Put = Box<dyn Fn(EnvFilter) -> bool + Send + Sync>;

static PUT: OnceLock<Put> = OnceLock::new();
static LEVEL: Mutex<Level> = Mutex::new(Level {
    configured: String::new(),
    fixed: false,
    until: None,
});

#[derive(Debug)]
struct Level {
    /// What the configuration or the command line says.
    configured: String,
    /// The command line says it: no configuration changes it.
    fixed: bool,
    /// When it is back.
    until: Option<Instant>,
}

/// Why a filter is not put into force.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OverrideError {
    /// It is none.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// This process did not begin to log.
    #[error("logging is not initialized")]
    Silent,
}

pub(super) fn begin(configured: String, put: impl Fn(EnvFilter) -> bool + Send + Sync + 'static) {
    level().configured = configured;
    // Logging begins once.
    let _: Result<(), Put> = PUT.set(Box::new(put));
}

/// The level that logging began with stands above the one of every configuration.
pub(crate) fn fix() {
    level().fixed = true;
}

/// Logs by another filter for so long.
///
/// # Errors
/// When the text is no filter.
pub fn override_for(filter: &str, time: Duration) -> Result<(), OverrideError> {
    put(filter)?;
    level().until = Some(Instant::now() + time);
    info!(code = "LOG002", filter, ?time, "temporary log filter set");
    Ok(())
}

/// Takes up the level of another configuration, once a filter for a while is over.
pub(crate) fn configured(filter: &str) {
    let mut level = level();
    if level.fixed || level.configured == filter {
        return;
    }
    filter.clone_into(&mut level.configured);
    let for_a_while = level.until.is_some();
    drop(level);
    if !for_a_while {
        // The check has read it.
        let _: Result<(), OverrideError> = put(filter);
    }
}

/// Puts the configured level back when it is time.
pub(crate) fn tick(now: Instant) {
    let mut level = level();
    if level.until.take_if(|until| *until <= now).is_some() {
        let filter = level.configured.clone();
        drop(level);
        let _: Result<(), OverrideError> = put(&filter);
        info!(code = "LOG003", filter, "configured log filter restored");
    }
}

fn put(filter: &str) -> Result<(), OverrideError> {
    let filter = parse_log_filter(filter)?;
    let put = PUT.get().ok_or(OverrideError::Silent)?;
    match put(filter) {
        true => Ok(()),
        false => Err(OverrideError::Silent),
    }
}

fn level() -> MutexGuard<'static, Level> {
    LEVEL.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// A reload takes up the level of its file, unless the command line has said one. One test: there is one level.
    #[test]
    fn gateway_3_the_command_line_stands_above_every_file() {
        if !weida_testkit::in_own_process() {
            return;
        }
        let put = Arc::new(Mutex::new(Vec::new()));
        let puts = Arc::clone(&put);
        begin("info".to_owned(), move |filter| {
            puts.lock().unwrap().push(filter.to_string());
            true
        });
        configured("info");
        configured("warn");
        fix();
        configured("error");
        assert_eq!(*put.lock().unwrap(), ["warn"]);
    }
}
