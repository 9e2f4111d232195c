//! Logs panics as ordinary log events, so that log collectors can parse them and the panicking
//! thread does not block on stderr.

use std::backtrace::Backtrace;
use std::panic::{set_hook, take_hook};

use tracing::{Level, enabled, error};

/// Installs the panic hook. It falls back to the previous hook if errors are not logged.
pub(super) fn install_hook() {
    let previous_hook = take_hook();
    set_hook(Box::new(move |panic| {
        if !enabled!(Level::ERROR) {
            return previous_hook(panic);
        }
        error!(code = "LIF010", err = %panic, backtrace = %Backtrace::force_capture(), "panic");
    }));
}

#[cfg(test)]
mod tests {
    #[test]
    fn panic_is_logged_with_its_location() {
        if !weida_testkit::in_own_process() {
            return;
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_writer(file.reopen().unwrap());
        super::install_hook();
        tracing::subscriber::with_default(log.finish(), || {
            assert!(std::panic::catch_unwind(|| panic!("test panic")).is_err());
        });
        let text = std::fs::read_to_string(file.path()).unwrap();
        for part in ["LIF010", "test panic", "panics.rs", "backtrace"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
