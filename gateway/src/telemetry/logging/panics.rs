//! A panic is a line of the log like any other: a collector can read it, and nobody waits for stderr. [gateway 14]

use std::backtrace::Backtrace;
use std::panic::{set_hook, take_hook};

use tracing::{Level, enabled, error};

/// From now on, in every thread. Where errors are not logged, a panic is told as before.
pub(super) fn log_them() {
    let before = take_hook();
    set_hook(Box::new(move |panic| {
        if !enabled!(Level::ERROR) {
            return before(panic);
        }
        error!(code = "LIF010", err = %panic, backtrace = %Backtrace::force_capture(), "panic");
    }));
}

#[cfg(test)]
mod tests {
    #[test]
    fn gateway_14_a_panic_is_logged_with_its_place() {
        if !weida_testkit::in_own_process() {
            return;
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_writer(file.reopen().unwrap());
        super::log_them();
        tracing::subscriber::with_default(log.finish(), || {
            assert!(std::panic::catch_unwind(|| panic!("test panic")).is_err());
        });
        let text = std::fs::read_to_string(file.path()).unwrap();
        for part in ["LIF010", "test panic", "panics.rs", "backtrace"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
