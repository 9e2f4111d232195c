//! TLS toward the broker: whom we accept, and what we show. [mqtt 13: TLS]

use std::time::Duration;

use tokio::time::timeout;
use weida_bridge::config::ClientTlsConfig;
use weida_bridge::status::BrokerState;
use weida_bridge::{MemoryFabric, Outcome};
use weida_mqtt::config::VersionChoice;
use weida_testkit::{TestCa, eventually, free_port};

use crate::world::{Mosquitto, PATIENCE, World, broker, envelope, sink};

/// A certificate of ours is shown and taken; a broker with another name, or of another authority, is refused.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_17_certificates_both_ways_and_the_name_counts() {
    let folder = tempfile::tempdir().unwrap().keep();
    let ca = TestCa::new().unwrap();
    let ca_file = ca.write_to(&folder).unwrap();
    let (cert, key) = ca
        .server(&["localhost"])
        .unwrap()
        .write_to(&folder, "server")
        .unwrap();
    let (our_cert, our_key) = ca.client("gw").unwrap().write_to(&folder, "ours").unwrap();
    let port = free_port();
    let tls = format!(
        "cafile {}\ncertfile {}\nkeyfile {}\nrequire_certificate true",
        ca_file.display(),
        cert.display(),
        key.display()
    );
    let _mosquitto = Mosquitto::start_in(&folder, port, &tls).await;
    let good = ClientTlsConfig {
        ca_file: Some(ca_file.into()),
        cert_file: Some(our_cert.into()),
        key_file: Some(our_key.into()),
        alpn: true,
        ..ClientTlsConfig::default()
    };

    let fabric = MemoryFabric::new();
    let write = fabric.add_egress("out", 8);
    let mut ours = broker(&format!("mqtts://localhost:{port}"), VersionChoice::Auto);
    ours.common.tls = Some(good.clone());
    let world = World::start(ours, fabric, Vec::new(), vec![sink("out", 1)]).await;
    let settled = write.push(envelope("a", "1"));
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Receipt);
    world.stop().await;

    let other = TestCa::new().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let other_file = other.write_to(elsewhere.path()).unwrap();
    let wrong_name = ClientTlsConfig {
        server_name: Some("example.org".into()),
        ..good.clone()
    };
    let wrong_authority = ClientTlsConfig {
        ca_file: Some(other_file.into()),
        ..good
    };
    for tls in [wrong_name, wrong_authority] {
        let mut ours = broker(&format!("mqtts://localhost:{port}"), VersionChoice::Auto);
        ours.common.tls = Some(tls);
        ours.reconnect.min = Duration::from_secs(60);
        let world = World::spawn(ours, MemoryFabric::new(), Vec::new(), Vec::new()).await;
        let status = &world.metrics.status;
        assert!(eventually(|| status.disconnects("tls").get() > 0, PATIENCE).await);
        assert_eq!(status.snapshot().connects, 0);
        assert_eq!(status.snapshot().state, BrokerState::Connecting);
        world.stop().await;
    }
}
