//! TLS to RabbitMQ, with server and client certificates.

use std::path::{Path, PathBuf};

use tokio::time::timeout;
use weida_amqp::amqp091::{Broker, Mechanism};
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_engine::adapter::status::BrokerState;
use weida_engine::config::{ClientTlsConfig, Secret};
use weida_engine::{MemoryRouteTable, Outcome};
use weida_testkit::{Process, Ready, TestCa, eventually, free_address, free_port};

use crate::amqp::harness::{Harness, TIMEOUT, broker, envelope, sink};

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_verified_both_ways() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    let ca_file = ca.write_to(folder.path()).unwrap();
    let server = ca.server(&["localhost"]).unwrap();
    let (server, server_key) = server.write_to(folder.path(), "server").unwrap();
    let client = ca.client("gate").unwrap();
    let (client, client_key) = client.write_to(folder.path(), "client").unwrap();
    let port = free_port();
    let tls_port = free_port();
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
    // The user has no password, so only the certificate can authenticate it.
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
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("a14", 8);
    // The broker checks `user-id` against the login, which verifies the authenticated identity.
    external.amqp.set_user_id = true;
    let harness = Harness::start(external, route_table, Vec::new(), vec![sink("a14")]).await;
    let settled = probe.push(envelope("a", "1"));
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
    harness.stop().await;

    let mut untrusted = secured();
    tls(&mut untrusted).ca_file = Some(other_ca(folder.path()).into());
    let mut wrong_name = secured();
    tls(&mut wrong_name).server_name = Some("elsewhere.example".into());
    let mut wrong_password = secured();
    wrong_password.common.password = Some(Secret::new("wrong"));
    let mut no_ca = secured();
    no_ca.common.tls = None;
    let mut no_certificate = secured();
    tls(&mut no_certificate).cert_file = None;
    tls(&mut no_certificate).key_file = None;
    let needs_certificate = "requires a client certificate";
    crate::amqp::nodes::assert_fails_with(&no_certificate, needs_certificate).await;
    for (config, kind, expected) in [
        (no_certificate, "tls", needs_certificate),
        (untrusted, "tls", "not trusted"),
        (wrong_name, "tls", "does not match the host name"),
        (no_ca, "tls", ""),
        (wrong_password, "refused", "rejected the credentials"),
    ] {
        assert_connect_fails(config, kind, expected).await;
    }
    crate::amqp::regressions::permissions_and_password_changes_take_effect(&rabbit, "a14").await;
}

/// The TLS handshake fails before any AMQP, so OpenSSL replaces a broker that would have to start
/// twice more.
#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_and_old_tls_version_have_distinct_errors() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    for (certificate, version, expected) in [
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
        let addr = free_address();
        let server = Process::builder("openssl")
            .args(["s_server", "-www", version, "-cipher", "DEFAULT@SECLEVEL=0"])
            .args(["-accept", &addr.to_string(), "-cert"])
            .arg(certificate)
            .arg("-key")
            .arg(key);
        let _server = server.ready(Ready::Port(addr)).spawn().await.unwrap();
        let mut secured = broker(&format!("amqps://localhost:{}", addr.port()));
        tls(&mut secured).ca_file = Some(ca.write_to(folder.path()).unwrap().into());
        assert_connect_fails(secured, "tls", expected).await;
    }
}

fn tls(broker: &mut Broker) -> &mut ClientTlsConfig {
    broker.common.tls.get_or_insert_default()
}

fn other_ca(folder: &Path) -> PathBuf {
    let folder = folder.join("other");
    std::fs::create_dir(&folder).unwrap();
    TestCa::new().unwrap().write_to(&folder).unwrap()
}

/// Checks that the connection fails with this disconnect kind and reason.
async fn assert_connect_fails(broker: Broker, kind: &'static str, expected: &str) {
    let harness = Harness::spawn(broker, MemoryRouteTable::new(), Vec::new(), Vec::new());
    let has_reason = || {
        harness
            .metrics
            .status
            .snapshot()
            .reason
            .is_some_and(|reason| reason.contains(expected))
    };
    let refused = || harness.metrics.status.disconnects(kind).get() > 0 && has_reason();
    let state = || (kind, harness.metrics.status.snapshot());
    assert!(eventually(refused, TIMEOUT).await, "{:?}", state());
    assert_eq!(harness.metrics.status.snapshot().connects, 0, "{kind:?}");
    // A failure that needs an operator is reported as broken, and retried slowly.
    let is_broken = || harness.metrics.status.snapshot().state == BrokerState::Broken;
    assert!(kind == "tls" || eventually(is_broken, TIMEOUT).await);
    harness.stop().await;
}
