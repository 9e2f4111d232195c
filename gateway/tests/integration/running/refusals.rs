//! Tests that every kind of listener shows its refusals, and raises an alarm if it refuses everyone.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use serde_json::Value;
use weida::{ClientTls, Identity, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::{TestCa, block_on};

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

/// Sends an AMQP 1.0 frame with a performative of these encoded `fields`.
fn send_amqp(socket: &mut TcpStream, performative: u8, fields: &[&[u8]], payload: &[u8]) {
    let list = fields.concat();
    let size = (14 + list.len() + payload.len()) as u8;
    let head = [0, 0, 0, size, 2, 0, 0, 0, 0, 0x53, performative];
    let list_head = [0xc0, list.len() as u8 + 1, fields.len() as u8];
    let frame = [&head[..], &list_head, &list, payload].concat();
    socket.write_all(&frame).unwrap();
}

/// Attaches a link that sends to the address `in`, and waits for its credit.
fn attach_amqp_sender(listener: &Value) -> TcpStream {
    const OPEN: u8 = 0x10;
    const BEGIN: u8 = 0x11;
    const ATTACH: u8 = 0x12;
    const FLOW: u8 = 0x13;

    let mut socket = connect(listener);
    socket.write_all(b"AMQP\0\x01\0\0").unwrap();
    send_amqp(&mut socket, OPEN, &[b"\xa1\x01a"], b"");
    let begin: [&[u8]; 4] = [b"\x40", b"\x43", b"\x52\x64", b"\x52\x64"];
    send_amqp(&mut socket, BEGIN, &begin, b"");
    let attach: [&[u8]; 10] = [
        b"\xa1\x01l",
        b"\x43",
        b"\x42",
        b"\x50\x01",
        b"\x40",
        b"\0\x53\x28\x45",
        b"\0\x53\x29\xc0\x05\x01\xa1\x02in",
        b"\x40",
        b"\x40",
        b"\x43",
    ];
    send_amqp(&mut socket, ATTACH, &attach, b"");
    socket.read_exact(&mut [0; 8]).unwrap();
    loop {
        let mut size = [0; 4];
        socket.read_exact(&mut size).unwrap();
        let mut frame = vec![0; u32::from_be_bytes(size) as usize - 4];
        socket.read_exact(&mut frame).unwrap();
        if frame.get(6) == Some(&FLOW) {
            return socket;
        }
    }
}

#[test]
fn amqp_client_whose_messages_are_denied_is_not_a_working_client() {
    const TRANSFER: u8 = 0x14;

    let mut gateway = BlockingGateway::new(
        "[[listener]]\nname = 'amqp'\nprotocol = 'amqp10'\nbind = '127.0.0.1:0'
        auth = ['anonymous']
        [[acl]]\nprincipals = ['anonymous']\npublish = ['in topic=other']
        [[route]]\nname = 'in'\nfrom = { listener = 'amqp', address = 'in' }
        to = { weida = '/jobs', pattern = 'queue' }",
    );
    gateway.start_as(|builder| builder.env("WEIDA_ALARM_TIMER", "3s"));
    let mut socket = attach_amqp_sender(&listeners(&gateway)[0]);
    let mut next_id = 0_u32;
    wait_until(|| {
        let id = [&[0x70][..], &next_id.to_be_bytes()].concat();
        next_id += 1;
        let transfer: [&[u8]; 5] = [b"\x43", &id, b"\xa0\x01t", b"\x43", b"\x41"];
        send_amqp(&mut socket, TRANSFER, &transfer, b"\0\x53\x75\xa0\x01x");
        gateway.has_alarm("clients_refused", "amqp")
    });
}

/// A hub whose peers may use every path.
const HUB: &str = "[[listener]]\nname = 'sites'\nprotocol = 'weida'\nbind = '127.0.0.1:0'
    max_message_bytes = '4KiB'
    [[acl]]\nprincipals = ['peer:*']\npublish = ['*']
    [[route]]\nname = 'up'\nfrom.weida = '/up'
    to = { weida = '/jobs', pattern = 'queue' }";

fn url(hub: &BlockingGateway, path: &str) -> String {
    let status = hub.get("status");
    let key = status["fingerprint"].as_str().unwrap();
    format!("weida://{key}@{}{path}", hub.address())
}

/// Starts a site that forwards the topic `t` to `path` at the hub.
fn site_of(hub: &BlockingGateway, path: &str) -> BlockingGateway {
    BlockingGateway::run(&format!(
        "{MQTT}[[route]]\nname = 'up'\nfrom = {{ listener = 'mqtt', topic = 't' }}
        to.weida = '{}'",
        url(hub, path)
    ))
}

#[test]
fn message_of_a_site_above_the_size_limit_is_shown() {
    let hub = BlockingGateway::run(HUB);
    let site = site_of(&hub, "/up");
    let mut device = site.client("device");
    let publish = [&b"\0\x01t\0"[..], &[b'x'; 5000]].concat();
    wait_until(|| {
        device.send(0x30, &publish);
        listeners(&hub)[0]["recent_refusals"][0]["cause"] == "too_large"
    });
}

#[test]
fn site_at_a_path_without_a_route_is_shown() {
    let hub = BlockingGateway::run(HUB);
    let _site = site_of(&hub, "/gone");
    let recent = || listeners(&hub)[0]["recent_refusals"].to_string();
    wait_until(|| recent().contains("no route serves"));
}

#[test]
fn hub_advises_to_admit_a_site_with_an_unknown_key() {
    let hub = BlockingGateway::run(&HUB.replace("peer:*", "group:sites"));
    let _site = site_of(&hub, "/up");
    let recent = || listeners(&hub)[0]["recent_refusals"].to_string();
    wait_until(|| recent().contains("sites add"));
}

#[test]
fn push_to_a_path_without_a_route_is_shown() {
    let hub = BlockingGateway::run(HUB);
    let url = url(&hub, "/gone");
    block_on(async {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
        let pusher = runtime.pusher(tls);
        pusher.connect(&url).await.unwrap();
        let mut transfer = pusher.open(TransferMeta::default()).await.unwrap();
        // Any of these calls can return the rejection.
        let sent = async {
            transfer.write_all(b"x").await?;
            transfer.finish()?.settled().await
        };
        let _: Result<(), _> = sent.await;
    });
    let recent = || listeners(&hub)[0]["recent_refusals"].to_string();
    wait_until(|| recent().contains("no route serves"));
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

#[test]
fn client_that_ignores_the_receive_maximum_is_shown_with_the_key() {
    use weida_testkit::raw_mqtt::packet;

    let gateway = BlockingGateway::run(MQTT);
    let mut socket = connect(&listeners(&gateway)[0]);
    let mut packets = packet(0x10, b"\0\x04MQTT\x05\x02\0\0\0\0\x01c");
    for id in 1..=65 {
        packets.extend(packet(0x34, &[0, 1, b't', 0, id, 0]));
    }
    socket.write_all(&packets).unwrap();
    let remedy = || listeners(&gateway)[0]["recent_refusals"][0]["remedy"].to_string();
    wait_until(|| remedy().contains("`mqtt.receive_maximum`"));
}
