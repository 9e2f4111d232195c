//! MQTT on a Unix socket, whose clients the kernel names. [mqtt 3.1] [mqtt 9.1]

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tokio::net::UnixStream;
use weida_bridge::MemoryFabric;
use weida_mqtt::MqttServer;
use weida_mqtt::codec::{ReasonCode, Version};
use weida_mqtt::config::{AuthMethod, Bind, Config, Listener};

use crate::common::{Client, Options, World, allow, config};

/// The usual listener, and one on `path` that asks the kernel.
fn on_socket(path: &Path) -> Config {
    let mut config = config();
    let listener = Listener::new("local", Bind::Unix(path.into()), AuthMethod::UnixPeer);
    config.listeners.push(listener);
    config
}

async fn connect(path: &Path, options: Options) -> Client<UnixStream> {
    let stream = UnixStream::connect(path).await.unwrap();
    let mut client = Client::over(stream, Version::V5);
    client.say_connect(options).await;
    client
}

/// What a client says about itself changes nothing.
#[tokio::test]
async fn mqtt_3_1_the_kernel_names_the_client_of_a_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mqtt.sock");
    let me = std::fs::metadata("/proc/self").unwrap().uid();
    let mut config = on_socket(&path);
    config.grants = vec![
        allow("user:root", &["#"], &["#"]),
        allow(&format!("uid:{me}"), &["mine"], &[]),
    ];
    let world = World::start(config, MemoryFabric::new()).await;
    let mut client = connect(&path, Options::v5("c").login("root", "guess")).await;
    assert_eq!(client.refusal(), Some(ReasonCode::Success));
    let mine = client.publish_acked("mine", b"").await;
    assert_eq!(mine, ReasonCode::NoMatchingSubscribers);
    let other = client.publish_acked("other", b"").await;
    assert_eq!(other, ReasonCode::NotAuthorized);
    world.stop().await;
    assert!(!path.exists(), "the socket file is removed");
}

#[tokio::test]
async fn mqtt_3_1_another_user_is_somebody_else() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mqtt.sock");
    let me = std::fs::metadata("/proc/self").unwrap().uid();
    let mut config = on_socket(&path);
    config.grants = vec![allow(&format!("uid:{}", me + 1), &["#"], &["#"])];
    let _world = World::start(config, MemoryFabric::new()).await;
    let client = connect(&path, Options::v5("c")).await;
    assert_eq!(client.refusal(), Some(ReasonCode::NotAuthorized));
}

/// A file that a killed process left is replaced; one that is served, or is no socket, stays.
#[tokio::test]
async fn a_dead_socket_is_replaced_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mqtt.sock");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let _world = World::start(on_socket(&path), MemoryFabric::new()).await;
    assert_eq!(
        connect(&path, Options::v5("c")).await.refusal(),
        Some(ReasonCode::NotAuthorized),
        "the listener is up, and no ACL rule matches the UID"
    );
    let plain = dir.path().join("plain");
    std::fs::write(&plain, "text").unwrap();
    for taken in [&path, &plain] {
        let built = MqttServer::new(&on_socket(taken), &MemoryFabric::new().context()).await;
        let message = built.unwrap_err().message;
        let expected = format!(
            "cannot bind unix:{}: Address already in use",
            taken.display()
        );
        assert!(message.contains(&expected), "{message}");
    }
    assert_eq!(std::fs::read_to_string(&plain).unwrap(), "text");
    connect(&path, Options::v5("c")).await;
}
