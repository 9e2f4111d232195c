//! Incidents at brokers.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use weida_testkit::raw_mqtt::{Client, encode_string, packet};
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, TcpRelay, TestCa, free_address, free_port, mosquitto,
};

use super::drill::{Drill, broker, gateway_at, route_from, route_to};
use crate::common::sites::{expect_status, send};

/// Returns a broker with the name of its protocol, and a route to it.
fn destination(protocol: &str, url: &str, keys: &str) -> String {
    let place = match protocol {
        "amqp091" => "to.exchange = 'amq.topic'",
        "amqp10" => "to.address = '/exchanges/amq.topic/a'",
        "kafka" => "to.topic = 'a'",
        "postgres" => "to.table = 'a'",
        _ => "",
    };
    broker(protocol, url, &format!("protocol = '{protocol}'\n{keys}")) + &route_to(protocol, place)
}

async fn expect_all_down(drill: &Drill<'_>, gateway: &Gateway, texts: [&str; 2]) {
    let status = gateway.get("status").await;
    for broker in status["brokers"].as_array().unwrap() {
        let alarm = ["broker_down", broker["name"].as_str().unwrap()];
        drill.expect_alarm(gateway, alarm, ["", texts[1]]).await;
    }
    drill.expect(gateway, ["broker_down", "mqtt"], texts).await;
}

pub(super) async fn wrong_password(drill: Drill<'_>) {
    let folder = drill.servers.folder.path();
    let mut command = tokio::process::Command::new("mosquitto_passwd");
    command.args(["-c", "-b", "users", "guest", "guest"]);
    assert!(
        command
            .current_dir(folder)
            .status()
            .await
            .unwrap()
            .success()
    );
    let port = free_port();
    let _mosquitto = mosquitto::start(folder, port, "password_file users\n").await;
    let nats = NatsServer::start_with(
        NatsVersion::Current,
        "authorization { user: guest, password: guest }",
    )
    .await;
    let amqp = format!("amqp://127.0.0.1:{}", drill.servers.rabbit().await.port);
    let brokers = [
        ("mqtt", format!("mqtt://127.0.0.1:{port}")),
        ("nats", nats.url()),
        ("amqp091", amqp.clone()),
        ("amqp10", amqp),
    ];
    let login = "username = 'guest'\npassword = 'mistyped'";
    let tables = brokers
        .map(|(protocol, url)| destination(protocol, &url, login))
        .concat();
    let gateway = drill.gateway(&tables).start().await;
    expect_all_down(&drill, &gateway, ["rejected the login", "password"]).await;
    gateway
        .reload_with(&tables, &tables.replace("mistyped", "guest"))
        .await;
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn dns_failure(drill: Drill<'_>) {
    // No resolver is asked for a name with so long a label, so the test needs no network.
    let host = format!("{}.invalid:1", "a".repeat(64));
    let brokers = [
        ("mqtt", "mqtt", ""),
        ("amqp091", "amqps", ""),
        ("amqp10", "amqp", ""),
        ("nats", "nats", ""),
        ("kafka", "kafka", ""),
        ("postgres", "postgres", "username = 'a'"),
        ("http", "http", ""),
        ("zmq", "tcp", "pattern = 'push'"),
    ];
    let mut tables = brokers
        .map(|(protocol, scheme, keys)| destination(protocol, &format!("{scheme}://{host}"), keys))
        .concat();
    tables += &format!(
        "[[route]]\nname = 'up'\nfrom = {{ listener = 'devices', topic = 'up' }}
        to.weida = 'weida://sha256:{}@{host}/up'",
        "1".repeat(64)
    );
    let gateway = drill.gateway(&tables).start().await;
    expect_all_down(&drill, &gateway, ["host name not found", "DNS"]).await;
    drill
        .expect_alarm(&gateway, ["route_stuck", "up"], ["unreachable", "DNS"])
        .await;
    gateway
        .reload_with(&tables, &destination("mqtt", &drill.mosquitto_url(), ""))
        .await;
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn expired_certificate(drill: Drill<'_>) {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let ca = TestCa::new().unwrap();
    let trust = format!("tls.ca_file = '{}'", ca.write_to(folder).unwrap().display());
    let expired = ca.expired_server("127.0.0.1").unwrap();
    let (cert, key) = expired.write_to(folder, "old").unwrap();
    let tls = format!(
        "tls {{ cert_file: '{}', key_file: '{}' }}",
        cert.display(),
        key.display()
    );
    let nats = NatsServer::start_with(NatsVersion::Current, &tls).await;
    let port = free_port();
    let settings = "allow_anonymous true\ncertfile old.pem\nkeyfile old.key\n";
    let server = mosquitto::start(folder, port, settings).await;
    let secure = |(protocol, scheme, port)| {
        destination(protocol, &format!("{scheme}://127.0.0.1:{port}"), &trust)
    };
    // The handshake fails before the protocol matters.
    let others = [
        ("amqp091", "amqps", port),
        ("amqp10", "amqps", port),
        ("kafka", "kafkas", port),
        ("http", "https", port),
        ("nats", "tls", nats.port),
    ];
    let others = others.map(secure).concat();
    let gateway = drill
        .gateway(&(secure(("mqtt", "mqtts", port)) + &others))
        .start()
        .await;
    expect_all_down(&drill, &gateway, ["has expired", "Renew the certificate"]).await;
    assert!(!gateway.get("status").await.to_string().contains("tls.pin"));
    gateway.reload_with(&others, "").await;
    drop(server);
    ca.server(&["127.0.0.1"])
        .unwrap()
        .write_to(folder, "new")
        .unwrap();
    let _server = mosquitto::start(folder, port, &settings.replace("old", "new")).await;
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn expiring_client_certificate(drill: Drill<'_>) {
    let folder = drill.servers.folder.path();
    let ca = TestCa::new().unwrap();
    ca.server(&["127.0.0.1"])
        .unwrap()
        .write_to(folder, "server")
        .unwrap();
    let port = free_port();
    let settings = "allow_anonymous true\ncertfile server.pem\nkeyfile server.key\n";
    let _server = mosquitto::start(folder, port, settings).await;
    let tls = "tls = { ca_file = 'ca', cert_file = 'cert', key_file = 'key' }";
    let builder = drill.gateway(&destination(
        "mqtt",
        &format!("mqtts://127.0.0.1:{port}"),
        tls,
    ));
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = |days: u64| {
        let mut params = rcgen::CertificateParams::default();
        params.not_after = (SystemTime::now() + Duration::from_hours(24 * days)).into();
        params.self_signed(&key).unwrap().pem()
    };
    builder.write("ca", ca.pem());
    builder.write("key", &key.serialize_pem());
    builder.write("cert", &certificate(3));
    let gateway = builder.start().await;
    drill
        .expect(
            &gateway,
            ["certificate_ends", "broker.mqtt"],
            ["within 7 days", "Renew"],
        )
        .await;
    gateway.write("cert", &certificate(90));
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn no_permission_to_publish(drill: Drill<'_>) {
    let folder = drill.servers.folder.path();
    std::fs::write(folder.join("acl"), "topic read #\n").unwrap();
    let port = free_port();
    let server = mosquitto::start(folder, port, "allow_anonymous true\nacl_file acl\n").await;
    let gateway = drill
        .gateway(&destination(
            "mqtt",
            &format!("mqtt://127.0.0.1:{port}"),
            "",
        ))
        .start()
        .await;
    drill.expect_healthy(&gateway).await;
    let mut client = Client::connect(gateway.mqtt_port, "").await;
    client.send(&packet(0x32, b"\0\x04mqtt\0\x01a")).await;
    tokio::join!(
        drill.expect(
            &gateway,
            ["route_failing", "mqtt"],
            ["NotAuthorized", "permission"]
        ),
        drill.expect(
            &gateway,
            ["dead_letters_new", "mqtt"],
            ["1 (", "dead replay mqtt"]
        ),
    );
    drop(server);
    let _server = mosquitto::start(folder, port, mosquitto::ANONYMOUS).await;
    gateway
        .request("POST", "deadletters:replay?route=mqtt")
        .await;
    // The route is failing until more messages have succeeded than failed.
    client.send(&packet(0x32, b"\0\x04mqtt\0\x02b")).await;
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn no_permission_to_subscribe(drill: Drill<'_>) {
    let users = "no_auth_user: a
        authorization { users: [{ user: a, permissions: { subscribe: { deny: orders } } }] }";
    let mut nats = NatsServer::start_with(NatsVersion::Current, users).await;
    // Mosquitto's `acl_file` grants every subscription, and withholds the messages.
    let strict = gateway_at(free_address(), "");
    strict.edit("subscribe = ['#']", "subscribe = ['other']");
    let strict = strict.start().await;
    let tables = broker("nats", &nats.url(), "")
        + &route_from("nats", "subject = 'orders'")
        + &broker("mqtt", &format!("mqtt://{}", strict.mqtt_address()), "")
        + &route_from("mqtt", "topic = 'orders'");
    let gateway = drill.gateway(&tables).start().await;
    for route in ["from-nats", "from-mqtt"] {
        drill
            .expect(
                &gateway,
                ["route_failing", route],
                ["orders", "the permission"],
            )
            .await;
    }
    nats.reload(&users.replace("orders", "other")).await;
    strict.reload_with("'other'", "'orders'").await;
    // The gateway would try again after a minute.
    for broker in ["nats", "mqtt"] {
        gateway
            .request("POST", &format!("brokers/{broker}:reconnect"))
            .await;
    }
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn deleted_queue(drill: Drill<'_>) {
    let rabbit = drill.servers.rabbit().await;
    let client = rabbit.client().await;
    client.exchange("orders", "#").await;
    client.queue("jobs").await;
    let url = format!("amqp://127.0.0.1:{}", rabbit.port);
    let login = "username = 'guest'\npassword = 'guest'\n";
    let tables = broker("rabbit", &url, login)
        + &route_from("rabbit", "queue = 'orders'")
        + &broker("amqp10", &url, &format!("{login}protocol = 'amqp10'"))
        + &route_from("amqp10", "address = '/queues/jobs'");
    let mut gateway = drill.gateway(&tables).start().await;
    drill.expect_healthy(&gateway).await;
    client.delete("orders").await;
    client.delete("jobs").await;
    let alarm = ["source_recreated", "from-rabbit"];
    drill
        .expect(&gateway, alarm, ["was deleted", "Bind the queue"])
        .await;
    drill
        .expect(
            &gateway,
            ["route_failing", "from-amqp10"],
            ["jobs", "Create the missing"],
        )
        .await;
    client.queue("jobs").await;
    gateway.stop().await;
    gateway.restart().await;
    drill
        .expect(&gateway, alarm, ["was deleted", "Bind the queue"])
        .await;
    client.put("orders", "1").await;
    drill.expect_healthy(&gateway).await;
}

async fn request(nats: &NatsServer, subject: &'static str, body: Option<Value>) {
    let client = async_nats::connect(nats.url()).await.unwrap();
    let body = body.map(|body| body.to_string()).unwrap_or_default();
    let reply = client.request(subject, body.into()).await.unwrap();
    let reply: Value = serde_json::from_slice(&reply.payload).unwrap();
    assert!(reply["error"].is_null(), "{reply}");
}

async fn create_stream(nats: &NatsServer) {
    let stream = json!({ "name": "PLANT", "subjects": ["plant"], "max_msgs": 2 });
    request(nats, "$JS.API.STREAM.CREATE.PLANT", Some(stream)).await;
}

async fn read_stream(drill: &Drill<'_>) -> (NatsServer, Gateway) {
    let nats = NatsServer::start(NatsVersion::Current).await;
    create_stream(&nats).await;
    let tables = broker("nats", &nats.url(), "") + &route_from("nats", "stream = 'PLANT'");
    let gateway = drill.gateway(&tables).start().await;
    request(&nats, "plant", None).await;
    expect_status(&gateway, r#""received":1"#).await;
    (nats, gateway)
}

pub(super) async fn deleted_stream(drill: Drill<'_>) {
    let (nats, gateway) = read_stream(&drill).await;
    request(&nats, "$JS.API.STREAM.DELETE.PLANT", None).await;
    drill
        .expect(
            &gateway,
            ["route_stuck", "from-nats"],
            ["stream does not exist", "Create the missing"],
        )
        .await;
    create_stream(&nats).await;
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn loss_at_the_source(drill: Drill<'_>) {
    let (nats, mut gateway) = read_stream(&drill).await;
    drill.expect_healthy(&gateway).await;
    gateway.stop().await;
    for _ in 0..5 {
        request(&nats, "plant", None).await;
    }
    gateway.restart().await;
    drill
        .expect(
            &gateway,
            ["source_gap", "from-nats"],
            ["PLANT", "keep them longer"],
        )
        .await;
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn slow_destination(drill: Drill<'_>) {
    let relay = TcpRelay::start(([127, 0, 0, 1], drill.servers.mosquitto).into(), 0)
        .await
        .unwrap();
    relay.faults(|faults| faults.line_rate = Some(16_000));
    let gateway = drill
        .gateway(&destination(
            "mqtt",
            &format!("mqtt://{}", relay.addr()),
            "",
        ))
        .start()
        .await;
    send(&gateway, "mqtt", "first").await;
    let mut client = Client::connect(gateway.mqtt_port, "").await;
    for id in 1..=250 {
        let body = [encode_string("mqtt"), vec![0, id], vec![0; 8000]];
        client.send(&packet(0x32, &body.concat())).await;
    }
    drill
        .expect(
            &gateway,
            ["messages_waiting", "mqtt"],
            ["has waited", "Speed up"],
        )
        .await;
    relay.restore();
    relay.cut();
    drill.expect_healthy(&gateway).await;
}

pub(super) async fn shared_id_at_a_broker(drill: Drill<'_>) {
    let keys = "mqtt = { client_id = 'bridge-7', version = '3.1.1' }";
    let tables = destination("mqtt", &drill.mosquitto_url(), keys);
    let gateway = drill.gateway(&tables).start().await;
    let copy = gateway_at(free_address(), &tables).start().await;
    drill
        .expect(
            &gateway,
            ["client_id_shared", "mqtt"],
            ["bridge-7", "its own ID"],
        )
        .await;
    drop(copy);
    drill.expect_healthy(&gateway).await;
}
