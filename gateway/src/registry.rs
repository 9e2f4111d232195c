//! The protocols that this build contains. A new adapter needs one entry here and a Cargo feature.

use weida_engine::adapter::AnyAdapter;
use weida_engine::adapter::import::Importer;

/// The formats of `weida-gateway import`.
pub(crate) const IMPORTERS: &[Importer] = &[
    #[cfg(feature = "mqtt")]
    weida_mqtt::IMPORTER,
    #[cfg(feature = "amqp")]
    weida_amqp::IMPORTER,
];

/// Returns all adapters. If several accept a URL scheme, the first one is selected.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    let crates: &[fn() -> Vec<AnyAdapter>] = &[
        #[cfg(feature = "mqtt")]
        weida_mqtt::adapters,
        #[cfg(feature = "amqp")]
        weida_amqp::adapters,
        #[cfg(feature = "nats")]
        weida_nats::adapters,
        #[cfg(feature = "zmq")]
        weida_zmq::bridge::adapters,
        #[cfg(feature = "http")]
        weida_http::adapters,
        #[cfg(feature = "kafka")]
        weida_kafka::adapters,
        #[cfg(feature = "postgres")]
        weida_postgres::adapters,
        #[cfg(feature = "file")]
        weida_file::adapters,
        #[cfg(feature = "weida")]
        weida_native::adapters,
    ];
    crates.iter().flat_map(|adapters| adapters()).collect()
}

/// Returns the protocol versions of this build, for `--version --json`.
pub(crate) fn protocol_versions() -> serde_json::Map<String, serde_json::Value> {
    let protocols = [
        #[cfg(feature = "weida")]
        (true, "weida", weida_native::VERSION.into()),
        (cfg!(feature = "mqtt"), "mqtt", ["3.1.1", "5.0"].into()),
        (cfg!(feature = "amqp"), "amqp", ["0-9-1", "1.0"].into()),
        (cfg!(feature = "nats"), "nats", ["core", "jetstream"].into()),
        (cfg!(feature = "zmq"), "zmtp", ["3.0", "3.1"].into()),
        (cfg!(feature = "http"), "http", ["1.1"].into()),
        (cfg!(feature = "kafka"), "kafka", ["3.9", "4"].into()),
        (cfg!(feature = "postgres"), "postgres", ["3.0"].into()),
    ];
    let built = protocols.into_iter().filter(|(is_built, ..)| *is_built);
    built
        .map(|(_, name, versions)| (name.to_owned(), versions))
        .collect()
}
