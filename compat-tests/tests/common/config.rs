//! The runtime configuration of tests, for both implementations.

use std::time::Duration;

pub(crate) trait TestConfig {
    /// Returns the default configuration, but without lingering. A raw or alpha.11 peer ends with
    /// the test, so this workspace's runtime would wait five seconds for its last receipt.
    fn for_test() -> Self;
}

impl TestConfig for weida::RuntimeConfig {
    fn for_test() -> Self {
        Self {
            linger: Duration::ZERO,
            ..Self::default()
        }
    }
}

impl TestConfig for weida_published::RuntimeConfig {
    fn for_test() -> Self {
        Self::default()
    }
}
