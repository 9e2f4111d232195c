//! Routes between MQTT listeners, and their retained messages.

use crate::common::mqtt5_client::{Client, message};

/// A weida listener that any gateway may push to.
pub(crate) const WEIDA: &str = "
[[listener]]
name = 'weida'
protocol = 'weida'
bind = '127.0.0.1:0'
[[acl]]
principals = ['peer:*']
listener = 'weida'
publish = ['/in']
";

pub(crate) const PULL: &str = "weida = '/in', pattern = 'pull'";

pub(crate) const LISTENER: &str = "listener = 'mqtt'";

pub(crate) const ALL_OF_LISTENER: &str = "listener = 'mqtt', topic = '#'";

pub(crate) fn route(name: &str, from: &str, to: &str) -> String {
    format!("[[route]]\nname = '{name}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n")
}

pub(crate) async fn retain(port: u16, topic: &str, payload: &'static str) {
    let mut client = Client::connect(port).await;
    client.publish(message(topic, payload, true)).await;
}

/// Waits until the broker at `port` retains `expected`, and fails at any other value. Returns a
/// subscriber that has received those values.
pub(crate) async fn converge(port: u16, expected: &[(&str, &str)]) -> Client {
    // A value that arrives during the subscription comes both live and as a retained message. Only
    // a subscriber that starts afterwards has no such copy left to read.
    subscribe_and_receive(port, expected).await;
    subscribe_and_receive(port, expected).await
}

async fn subscribe_and_receive(port: u16, expected: &[(&str, &str)]) -> Client {
    let mut client = Client::subscribe(port, "#").await;
    let mut missing = expected.to_vec();
    while !missing.is_empty() {
        let message = client.next().await;
        let payload = std::str::from_utf8(&message.payload).unwrap();
        let value = (message.topic.as_str(), payload);
        assert!(message.retain && expected.contains(&value), "{message:?}");
        missing.retain(|other| *other != value);
    }
    client
}
