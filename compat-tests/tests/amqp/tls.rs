//! TLS toward RabbitMQ: who it is, and who we are. [amqp 11]

use std::path::{Path, PathBuf};

use tokio::time::timeout;
use weida_amqp::amqp091::{Broker, Mechanism};
use weida_bridge::config::{ClientTlsConfig, Secret};
use weida_bridge::status::BrokerState;
use weida_bridge::{MemoryFabric, Outcome};
use weida_testkit::{Process, Ready, TestCa, eventually, free_address, free_port};

use crate::rabbit::Rabbit;
use crate::world::{PATIENCE, World, broker, envelope, sink};

/// [amqp 21 A-14]
#[tokio::test(flavor = "multi_thread")]
async fn amqp_a14_certificates_are_checked_both_ways() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    let ca_file = ca.write_to(folder.path()).unwrap();
    let server = ca.server(&["localhost"]).unwrap();
    let (server, server_key) = server.write_to(folder.path(), "server").unwrap();
    let client = ca.client("gate").unwrap();
    let (client, client_key) = client.write_to(folder.path(), "client").unwrap();
    let (port, tls_port) = (free_port(), free_port());
    let options = [
        format!("listeners.ssl.1 = 127.0.0.1:{tls_port}"),
        format!("ssl_options.cacertfile = {}", ca_file.display()),
        format!("ssl_options.certfile = {}", server.display()),
        format!("ssl_options.keyfile = {}", server_key.display()),
        "ssl_options.verify = verify_peer".to_owned(),
        "ssl_options.fail_if_no_peer_cert = true".to_owned(),
        "ssl_cert_login_from = common_name".to_owned(),
        "auth_mechanisms.1 = PLAIN".to_owned(),
        "auth_mechanisms.2 = EXTERNAL".to_owned(),
    ];
    let rabbit = Rabbit::start_with(port, &options.join("\n")).await;
    // Without a password, so there is no other way in than the certificate.
    rabbit.ctl(&["add_user", "gate", "unused"]).await;
    rabbit.ctl(&["clear_password", "gate"]).await;
    rabbit
        .ctl(&["set_permissions", "gate", ".*", ".*", ".*"])
        .await;
    rabbit.client().await.exchange("a14", "#").await;

    let secured = || {
        let mut secured = broker(&format!("amqps://localhost:{tls_port}"));
        tls(&mut secured).ca_file = Some(ca_file.clone().into());
        tls(&mut secured).cert_file = Some(client.clone().into());
        tls(&mut secured).key_file = Some(client_key.clone().into());
        secured
    };
    let mut external = secured();
    external.amqp.mechanism = Mechanism::External;
    external.common.username = Some("gate".into());
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("a14", 8);
    // The broker compares it with the login, so this proves who we are to it.
    external.amqp.set_user_id = true;
    let world = World::start(external, fabric, Vec::new(), vec![sink("a14")]).await;
    let settled = probe.push(envelope("a", "1"));
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    world.stop().await;

    let mut stranger = secured();
    tls(&mut stranger).ca_file = Some(other_anchor(folder.path()).into());
    let mut wrong_name = secured();
    tls(&mut wrong_name).server_name = Some("elsewhere.example".into());
    let mut wrong_password = secured();
    wrong_password.common.password = Some(Secret::new("wrong"));
    let mut unanchored = secured();
    unanchored.common.tls = None;
    let mut no_certificate = secured();
    tls(&mut no_certificate).cert_file = None;
    tls(&mut no_certificate).key_file = None;
    let demand = "requires a client certificate";
    crate::nodes::is_refused_as(&no_certificate, demand).await;
    for (refused, why, words) in [
        (no_certificate, "tls", demand),
        (stranger, "tls", "not trusted"),
        (wrong_name, "tls", "does not match the host name"),
        (unanchored, "tls", ""),
        (wrong_password, "refused", "rejected the credentials"),
    ] {
        is_refused(refused, why, words).await;
    }
    crate::complaints::amqp_16_amqp_20_16_rights_and_passwords_change(&rabbit, "a14").await;
}

/// No word of AMQP is said here, so OpenSSL stands in for a broker that would have to start twice more. [amqp 21 A-14]
#[tokio::test(flavor = "multi_thread")]
async fn amqp_a14_an_old_certificate_and_an_old_protocol_have_their_own_words() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    for (certificate, version, words) in [
        (ca.expired_server("localhost"), "-tls1_3", "has expired"),
        (
            ca.server(&["localhost"]),
            "-tls1_1",
            "no compatible TLS 1.2 or 1.3",
        ),
    ] {
        let (certificate, key) = certificate
            .unwrap()
            .write_to(folder.path(), "server")
            .unwrap();
        let at = free_address();
        let server = Process::builder("openssl")
            .args(["s_server", "-www", version, "-cipher", "DEFAULT@SECLEVEL=0"])
            .args(["-accept", &at.to_string(), "-cert"])
            .arg(certificate)
            .arg("-key")
            .arg(key);
        let _server = server.ready(Ready::Port(at)).spawn().await.unwrap();
        let mut secured = broker(&format!("amqps://localhost:{}", at.port()));
        tls(&mut secured).ca_file = Some(ca.write_to(folder.path()).unwrap().into());
        is_refused(secured, "tls", words).await;
    }
}

fn tls(broker: &mut Broker) -> &mut ClientTlsConfig {
    broker.common.tls.get_or_insert_default()
}

fn other_anchor(folder: &Path) -> PathBuf {
    let folder = folder.join("other");
    std::fs::create_dir(&folder).unwrap();
    TestCa::new().unwrap().write_to(&folder).unwrap()
}

/// The broker is not used, for this reason.
async fn is_refused(broker: Broker, why: &'static str, words: &str) {
    let world = World::begin(broker, MemoryFabric::new(), Vec::new(), Vec::new());
    let says = || {
        world
            .metrics
            .status
            .snapshot()
            .reason
            .is_some_and(|it| it.contains(words))
    };
    let refused = || world.metrics.status.disconnects(why).get() > 0 && says();
    let state = || (why, world.metrics.status.snapshot());
    assert!(eventually(refused, PATIENCE).await, "{:?}", state());
    assert_eq!(world.metrics.status.snapshot().connects, 0, "{why:?}");
    // What only people can mend is told apart, and not tried in a storm.
    let final_word = || world.metrics.status.snapshot().state == BrokerState::Broken;
    assert!(why == "tls" || eventually(final_word, PATIENCE).await);
    world.stop().await;
}
