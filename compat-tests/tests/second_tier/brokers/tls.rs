//! TLS to the broker: server verification and client certificates.

use std::time::Duration;

use tokio::time::timeout;
use weida_engine::adapter::status::BrokerState;
use weida_engine::config::{Alpn, ClientTlsConfig};
use weida_engine::{MemoryRouteTable, Outcome};
use weida_mqtt::config::VersionChoice;
use weida_testkit::{TestCa, eventually, free_port};

use crate::brokers::harness::{Mosquitto, TIMEOUT, TestClient, broker, envelope, sink};

/// The broker accepts our client certificate. We reject a broker with the wrong name or an unknown
/// CA.
#[tokio::test(flavor = "multi_thread")]
async fn mutual_tls_verifies_the_brokers_name_and_ca() {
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
        alpn: Alpn::Protocol,
        ..ClientTlsConfig::default()
    };

    let route_table = MemoryRouteTable::new();
    let write = route_table.add_egress("out", 8);
    let mut config = broker(&format!("mqtts://localhost:{port}"), VersionChoice::Auto);
    config.common.tls = Some(good.clone());
    let client = TestClient::start(config, route_table, Vec::new(), vec![sink("out", 1)]).await;
    let pending_outcome = write.push(envelope("a", "1"));
    assert_eq!(
        timeout(TIMEOUT, pending_outcome).await.unwrap(),
        Outcome::Receipt
    );
    client.stop().await;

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
        let mut config = broker(&format!("mqtts://localhost:{port}"), VersionChoice::Auto);
        config.common.tls = Some(tls);
        config.reconnect.min = Duration::from_secs(60);
        let client =
            TestClient::spawn(config, MemoryRouteTable::new(), Vec::new(), Vec::new()).await;
        let status = &client.metrics.status;
        assert!(eventually(|| status.disconnects("tls").get() > 0, TIMEOUT).await);
        assert_eq!(status.snapshot().connects, 0);
        assert_eq!(status.snapshot().state, BrokerState::Connecting);
        client.stop().await;
    }
}
