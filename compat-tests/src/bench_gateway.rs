//! Starts the gateway that the benchmarks measure.

use std::path::PathBuf;

use weida_testkit::{Gateway, GatewayBuilder, bin};

/// The listeners and settings of [`start`].
pub const BASE_CONFIG: &str = include_str!("bench_gateway.toml");

/// Returns the gateway in the target directory.
pub fn program() -> PathBuf {
    bin("weida-gateway").unwrap_or_else(|error| panic!("{error}"))
}

/// Returns a builder for a gateway that has this configuration and logs only errors.
pub fn builder(config: &str) -> GatewayBuilder {
    // Unlike `run`, `quickstart` prints its addresses at every log level.
    Gateway::builder()
        .program(program())
        .config(config)
        .arguments(["quickstart", "--json", "--log", "error", "--data-dir", "."])
}

/// Starts a gateway with an MQTT listener, a weida listener, and these brokers and routes.
pub async fn start(tables: &str) -> Gateway {
    builder(&format!("{BASE_CONFIG}\n{tables}\n")).start().await
}

/// Returns the weida URL that the routes use.
pub fn weida_url(gateway: &Gateway) -> String {
    format!("{}/bench", gateway.weida)
}
