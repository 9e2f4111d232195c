//! Which gateway is measured.

use std::path::PathBuf;

/// The one of the image, where `compat-tests/bench` has built it; else the one beside this benchmark.
pub(crate) fn gateway() -> PathBuf {
    match std::env::var_os("WEIDA_IMAGE_CONTEXT") {
        Some(context) => PathBuf::from(context).join("image/weida-gateway"),
        None => weida_testkit::bin("weida-gateway").unwrap(),
    }
}
