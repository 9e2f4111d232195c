//! MQTT over a Unix socket, with authentication by peer credentials.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tokio::net::UnixStream;
use weida_engine::MemoryRouteTable;
use weida_mqtt::MqttServer;
use weida_mqtt::codec::{ReasonCode, Version};
use weida_mqtt::config::{AuthMethod, Bind, Config, Listener};

use crate::listener::common::{Client, ConnectOptions, TestServer, allow, config};

/// Returns the default configuration plus a Unix listener on `path`.
fn config_with_unix_listener(path: &Path) -> Config {
    let mut config = config();
    let listener = Listener::new("local", Bind::Unix(path.into()), AuthMethod::UnixPeer);
    config.listeners.push(listener);
    config
}

async fn connect(path: &Path, options: ConnectOptions) -> Client<UnixStream> {
    let stream = UnixStream::connect(path).await.unwrap();
    let mut client = Client::from_stream(stream, Version::V5);
    client.handshake(options).await;
    client
}

#[tokio::test]
async fn unix_peer_is_authenticated_by_its_uid() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mqtt.sock");
    let uid = std::fs::metadata("/proc/self").unwrap().uid();
    let mut config = config_with_unix_listener(&path);
    config.acl = vec![
        allow("user:root", &["#"], &["#"]),
        allow(&format!("uid:{uid}"), &["mine"], &[]),
    ];
    let server = TestServer::with_config(config).await;
    let mut client = connect(&path, ConnectOptions::v5("c").login("root", "guess")).await;
    assert_eq!(client.connack_reason(), Some(ReasonCode::Success));
    let mine = client.publish_acked("mine", b"").await;
    assert_eq!(mine, ReasonCode::NoMatchingSubscribers);
    let other = client.publish_acked("other", b"").await;
    assert_eq!(other, ReasonCode::NotAuthorized);
    server.stop().await;
    assert!(!path.exists(), "the socket file is removed");
}

#[tokio::test]
async fn other_uid_is_not_authorized() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mqtt.sock");
    let uid = std::fs::metadata("/proc/self").unwrap().uid();
    let mut config = config_with_unix_listener(&path);
    config.acl = vec![allow(&format!("uid:{}", uid + 1), &["#"], &["#"])];
    let _server = TestServer::with_config(config).await;
    let client = connect(&path, ConnectOptions::v5("c")).await;
    assert_eq!(client.connack_reason(), Some(ReasonCode::NotAuthorized));
}

#[tokio::test]
async fn only_a_stale_socket_file_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mqtt.sock");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let _server = TestServer::with_config(config_with_unix_listener(&path)).await;
    assert_eq!(
        connect(&path, ConnectOptions::v5("c"))
            .await
            .connack_reason(),
        Some(ReasonCode::NotAuthorized),
        "the listener is up, and no ACL rule matches the UID"
    );
    let plain = dir.path().join("plain");
    std::fs::write(&plain, "text").unwrap();
    for occupied in [&path, &plain] {
        let built = MqttServer::new(
            &config_with_unix_listener(occupied),
            &MemoryRouteTable::new().context(),
        )
        .await;
        let message = built.unwrap_err().message;
        let expected = format!(
            "cannot bind unix:{}: Address already in use",
            occupied.display()
        );
        assert!(message.contains(&expected), "{message}");
    }
    assert_eq!(std::fs::read_to_string(&plain).unwrap(), "text");
    connect(&path, ConnectOptions::v5("c")).await;
}
