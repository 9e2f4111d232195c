//! Tests of how a running gateway handles certificates, keys, files and machine limits.

use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::common::running::{BlockingGateway, MQTT, wait_until};
use crate::running::store_commands::flip_bit;

const BROKER: &str = "[[broker]]\nname = 'b'\nprotocol = 'mqtt'\nurl = 'mqtts://127.0.0.1:1'\n";

/// Writes `cert` and `key`.
fn write_certificate(gateway: &BlockingGateway, days: u32) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.not_after = (SystemTime::now() + Duration::from_hours(24) * days).into();
    gateway.write("cert", &params.self_signed(&key).unwrap().pem());
    gateway.write("key", &key.serialize_pem());
}

#[test]
fn expiring_certificates_raise_alarms() {
    let files = "cert_file = 'cert'\nkey_file = 'key'";
    let mut gateway = BlockingGateway::new(&format!(
        "{MQTT}{BROKER}[broker.tls]\n{files}\n[identity]\n{files}"
    ));
    write_certificate(&gateway, 3);
    gateway.start();
    wait_until(|| gateway.has_alarm("certificate_ends", "broker.b"));
    write_certificate(&gateway, 90);
    assert_eq!(gateway.request("POST", "reload")["result"], "applied");
    assert_eq!(gateway.wait_for_log("ALM002")["subject"], "broker.b");
    assert!(
        gateway.has_alarm("certificate_ends", "identity"),
        "the identity's alarm stays until a restart"
    );
}

#[test]
fn reload_rereads_the_otlp_ca_file() {
    let mut gateway = BlockingGateway::new(&format!(
        "{MQTT}[telemetry.otlp]\nendpoint = 'https://127.0.0.1:1'\nca_file = 'cert'"
    ));
    write_certificate(&gateway, 90);
    gateway.start();
    assert_eq!(gateway.request("POST", "reload")["result"], "unchanged");
    write_certificate(&gateway, 90);
    assert_eq!(gateway.request("POST", "reload")["result"], "applied");
}

#[test]
fn damaged_store_is_counted_and_raises_an_alarm() {
    let mut gateway = BlockingGateway::run(MQTT);
    let corrupt = "store_errors_total{kind=\"corrupt\"}";
    let mut client = gateway.client("a");
    client.send(0x33, b"\0\x01t\0\x01\0retained for long");
    client.receive(0x40);
    drop(client);
    assert_eq!(gateway.metric(corrupt), 0.0);
    gateway.stop();
    flip_bit(&gateway, b"retained for long");
    gateway.start();
    wait_until(|| gateway.metric(corrupt) == 1.0);
    wait_until(|| gateway.has_alarm("store_repaired", "store"));
}

#[test]
fn key_rotation_is_shown_and_audited() {
    let mut gateway = BlockingGateway::run(MQTT);
    let public = gateway.stdout_of("identity export --public");
    assert!(public.starts_with("-----BEGIN CERTIFICATE") && !public.contains("PRIVATE"));
    let old = gateway.get("status")["fingerprint"].clone();
    let keys = json!([
        old,
        gateway.stdout_of("identity rotate --overlap 0s").trim()
    ]);
    let identity = gateway.get("identity");
    assert_eq!(identity["fingerprints"], keys);
    assert!(identity["expires"].is_string() && identity["next_from"].is_string());
    for _ in 0..2 {
        gateway.stop();
        gateway.start();
    }
    gateway.stop();
    let lines = gateway.json_lines("data/audit.jsonl");
    let changes = lines.iter().filter(|line| line["event"] == "identity");
    assert_eq!(
        changes
            .map(|change| json!([change["from"], change["to"]]))
            .collect::<Vec<_>>(),
        [keys]
    );
}

#[test]
fn secret_can_be_a_systemd_credential() {
    let login = "username = 'u'\npassword_file = '${CREDENTIALS_DIRECTORY}/word'";
    let gateway = BlockingGateway::new(&format!("{MQTT}{BROKER}{login}"));
    std::fs::create_dir(gateway.path("given")).unwrap();
    gateway.write("given/word", "sesame");
    for (folder, code) in [("given", 0), ("other", 3)] {
        let checked = gateway
            .command("check")
            .env("CREDENTIALS_DIRECTORY", gateway.path(folder))
            .output()
            .unwrap();
        assert_eq!(checked.status.code(), Some(code), "{checked:?}");
    }
}

#[test]
fn route_buffers_count_toward_memory_without_listeners() {
    let route = |number| {
        format!(
            "[[route]]
            name = 'r{number}'
            from = {{ broker = 'b', topic = 'in/{number}' }}
            to = {{ broker = 'b', topic = 'out' }}
            buffer = {{ bytes = '64GiB' }}\n"
        )
    };
    let routes: String = (0..64).map(route).collect();
    let gateway = BlockingGateway::new(&format!("{BROKER}{routes}"));
    assert!(gateway.stdout_of("check --format json").contains("W014"));
}
