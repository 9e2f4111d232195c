//! Brokers that are late, leave, refuse or do not answer; the test plays them.

use std::net::TcpListener;

use weida_testkit::free_address;
use weida_zmq::{Context, Message, PubSocket, PullSocket, PushSocket, SubSocket};

use crate::world::{Gateway, MQTT, PATIENCE, Wire, until};

/// What clients publish goes to the broker. The texts are more keys of `[gateway]` and of the broker.
fn toward(gateway: &str, broker: &str) -> (Gateway, TcpListener) {
    let (mut gateway, socket) = configured(gateway, broker);
    gateway.start();
    (gateway, socket)
}

/// Like [`toward`], with more keys of the route, and more text after the broker's table.
pub(crate) fn with_route_keys(keys: &str, more: &str) -> (Gateway, TcpListener) {
    let (mut gateway, socket) = configured("drain_timeout = '1s'", more);
    gateway.edit("name = 'out'", &format!("name = 'out'\n{keys}"));
    gateway.start();
    (gateway, socket)
}

fn configured(gateway: &str, broker: &str) -> (Gateway, TcpListener) {
    // Some tests close this socket and expect connections to be refused.
    let socket = TcpListener::bind(free_address()).unwrap();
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
    (Gateway::new(&text), socket)
}

pub(crate) fn welcome(socket: &TcpListener) -> Wire {
    let mut broker = Wire::new(socket.accept().unwrap().0);
    broker.hear(0x10);
    broker.say(0x20, &[0, 0, 0]);
    broker
}

/// Accepts the connection that replaces `old` after a reload has changed a route.
pub(crate) fn welcome_again(mut old: Wire, socket: &TcpListener) -> Wire {
    old.hear(0xE0);
    drop(old);
    welcome(socket)
}

/// Closes the connections that a stopped gateway left in the backlog.
pub(crate) fn discard_backlog(socket: &TcpListener) {
    socket.set_nonblocking(true).unwrap();
    while socket.accept().is_ok() {}
    socket.set_nonblocking(false).unwrap();
}

/// Reads a QoS 1 PUBLISH to `topic`, answers it with `reason` and returns its body.
#[track_caller]
pub(crate) fn answer(broker: &mut Wire, topic: &str, reason: u8) -> Vec<u8> {
    let publish = broker.hear(0x32);
    let (name, rest) = publish[2..].split_at(publish[1].into());
    assert_eq!(name, topic.as_bytes());
    broker.say(0x40, &[rest[0], rest[1], reason]);
    publish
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
    assert_eq!(gateway.exit_code(), Some(0));
    assert_eq!(gateway.logged("LIF004")["requeued"], 1);
}

#[test]
fn shutdown_that_loses_a_message_exits_with_status_4() {
    let (mut gateway, socket) = toward("drain_timeout = '2s'", "");
    drop(socket);
    let mut client = gateway.client("a");
    client.say(0x30, b"\0\x01t\0x");
    until(|| gateway.get("routes/out")["received"] == 1);
    drop(client);
    gateway.terminate();
    assert_eq!(gateway.exit_code(), Some(4));
    assert_eq!(gateway.logged("LIF004")["dropped"], 1);
}

#[test]
fn route_is_failing_when_its_broker_rejects_a_message() {
    let (gateway, socket) = toward("", "");
    let (mut broker, mut client) = (welcome(&socket), gateway.client("a"));
    let mut state_after = |reason: u8| {
        client.publish();
        answer(&mut broker, "t", reason);
        client.hear(0x40);
        gateway.get("routes/out")["state"].clone()
    };
    assert_eq!(state_after(0), "flowing");
    until(|| gateway.get("routes/out")["last_error"].is_null());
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

#[test]
fn circuit_breaker_stays_open_across_a_reload_unless_its_settings_change() {
    const QUOTA_EXCEEDED: u8 = 0x97;
    let (gateway, socket) = with_route_keys("breaker = { failures = 1, open_for = '1h' }", "");
    let mut broker = welcome(&socket);
    let mut client = gateway.client("a");
    client.publish();
    answer(&mut broker, "t", QUOTA_EXCEEDED);
    until(|| gateway.get("routes/out")["breaker"] == "open");

    gateway.reload_with("name = 'out'", "name = 'out'\nin_flight = 7");
    let broker = welcome_again(broker, &socket);
    assert_eq!(gateway.get("routes/out")["breaker"], "open");

    gateway.reload_with("failures = 1", "failures = 2");
    let mut broker = welcome_again(broker, &socket);
    assert_eq!(gateway.get("routes/out")["breaker"], "closed");
    answer(&mut broker, "t", 0);
    assert_eq!(client.hear(0x40).get(2).unwrap_or(&0), &0);
}

#[test]
fn renamed_route_starts_when_its_predecessor_has_drained() {
    let (gateway, socket) = toward("drain_timeout = '1m'", "");
    // The reload replaces this connection.
    let _unanswered = socket.accept().unwrap();
    let mut client = gateway.client("a");
    client.publish();
    until(|| gateway.get("routes/out")["received"] == 1);
    gateway.reload_with("name = 'out'", "name = 'renamed'");
    assert_eq!(gateway.get("routes/renamed")["state"], "paused");
    let mut broker = welcome(&socket);
    answer(&mut broker, "t", 0);
    client.hear(0x40);
    until(|| gateway.get("routes/renamed")["state"] != "paused");
}

#[test]
fn default_client_id_differs_between_installations_and_survives_a_key_rotation() {
    let client_id = |socket: &TcpListener| {
        let connect = Wire::new(socket.accept().unwrap().0).hear(0x10);
        // The client ID follows the properties, whose length is in byte 10.
        connect[11 + usize::from(connect[10])..].to_vec()
    };
    let ((mut first, socket), (_second, other)) = (toward("", ""), toward("", ""));
    let before = client_id(&socket);
    assert_ne!(client_id(&other), before);
    let key = first.get("status")["fingerprint"].clone();
    first.stop();
    discard_backlog(&socket);
    first.says("identity rotate --overlap 0s");
    first.start();
    assert_eq!(client_id(&socket), before);
    assert_ne!(first.get("status")["fingerprint"], key);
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

/// ZeroMQ peers do not resend, so closing either socket would lose messages.
#[tokio::test(flavor = "multi_thread")]
async fn changing_a_route_keeps_its_zeromq_connections_and_their_backlog() {
    const COUNT: usize = 900;
    const ROUTE: &str = "[[route]]
        name = 'work'
        from = { socket = 'jobs' }
        to = { socket = 'workers' }
        buffer = { messages = 10 }
        max_hops = 4";
    let producer = PushSocket::new(&Context::new()).unwrap();
    let jobs = producer.bind("tcp://127.0.0.1:*").unwrap();
    let gateway = Gateway::run(&format!(
        "[[listen]]
        name = 'workers'
        protocol = 'zmq'
        pattern = 'push'
        bind = 'tcp://127.0.0.1:0'
        auth = ['anonymous']
        zmq = {{ backlog = 100 }}
        [[grant]]
        who = ['anonymous']
        listen = 'workers'
        subscribe = ['']
        [[broker]]
        name = 'jobs'
        protocol = 'zmq'
        pattern = 'pull'
        url = '{jobs}'
        {ROUTE}"
    ));
    let send = async |batch: usize| {
        for number in batch * COUNT..(batch + 1) * COUNT {
            producer.send(number.to_string()).await.unwrap();
        }
    };
    // A socket that a reload has replaced behaves like the first.
    gateway.reload_with("backlog = 100", "backlog = 50");
    send(0).await;
    until(|| gateway.metric("route_received_total") >= 10.0);
    gateway.reload_with("max_hops = 4", "max_hops = 5");
    until(|| gateway.get("routes/work")["state"] == "retrying");
    gateway.reload_with("name = 'work'", "name = 'renamed'");

    let worker = PullSocket::new(&Context::new()).unwrap();
    let address = gateway.address();
    let address = address.trim_start_matches("tcp://");
    worker.connect(format!("tcp://{address}")).unwrap();
    let receive = async |batch: usize| {
        for number in batch * COUNT..(batch + 1) * COUNT {
            let received = tokio::time::timeout(PATIENCE, worker.recv()).await.unwrap();
            assert_eq!(received.unwrap().first(), &number.to_string());
        }
    };
    receive(0).await;
    send(1).await;
    receive(1).await;
    for (batch, from, to) in [
        (2, "max_hops = 5", "max_hops = 4"),
        (3, "name = 'renamed'", "name = 'work'"),
    ] {
        send(batch).await;
        gateway.reload_with(from, to);
        receive(batch).await;
    }
    gateway.reload_with(ROUTE, "# no route");
    send(4).await;
    gateway.reload_with("# no route", ROUTE);
    receive(4).await;
    assert_eq!(gateway.get("brokers/jobs")["connects"], 1);
    assert!((1.0..2.0).contains(&gateway.metric("listener_accepted_total")));
}

/// The edit replaces the NATS adapter, and with it one end of each ZeroMQ route.
#[tokio::test(flavor = "multi_thread")]
async fn editing_another_route_of_the_same_broker_keeps_zeromq_connections() {
    let publisher = PubSocket::new(&Context::new()).unwrap();
    let (feed, nats) = (publisher.bind("tcp://127.0.0.1:*").unwrap(), free_address());
    let gateway = Gateway::run(&format!(
        "[[listen]]
        name = 'screens'
        protocol = 'zmq'
        pattern = 'pub'
        bind = 'tcp://127.0.0.1:0'
        auth = ['anonymous']
        [[grant]]
        who = ['anonymous']
        listen = 'screens'
        subscribe = ['']
        [[broker]]
        name = 'feed'
        protocol = 'zmq'
        pattern = 'sub'
        url = '{feed}'
        [[broker]]
        name = 'nats'
        protocol = 'nats'
        url = 'nats://{nats}'
        [[route]]
        name = 'in'
        from = {{ socket = 'feed', prefix = ['topic'] }}
        to = {{ broker = 'nats', subject = 'in' }}
        [[route]]
        name = 'out'
        from = {{ broker = 'nats', subject = 'out.>' }}
        to = {{ socket = 'screens' }}
        [[route]]
        name = 'other'
        from = {{ broker = 'nats', subject = 'a' }}
        to = {{ broker = 'nats', subject = 'b' }}"
    ));
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    let address = gateway.address();
    let address = address.trim_start_matches("tcp://");
    subscriber.connect(format!("tcp://{address}")).unwrap();
    let exchange = |prefix: &'static str, subscriptions: f64| {
        subscriber.subscribe(prefix).unwrap();
        until(|| gateway.metric(r#"subscriptions{listener="screens"}"#) >= subscriptions);
        let before = gateway.metric("route_received_total");
        until(|| {
            publisher
                .try_send(Message::multipart(["topic", "x"]))
                .unwrap();
            gateway.metric("route_received_total") > before
        });
    };
    exchange("out.a", 1.0);
    gateway.reload_with("subject = 'b'", "subject = 'c'");
    exchange("out.b", 2.0);
    assert_eq!(gateway.get("brokers/feed")["connects"], 1);
    assert!((1.0..2.0).contains(&gateway.metric("listener_accepted_total")));
}
