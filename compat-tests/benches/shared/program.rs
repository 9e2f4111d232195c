//! Locates the gateway binary to measure.

use std::path::PathBuf;

/// Returns the released binary if `compat-tests/bench` built it, or else the one in the target
/// directory.
pub(crate) fn gateway() -> PathBuf {
    match std::env::var_os("WEIDA_IMAGE_CONTEXT") {
        Some(context) => PathBuf::from(context).join("image/weida-gateway"),
        None => weida_testkit::bin("weida-gateway").unwrap(),
    }
}
