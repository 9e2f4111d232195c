//! Tests that every kind of listener shows its refusals, and raises an alarm if it refuses everyone.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use serde_json::Value;
use weida_testkit::TestCa;

use crate::common::running::{BlockingGateway, MQTT, TIMEOUT, wait_until};

fn listeners(gateway: &BlockingGateway) -> Vec<Value> {
    gateway.get("status")["listeners"]
        .as_array()
        .unwrap()
        .clone()
}

fn connect(listener: &Value) -> TcpStream {
    let socket = TcpStream::connect(listener["address"].as_str().unwrap()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Sends bytes of no protocol, and waits until the listener has closed the connection.
fn send_garbage(listener: &Value) {
    let mut socket = connect(listener);
    socket.write_all(&[1; 100]).unwrap();
    socket.shutdown(Shutdown::Write).unwrap_or_default();
    drop(socket.read_to_end(&mut Vec::new()));
}

#[test]
fn failed_handshake_is_shown_with_its_cause_and_a_silent_connection_is_not() {
    const TLS: &str = "tls = { cert_file = 'cert', key_file = 'key' }";

    let kinds = [
        ("mqtt", "", "does not speak"),
        ("http", "", "does not speak"),
        ("amqp10", "", "does not speak"),
        ("mqtt", TLS, "does not start with a TLS"),
        ("http", TLS, "does not start with a TLS"),
        ("amqp10", TLS, "does not start with a TLS"),
        ("zmq", "pattern = 'pull'", "does not speak ZeroMQ"),
    ];
    let mut config = String::new();
    for (number, (protocol, keys, _)) in kinds.iter().enumerate() {
        let scheme = if *protocol == "zmq" { "tcp://" } else { "" };
        config += &format!(
            "[[listener]]\nname = 'l{number}'\nprotocol = '{protocol}'
            bind = '{scheme}127.0.0.1:0'\nauth = ['anonymous']\n{keys}\n"
        );
    }
    let mut gateway = BlockingGateway::new(&config);
    let pair = TestCa::new().unwrap().server(&["localhost"]).unwrap();
    gateway.write("cert", &pair.cert_pem);
    gateway.write("key", &pair.key_pem);
    gateway.start();
    for listener in listeners(&gateway) {
        let mut silent = connect(&listener);
        send_garbage(&listener);
        silent.shutdown(Shutdown::Write).unwrap();
        drop(silent.read_to_end(&mut Vec::new()));
        send_garbage(&listener);
    }
    for (number, (.., cause)) in kinds.iter().enumerate() {
        let recent = || listeners(&gateway)[number]["recent_refusals"].clone();
        wait_until(|| recent()[0]["count"].as_u64() >= Some(2));
        let recent = recent();
        assert!(recent[0].to_string().contains(cause), "{recent}");
        assert!(recent[0]["count"] == 2 && recent[1].is_null(), "{recent}");
    }
    let status = gateway.command("status").output().unwrap();
    let status = String::from_utf8(status.stdout).unwrap();
    assert_eq!(status.matches("refused: listener").count(), kinds.len());
    assert!(status.starts_with("ready"), "{status}");
}

#[test]
fn listener_that_denies_every_message_has_an_alarm_until_one_passes() {
    let mut gateway =
        BlockingGateway::new(&MQTT.replace(r##"publish = ["#"]"##, "publish = ['u']"));
    gateway.start_as(|builder| builder.env("WEIDA_ALARM_TIMER", "3s"));
    let mut device = gateway.client("device");
    let mut has_alarm = |gateway: &BlockingGateway| {
        device.publish();
        device.receive(0x40);
        gateway.has_alarm("clients_refused", "mqtt")
    };
    wait_until(|| has_alarm(&gateway));
    let alarms = gateway.get("status")["recent_alarms"].to_string();
    assert!(alarms.contains("add it to `publish`"), "{alarms}");
    gateway.reload_with("['u']", "['t']");
    wait_until(|| !has_alarm(&gateway));
}

#[test]
fn hub_and_site_both_advise_to_restore_a_changed_key() {
    let hub = BlockingGateway::run(
        "[[listener]]\nname = 'sites'\nprotocol = 'weida'\nbind = '127.0.0.1:0'",
    );
    let site = BlockingGateway::run(&format!(
        "{MQTT}[[route]]\nname = 'up'\nfrom = {{ listener = 'mqtt', topic = 't' }}
        to.weida = 'weida://sha256:{}@{}/up'",
        "ab".repeat(32),
        hub.address()
    ));
    let mut device = site.client("device");
    device.publish();
    let advises_it = |remedy: &Value| remedy.to_string().contains("lost its key, restore");
    wait_until(|| advises_it(&listeners(&hub)[0]["recent_refusals"][0]["remedy"]));
    wait_until(|| advises_it(&site.get("routes/up")["remedy"]));
}
