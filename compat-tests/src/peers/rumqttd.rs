//! An in-process rumqttd broker, with MQTT 3.1.1 on one port and 5.0 on another.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};

use rumqttd::{Config, ConnectionSettings, RouterConfig, ServerSettings};
use weida_testkit::{TIMEOUT, eventually_some, free_port};

/// Starts a broker, and returns its 3.1.1 and 5.0 ports once both accept connections. Its threads
/// run until the process exits.
///
/// rumqttd panics when a message with properties reaches a 3.1.1 subscriber, so subscribers must
/// use the same port as the publisher.
pub async fn start() -> (u16, u16) {
    let v311 = free_port();
    let v5 = free_port();
    let config = Config {
        router: RouterConfig {
            max_connections: 64,
            max_outgoing_packet_count: 200,
            max_segment_size: 1 << 20,
            max_segment_count: 10,
            ..RouterConfig::default()
        },
        v4: Some(server("v4", v311)),
        v5: Some(server("v5", v5)),
        ..Config::default()
    };
    // `start` returns only if it cannot listen, which the check below detects.
    std::thread::spawn(move || drop(rumqttd::Broker::new(config).start()));
    for port in [v311, v5] {
        let dial = || async {
            let stream = tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
            stream.ok()
        };
        let connected = eventually_some(dial, TIMEOUT).await;
        assert!(connected.is_some(), "rumqttd does not listen on {port}");
    }
    (v311, v5)
}

fn server(name: &str, port: u16) -> HashMap<String, ServerSettings> {
    let settings = ServerSettings {
        name: name.to_owned(),
        listen: SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        tls: None,
        next_connection_delay_ms: 1,
        connections: ConnectionSettings {
            connection_timeout_ms: u16::MAX,
            max_payload_size: 1 << 20,
            max_inflight_count: 100,
            auth: None,
            external_auth: None,
            dynamic_filters: true,
        },
    };
    HashMap::from([(name.to_owned(), settings)])
}
