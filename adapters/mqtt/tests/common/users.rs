//! Two users with different permissions.

use weida_mqtt::codec::QoS;
use weida_mqtt::config::{Config, SessionExpiry};

use super::{Client, ConnectOptions, TestServer, allow, password_config, persistent_options};

/// Returns a configuration in which `bob` may do everything, and `ann` may use `topics`.
pub(crate) fn config(topics: &str) -> Config {
    let mut config = password_config();
    config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
    config.acl = vec![
        allow("user:bob", &["#"], &["#"]),
        allow("user:ann", &[topics], &[topics]),
    ];
    config
}

pub(crate) fn ann() -> ConnectOptions {
    persistent_options("ann").login("ann", "ann")
}

pub(crate) async fn subscribed_bob(server: &TestServer) -> Client {
    let mut bob = Client::connect(server.addr, ConnectOptions::v5("bob").login("bob", "bob")).await;
    bob.subscribe("#", QoS::AtMostOnce).await;
    bob
}

/// Returns the topics that arrive before a message that the client publishes to itself now.
pub(crate) async fn received_topics(client: &mut Client) -> Vec<String> {
    client.publish("end", b"", QoS::AtMostOnce).await;
    let mut topics = Vec::new();
    loop {
        match client.next_message().await.topic.as_str() {
            "end" => return topics,
            topic => topics.push(topic.to_owned()),
        }
    }
}
