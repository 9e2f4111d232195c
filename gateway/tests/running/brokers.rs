//! Brokers that are late, leave, refuse or do not answer; the test plays them.

use std::net::TcpListener;

use weida_zmq::{Context, PullSocket};

use crate::world::{Gateway, MQTT, PATIENCE, Wire, until};

/// What clients publish goes to the broker. The texts are more keys of `[gateway]` and of the broker.
fn toward(gateway: &str, broker: &str) -> (Gateway, TcpListener) {
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = socket.local_addr().unwrap();
    let text = format!(
        "{gateway}{MQTT}
        [[route]]
        name = 'out'
        from = {{ listen = 'mqtt', filter = 't' }}
        to = {{ broker = 'b', qos = 1 }}
        [[broker]]
        name = 'b'
        protocol = 'mqtt'
        url = 'mqtt://{at}'
        reconnect = {{ min = '10ms', max = '100ms' }}
        mqtt = {{ version = '5' }}
        {broker}"
    );
    (Gateway::run(&text), socket)
}

fn welcome(socket: &TcpListener) -> Wire {
    let mut broker = Wire::new(socket.accept().unwrap().0);
    broker.hear(0x10);
    broker.say(0x20, &[0, 0, 0]);
    broker
}

#[test]
fn gateway_7_2_readiness_follows_brokers_as_far_as_it_is_told_to() {
    for (own, broker, before, after) in [
        ("", "", "ready", "ready"),
        ("", "required = true", "unready", "ready"),
        ("strict_start = true", "", "unready", "ready"),
        ("readiness = 'strict'", "", "unready", "unready"),
    ] {
        let (gateway, socket) = toward(own, broker);
        assert_eq!(gateway.get("status")["state"], before, "{own}{broker}");
        let connection = welcome(&socket);
        until(|| gateway.get("brokers/b")["state"] == "running");
        assert_eq!(gateway.get("status")["state"], "ready");
        drop((connection, socket));
        until(|| gateway.get("brokers/b")["state"] != "running");
        assert_eq!(gateway.get("status")["state"], after, "{own}{broker}");
    }
}

#[test]
fn gateway_2_2_a_strict_start_gives_a_broker_up() {
    let (mut gateway, socket) = toward("strict_start = true", "");
    drop(socket);
    assert_eq!(gateway.exit_code(), Some(1));
    assert_eq!(gateway.logged("LIF013")["broker"], "b");
}

#[test]
fn gateway_7_3_a_broker_that_owes_an_answer_hears_the_goodbye() {
    let (mut gateway, socket) = toward("drain_timeout = '2s'", "");
    let mut broker = welcome(&socket);
    let mut client = gateway.client("a");
    client.publish();
    broker.hear(0x32);
    gateway.terminate();
    broker.hear(0xE0);
    drop((broker, client));
    assert_eq!(gateway.exit_code(), Some(4));
    assert_eq!(gateway.logged("LIF004")["requeued"], 1);
}

#[test]
fn route_is_failing_when_its_broker_rejects_a_message() {
    let (gateway, socket) = toward("", "");
    let (mut broker, mut client) = (welcome(&socket), gateway.client("a"));
    let mut state_after = |reason: u8| {
        client.publish();
        let publish = broker.hear(0x32);
        broker.say(0x40, &[publish[3], publish[4], reason]);
        client.hear(0x40);
        gateway.get("routes/out")["state"].clone()
    };
    assert_eq!(state_after(0), "flowing");
    assert_eq!(gateway.get("status")["state"], "ready");
    assert_eq!(state_after(0x87), "failing");
    assert_eq!(gateway.get("status")["state"], "degraded");
    let error = || gateway.get("routes/out")["last_error"]["message"].to_string();
    until(|| error().contains("NotAuthorized (0x87)"));
    until(|| {
        gateway
            .lines("log")
            .iter()
            .any(|it| it["code"] == "RTE014" && it["state"] == "failing")
    });
}

/// ZeroMQ stands for all that get another adapter for it, as AMQP brokers do.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_4_a_zeromq_broker_is_dialled_anew() {
    let pull = PullSocket::new(&Context::new()).unwrap();
    let at = pull.bind("tcp://127.0.0.1:*").unwrap();
    let gateway = Gateway::run(&format!(
        "{MQTT}
        [[route]]
        name = 'out'
        from = {{ listen = 'mqtt', filter = 't' }}
        to = {{ socket = 'b' }}
        delivery = 'at-most-once'
        [[broker]]
        name = 'b'
        protocol = 'zmq'
        pattern = 'push'
        url = '{at}'"
    ));
    let mut client = gateway.client("a");
    until(|| gateway.get("brokers/b")["connects"] == 1);
    assert_eq!(gateway.ask("POST", "brokers/b:reconnect")["name"], "b");
    until(|| gateway.get("brokers/b")["connects"] == 2);
    client.publish();
    tokio::time::timeout(PATIENCE, pull.recv())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(gateway.get("status")["generation"], 1);
}

#[test]
fn gateway_4_a_broker_that_is_back_shows_its_last_error() {
    let (gateway, socket) = toward("", "");
    drop(welcome(&socket));
    until(|| {
        let broker = gateway.get("brokers/b");
        broker["connects"] == 1
            && broker["reason"].is_string()
            && broker["last_error"]["message"] == broker["reason"]
    });
    let _again = welcome(&socket);
    until(|| gateway.get("brokers/b")["state"] == "running");
    assert!(gateway.get("brokers/b")["last_error"]["at"].is_string());
}

/// The broker never answers, and the store has room for one of two messages.
#[test]
fn gateway_14_a_full_store_is_an_alarm_of_the_route_that_spills() {
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = socket.local_addr().unwrap();
    let mut gateway = Gateway::new(&format!(
        "{MQTT}
        [[route]]
        name = 'out'
        from = {{ listen = 'mqtt', filter = 't' }}
        to = {{ broker = 'b', qos = 1 }}
        overflow = 'spill'
        [[broker]]
        name = 'b'
        protocol = 'mqtt'
        url = 'mqtt://{at}'"
    ));
    let text = std::fs::read_to_string(gateway.path("gateway.toml")).unwrap();
    gateway.write("gateway.toml", &format!("store.max_bytes = '1MiB'\n{text}"));
    gateway.start();
    let mut client = gateway.client("a");
    let large = [&b"\0\x01t\0\x01\0"[..], &vec![b'x'; 600 << 10]].concat();
    client.say(0x32, &large);
    client.hear(0x40);
    assert!(!gateway.has_alarm("store_full", "out"));
    client.say(0x32, &large);
    until(|| gateway.has_alarm("store_full", "out"));
}
