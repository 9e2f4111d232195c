//! Tests with brokers that start late, disconnect, reject messages or do not respond. The test
//! itself plays the broker.

use std::net::TcpListener;

use weida_testkit::free_address;
use weida_zmq::{Context, Message, PubSocket, PullSocket, PushSocket, SubSocket};

use crate::common::brokers::{
    accept_mqtt, ack_publish, publish, start_with_broker, start_with_destination, with_route_keys,
};
use crate::common::running::{BlockingGateway, MQTT, MqttStream, TIMEOUT, wait_until};

/// Closes the connections that a stopped gateway left in the backlog.
pub(crate) fn discard_backlog(socket: &TcpListener) {
    socket.set_nonblocking(true).unwrap();
    while socket.accept().is_ok() {}
    socket.set_nonblocking(false).unwrap();
}

#[test]
fn readiness_depends_on_brokers_as_configured() {
    for (gateway_keys, broker, before, after) in [
        ("", "", "ready", "ready"),
        ("", "required = true", "unready", "ready"),
        ("strict_start = true", "", "unready", "ready"),
        ("readiness = 'strict'", "", "unready", "unready"),
    ] {
        let (gateway, socket) = start_with_broker(gateway_keys, broker);
        assert_eq!(
            gateway.get("status")["state"],
            before,
            "{gateway_keys}{broker}"
        );
        let connection = accept_mqtt(&socket);
        wait_until(|| gateway.get("brokers/b")["state"] == "running");
        assert_eq!(gateway.get("status")["state"], "ready");
        drop((connection, socket));
        wait_until(|| gateway.get("brokers/b")["state"] != "running");
        assert_eq!(
            gateway.get("status")["state"],
            after,
            "{gateway_keys}{broker}"
        );
    }
}

#[test]
fn route_is_failing_when_its_broker_rejects_a_message() {
    let (gateway, socket) = with_route_keys("overflow = 'block'", "");
    let mut broker = accept_mqtt(&socket);
    let mut client = gateway.client("a");
    let mut state_after = |reason: u8| {
        client.publish();
        ack_publish(&mut broker, "t", reason);
        client.receive(0x40);
        gateway.get("routes/out")["state"].clone()
    };
    assert_eq!(state_after(0), "flowing");
    wait_until(|| gateway.get("routes/out")["last_error"].is_null());
    assert_eq!(gateway.get("status")["state"], "ready");
    assert_eq!(state_after(0x99), "failing");
    assert_eq!(gateway.get("status")["state"], "degraded");
    let error = || gateway.get("routes/out")["last_error"]["message"].to_string();
    wait_until(|| error().contains("PayloadFormatInvalid (0x99)"));
    wait_until(|| {
        gateway
            .log()
            .iter()
            .any(|line| line["code"] == "RTE014" && line["state"] == "failing")
    });
}

#[test]
fn renamed_route_keeps_its_message_in_flight() {
    let (gateway, socket) = with_route_keys("overflow = 'block'", "");
    // The reload replaces this connection.
    let _unanswered = socket.accept().unwrap();
    let mut client = gateway.client("a");
    client.publish();
    wait_until(|| gateway.get("routes/out")["received"] == 1);
    gateway.reload_with("name = 'out'", "name = 'renamed'\nid = 'out'");
    assert_eq!(gateway.get("routes/renamed")["received"], 1);
    let mut broker = accept_mqtt(&socket);
    ack_publish(&mut broker, "t", 0);
    client.receive(0x40);
    wait_until(|| gateway.get("routes/renamed")["delivered"] == 1);
}

#[test]
fn default_client_id_differs_between_installations_and_survives_a_key_rotation() {
    let client_id = |socket: &TcpListener| {
        let connect = MqttStream::new(socket.accept().unwrap().0).receive(0x10);
        // The client ID follows the properties, whose length is in byte 10.
        connect[11 + usize::from(connect[10])..].to_vec()
    };
    let (mut first, socket) = start_with_broker("", "");
    let (_second, other) = start_with_broker("", "");
    let before = client_id(&socket);
    assert_ne!(client_id(&other), before);
    let key = first.get("status")["fingerprint"].clone();
    first.stop();
    discard_backlog(&socket);
    first.stdout_of("identity rotate --overlap 0s");
    first.start();
    assert_eq!(client_id(&socket), before);
    assert_ne!(first.get("status")["fingerprint"], key);
}

/// AMQP brokers reconnect in the same way, by replacing the component.
#[tokio::test(flavor = "multi_thread")]
async fn zeromq_broker_reconnects_on_request() {
    let pull = PullSocket::new(&Context::new()).unwrap();
    let address = pull.bind("tcp://127.0.0.1:*").unwrap();
    let gateway = BlockingGateway::run(&format!(
        "{MQTT}
        [[route]]
        name = 'out'
        from = {{ listener = 'mqtt', topic = 't' }}
        to = {{ socket = 'b' }}
        delivery = 'at-most-once'
        [[broker]]
        name = 'b'
        protocol = 'zmq'
        pattern = 'push'
        url = '{address}'"
    ));
    let mut client = gateway.client("a");
    wait_until(|| gateway.get("brokers/b")["connects"] == 1);
    assert_eq!(gateway.request("POST", "brokers/b:reconnect")["name"], "b");
    wait_until(|| gateway.get("brokers/b")["connects"] == 2);
    client.publish();
    tokio::time::timeout(TIMEOUT, pull.recv())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(gateway.get("status")["generation"], 1);
}

#[test]
fn reconnected_broker_shows_its_last_error() {
    let (gateway, socket) = start_with_broker("", "");
    drop(accept_mqtt(&socket));
    wait_until(|| {
        let broker = gateway.get("brokers/b");
        broker["connects"] == 1
            && broker["reason"].is_string()
            && broker["last_error"]["message"] == broker["reason"]
    });
    let _again = accept_mqtt(&socket);
    wait_until(|| gateway.get("brokers/b")["state"] == "running");
    assert!(gateway.get("brokers/b")["last_error"]["at"].is_string());
}

/// The broker never responds, and the store can hold only one of two messages.
#[test]
fn full_store_raises_an_alarm_for_the_spilling_route() {
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    let mut gateway = BlockingGateway::new(&format!(
        "{MQTT}
        [[route]]
        name = 'out'
        from = {{ listener = 'mqtt', topic = 't' }}
        to = {{ broker = 'b', qos = 1 }}
        overflow = 'spill'
        [[route]]
        name = 'other'
        from = {{ listener = 'mqtt', topic = 'u' }}
        to = {{ broker = 'b', qos = 1 }}
        overflow = 'spill'
        [[broker]]
        name = 'b'
        protocol = 'mqtt'
        url = 'mqtt://{address}'"
    ));
    let text = std::fs::read_to_string(gateway.path("gateway.toml")).unwrap();
    gateway.write("gateway.toml", &format!("store.max_bytes = '1MiB'\n{text}"));
    gateway.start();
    let mut client = gateway.client("a");
    let large = [&b"\0\x01t\0\x01\0"[..], &vec![b'x'; 600 << 10]].concat();
    client.send(0x32, &large);
    client.receive(0x40);
    assert!(!gateway.has_alarm("store_full", "out"));
    client.send(0x32, &large);
    wait_until(|| gateway.has_alarm("store_full", "out"));
    let alarms = gateway.get("status")["alarms"].to_string();
    for part in [
        "`out`",
        "session: `other`.",
        "may be discarding",
        "`store.max_bytes`",
    ] {
        assert!(alarms.contains(part), "{part}: {alarms}");
    }

    let mut other = gateway.client("b");
    other.send(0x32, b"\0\x01u\0\x01\0x");
    other.receive(0x40);
    assert!(!gateway.has_alarm("store_full", "other"));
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
    let gateway = BlockingGateway::run(&format!(
        "[[listener]]
        name = 'workers'
        protocol = 'zmq'
        pattern = 'push'
        bind = 'tcp://127.0.0.1:0'
        auth = ['anonymous']
        zmq = {{ rcvhwm = 100 }}
        [[acl]]
        principals = ['anonymous']
        listener = 'workers'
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
    // Replace the listener's socket first, to check that a replacement is kept across later reloads
    // too.
    gateway.reload_with("rcvhwm = 100", "rcvhwm = 50");
    send(0).await;
    wait_until(|| gateway.metric("route_received_total") >= 10.0);
    gateway.reload_with("max_hops = 4", "max_hops = 5");
    wait_until(|| gateway.get("routes/work")["state"] == "retrying");
    gateway.reload_with("name = 'work'", "name = 'renamed'\nid = 'work'");

    let worker = PullSocket::new(&Context::new()).unwrap();
    let address = gateway.address();
    let address = address.trim_start_matches("tcp://");
    worker.connect(format!("tcp://{address}")).unwrap();
    let receive = async |batch: usize| {
        for number in batch * COUNT..(batch + 1) * COUNT {
            let received = tokio::time::timeout(TIMEOUT, worker.recv()).await.unwrap();
            assert_eq!(received.unwrap().first(), &number.to_string());
        }
    };
    receive(0).await;
    send(1).await;
    receive(1).await;
    for (batch, from, to) in [
        (2, "max_hops = 5", "max_hops = 4"),
        (3, "name = 'renamed'\nid = 'work'", "name = 'work'"),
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

#[tokio::test(flavor = "multi_thread")]
async fn zeromq_subscriber_stays_connected_while_its_routes_change() {
    let publisher = PubSocket::new(&Context::new()).unwrap();
    let feed = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let route = |name: &str| {
        format!(
            "[[route]]\nname = '{name}'\nfrom = {{ socket = 'feed', topic = ['{name}'] }}\n\
             to = {{ listener = 'mqtt', topic = 'to/{name}' }}\n"
        )
    };
    let gateway = BlockingGateway::run(&format!(
        "{MQTT}\n[[broker]]\nname = 'feed'\nprotocol = 'zmq'\npattern = 'sub'\n\
         url = '{feed}'\n{}{}",
        route("kept"),
        route("old")
    ));
    wait_until(|| publisher.topics_count() == 2);
    gateway.reload_with("to/old", "to/edited");
    gateway.reload_with("['old']", "['new', 'more']");
    wait_until(|| publisher.topics_count() == 3);
    for topic in ["kept", "more"] {
        publisher
            .try_send(Message::multipart([topic, "x"]))
            .unwrap();
    }
    for route in ["routes/kept", "routes/old"] {
        wait_until(|| gateway.get(route)["received"] == 1);
    }
    assert_eq!(gateway.get("brokers/feed")["connects"], 1);
}

/// The edit replaces the NATS adapter, which is the source or destination of each ZeroMQ route.
#[tokio::test(flavor = "multi_thread")]
async fn editing_another_route_of_the_same_broker_keeps_zeromq_connections() {
    let publisher = PubSocket::new(&Context::new()).unwrap();
    let feed = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let nats = free_address();
    let gateway = BlockingGateway::run(&format!(
        "[[listener]]
        name = 'screens'
        protocol = 'zmq'
        pattern = 'pub'
        bind = 'tcp://127.0.0.1:0'
        auth = ['anonymous']
        [[acl]]
        principals = ['anonymous']
        listener = 'screens'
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
        from = {{ socket = 'feed', topic = ['topic'] }}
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
    let subscribe_and_wait_for_traffic = |prefix: &'static str, subscriptions: f64| {
        subscriber.subscribe(prefix).unwrap();
        wait_until(|| gateway.metric(r#"subscriptions{listener="screens"}"#) >= subscriptions);
        let before = gateway.metric("route_received_total");
        wait_until(|| {
            publisher
                .try_send(Message::multipart(["topic", "x"]))
                .unwrap();
            gateway.metric("route_received_total") > before
        });
    };
    subscribe_and_wait_for_traffic("out.a", 1.0);
    gateway.reload_with("subject = 'b'", "subject = 'c'");
    subscribe_and_wait_for_traffic("out.b", 2.0);
    assert_eq!(gateway.get("brokers/feed")["connects"], 1);

    // The publisher gets a second route, with larger messages, and loses its first.
    let added = "to = { socket = 'screens', topic = 'out.b' }\nmax_message_bytes = '2MiB'";
    gateway.reload_with("to = { broker = 'nats', subject = 'in' }", added);
    gateway.reload_with("name = 'out'", "name = 'out'\nenabled = false");
    wait_until(|| {
        publisher
            .try_send(Message::multipart(["topic", "x"]))
            .unwrap();
        subscriber.try_recv().is_ok()
    });
    assert!((1.0..2.0).contains(&gateway.metric("listener_accepted_total")));
}

#[test]
fn report_tells_devices_apart_by_an_http_query_unless_the_route_has_a_key() {
    for (key, filtered) in [("", 1), ("ordering_key = '{topic}'", 2)] {
        let socket = TcpListener::bind(free_address()).unwrap();
        let url = format!("url = 'http://{}'", socket.local_addr().unwrap());
        let to = "{ broker = 'b', path = '/set?id={json.id}&on={json.on}' }";
        let keys = format!("{to}\nreport.on_change = 'json.on'\n{key}");
        let gateway = start_with_destination(&url, &keys);
        let mut client = gateway.client("device");
        for (packet_id, id) in (1..).zip([7, 8, 8]) {
            let payload = format!(r#"{{"id":{id},"on":true}}"#);
            publish(&mut client, packet_id, payload.as_bytes());
        }
        wait_until(|| gateway.get("routes/out")["received"] == 3);
        wait_until(|| gateway.get("routes/out")["filtered"].as_u64() >= Some(filtered));
        assert_eq!(gateway.get("routes/out")["filtered"], filtered, "{key}");
    }
}

#[test]
fn reading_in_an_http_query_does_not_hide_a_change() {
    for on_change in ["payload", "json.on"] {
        let socket = TcpListener::bind(free_address()).unwrap();
        let url = format!("url = 'http://{}'", socket.local_addr().unwrap());
        let to = "{ broker = 'b', path = '/set?on={json.on}&level={json.level}' }";
        let keys = format!("{to}\nreport.on_change = '{on_change}'");
        let gateway = start_with_destination(&url, &keys);
        let mut client = gateway.client("device");
        for (packet_id, level) in (1..).zip([80, 0, 80, 80]) {
            let payload = format!(r#"{{"on":{},"level":{level}}}"#, level > 0);
            publish(&mut client, packet_id, payload.as_bytes());
        }
        wait_until(|| gateway.get("routes/out")["received"] == 4);
        wait_until(|| gateway.get("routes/out")["filtered"] != 0);
        assert_eq!(gateway.get("routes/out")["filtered"], 1, "{on_change}");
    }
}
