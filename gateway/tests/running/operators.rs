//! Files, limits and keys of the machine that it runs on.

use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::world::{BINARY, Gateway, MQTT, until};

const BROKER: &str = "[[broker]]\nname = 'b'\nprotocol = 'mqtt'\nurl = 'mqtts://127.0.0.1:1'\n";

/// Writes `cert` and `key`.
fn certify(gateway: &Gateway, days: u32) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.not_after = (SystemTime::now() + Duration::from_hours(24) * days).into();
    gateway.write("cert", &params.self_signed(&key).unwrap().pem());
    gateway.write("key", &key.serialize_pem());
}

#[test]
fn gateway_14_every_certificate_of_ours_has_its_alarm() {
    let files = "cert_file = 'cert'\nkey_file = 'key'";
    let mut gateway = Gateway::new(&format!(
        "{MQTT}{BROKER}[broker.tls]\n{files}\n[identity]\n{files}"
    ));
    certify(&gateway, 3);
    gateway.start();
    until(|| gateway.has_alarm("certificate_ends", "broker.b"));
    certify(&gateway, 90);
    assert_eq!(gateway.ask("POST", "reload")["result"], "applied");
    assert_eq!(gateway.logged("ALM002")["subject"], "broker.b");
    assert!(
        gateway.has_alarm("certificate_ends", "identity"),
        "until a restart"
    );
}

#[test]
fn gateway_7_4_the_authorities_of_a_collector_are_read_again() {
    let mut gateway = Gateway::new(&format!(
        "{MQTT}[telemetry.otlp]\nendpoint = 'https://127.0.0.1:1'\nca_file = 'cert'"
    ));
    certify(&gateway, 90);
    gateway.start();
    assert_eq!(gateway.ask("POST", "reload")["result"], "unchanged");
    certify(&gateway, 90);
    assert_eq!(gateway.ask("POST", "reload")["result"], "applied");
}

#[test]
fn scenario_33_a_damaged_store_is_counted_and_an_alarm() {
    let mut gateway = Gateway::run(MQTT);
    let corrupt = "store_errors_total{kind=\"corrupt\"}";
    let mut client = gateway.client("a");
    client.say(0x33, b"\0\x01t\0\x01\0retained for long");
    client.hear(0x40);
    drop(client);
    assert_eq!(gateway.metric(corrupt), 0.0);
    gateway.stop();
    let file = gateway.path("data/store.redb");
    let mut bytes = std::fs::read(&file).unwrap();
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(b"retained for long") {
            bytes[at] ^= 1;
        }
    }
    std::fs::write(file, bytes).unwrap();
    gateway.start();
    assert_eq!(gateway.metric(corrupt), 2.0, "the file, and the row in it");
    until(|| gateway.has_alarm("store_repaired", "store"));
}

#[test]
fn gateway_14_few_open_files_refuse_a_start_or_raise_an_alarm() {
    let limited = |gateway: &Gateway| {
        let mut command = Command::new("sh");
        command
            .args([
                "-c",
                "ulimit -n 100 && exec \"$0\" -c gateway.toml run",
                BINARY,
            ])
            .current_dir(gateway.path(""));
        command
    };
    let greedy = Gateway::new(&format!("{MQTT}[limits]\nmax_sessions = 100"));
    assert_eq!(limited(&greedy).output().unwrap().status.code(), Some(3));

    let mut gateway = Gateway::new(MQTT);
    gateway.start_as(&mut limited(&gateway));
    let (open, address) = (
        gateway.metric("process_open_fds") as usize,
        gateway.address(),
    );
    let crowd: Vec<_> = (open..95)
        .map(|_| TcpStream::connect(&address).unwrap())
        .collect();
    until(|| gateway.has_alarm("open_files", "process"));
    drop(crowd);
    until(|| !gateway.has_alarm("open_files", "process"));
    assert!(gateway.get("status")["recent_alarms"][0]["until"].is_string());
}

#[test]
fn gateway_3_the_next_key_is_shown_and_its_coming_written_down() {
    let mut gateway = Gateway::run(MQTT);
    let public = gateway.says("identity export --public");
    assert!(public.starts_with("-----BEGIN CERTIFICATE") && !public.contains("PRIVATE"));
    let old = gateway.get("status")["fingerprint"].clone();
    let keys = json!([old, gateway.says("identity rotate --overlap 0s").trim()]);
    let shown = gateway.get("identity");
    assert_eq!(shown["fingerprints"], keys);
    assert!(shown["expires"].is_string() && shown["next_from"].is_string());
    for _ in 0..2 {
        gateway.stop();
        gateway.start();
    }
    gateway.stop();
    let lines = gateway.lines("data/audit.jsonl");
    let changes = lines.iter().filter(|it| it["event"] == "identity");
    assert_eq!(
        changes
            .map(|it| json!([it["from"], it["to"]]))
            .collect::<Vec<_>>(),
        [keys]
    );
}

#[test]
fn gateway_3_status_watches_until_nobody_answers() {
    let mut gateway = Gateway::run(MQTT);
    let mut watch = gateway
        .command("status --watch")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap)
        .take(300);
    assert!(lines.any(|it| it == "state     ready"));
    gateway.write("gateway.toml", "nonsense");
    assert_eq!(gateway.ask("POST", "reload")["code"], "rejected");
    assert!(lines.any(|it| it.starts_with("alarm     configuration")));
    gateway.stop();
    assert_eq!(watch.wait().unwrap().code(), Some(7));
}

#[test]
fn gateway_2_1_a_secret_may_be_a_credential_of_the_service_manager() {
    let login = "username = 'u'\npassword_file = '${CREDENTIALS_DIRECTORY}/word'";
    let gateway = Gateway::new(&format!("{MQTT}{BROKER}{login}"));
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
fn gateway_10_buffers_count_where_no_client_is_served() {
    let route = |number| {
        format!(
            "[[route]]
            name = 'r{number}'
            from = {{ broker = 'b', filter = 'in/{number}' }}
            to = {{ broker = 'b', topic = 'out' }}
            buffer = {{ bytes = '64GiB' }}\n"
        )
    };
    let routes: String = (0..64).map(route).collect();
    let gateway = Gateway::new(&format!("{BROKER}{routes}"));
    assert!(gateway.says("check --format json").contains("W014"));
}
