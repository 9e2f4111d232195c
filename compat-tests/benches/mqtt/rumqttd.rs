//! Runs rumqttd in a child process of this program.

use std::collections::HashMap;
use std::net::SocketAddr;

use rumqttd::{Config, ConnectionSettings, RouterConfig, ServerSettings};

use crate::harness::BenchResult;

/// The argument that runs this program as rumqttd. An address follows it.
pub(crate) const FLAG: &str = "--serve-rumqttd";

/// Serves MQTT 3.1.1 with the settings of rumqttd's sample configuration until the process is
/// killed.
pub(crate) fn serve(address: &str) -> BenchResult {
    let listen: SocketAddr = address
        .parse()
        .map_err(|error| format!("{address}: {error}"))?;
    let server = ServerSettings {
        name: "v4".to_owned(),
        listen,
        tls: None,
        next_connection_delay_ms: 1,
        connections: ConnectionSettings {
            connection_timeout_ms: 60_000,
            max_payload_size: 20_480,
            max_inflight_count: 100,
            auth: None,
            external_auth: None,
            dynamic_filters: true,
        },
    };
    let config = Config {
        router: RouterConfig {
            max_connections: 10_010,
            max_outgoing_packet_count: 200,
            max_segment_size: 100 << 20,
            max_segment_count: 10,
            ..RouterConfig::default()
        },
        v4: Some(HashMap::from([("v4".to_owned(), server)])),
        ..Config::default()
    };
    rumqttd::Broker::new(config).start().map_err(Into::into)
}
