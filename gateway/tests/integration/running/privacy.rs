//! Tests of what other users of the machine can read, and make the gateway do.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use axum::http::StatusCode;
use weida_testkit::http_request;

use crate::common::queues::{Hub, new_peer};
use crate::common::running::{BlockingGateway, MqttStream, TIMEOUT, wait_until};

/// Is in every text of the gateway but the names of its routes, brokers, listeners and queues.
const MARKER: &str = "zq7marker";

/// Returns tables in which each `@@` is the marker. The HTTP server at `server` rejects everything.
fn marked_tables(server: SocketAddr) -> String {
    let tables = format!(
        "[[listener]]\nname = 'devices'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'\nauth = ['anonymous']
        [[listener]]\nname = 'local'\nprotocol = 'mqtt'\nbind = 'unix:@@.sock'\nauth = ['anonymous']
        mqtt.group = 'local'
        [[acl]]\nprincipals = ['anonymous']\npublish = ['@@/#']\nsubscribe = ['@@/#']
        listener = 'devices'
        [[peer]]\nname = '@@'\nkey = 'sha256:{key}'\ngroups = ['sites', '@@']
        [[broker]]\nname = 'hook'\nurl = 'http://{server}/@@'\nhttp.headers = {{ X-Tenant = '@@' }}
        [[broker]]\nname = 'down'\nurl = 'amqp://127.0.0.1:1/@@'\nusername = '@@'
        password_file = '@@.password'
        [[route]]\nname = 'up'\nfrom = {{ listener = 'devices', topic = '@@/#' }}\nto.broker = 'hook'
        lookup.keys = {{ a = '@@' }}\ntransform = '\"@@\" + lookup.keys.a'
        dead_letter.max_attempts = 1
        [[route]]\nname = 'waiting'\nfrom = {{ listener = 'devices', topic = '@@/#' }}
        to = {{ broker = 'down', queue = '@@' }}
        [[route]]\nname = 'live'\nfrom = {{ listener = 'devices', topic = '@@/#' }}\nto.weida = '/@@'
        [[route]]\nname = 'kept'\nfrom = {{ listener = 'devices', topic = '@@/#' }}
        to = {{ weida = '/events', pattern = 'subscriptions' }}
        [[route]]\nname = 'off'\nenabled = false\nfrom = {{ listener = 'devices', topic = '@@' }}
        to.broker = 'hook'\n",
        key = "ab".repeat(32)
    );
    tables.replace("@@", MARKER)
}

/// Returns the event stream of the admin address from its start, up to the first rates.
fn first_events(address: SocketAddr) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(
        stream,
        "GET /api/v1/events HTTP/1.0\r\nlast-event-id: 0\r\n\r\n"
    )
    .unwrap();
    let mut text = String::new();
    let mut buffer = [0; 4096];
    while !(text.contains("event: rates") && text.ends_with("\n\n")) {
        let count = stream.read(&mut buffer).unwrap();
        assert!(count > 0, "{text}");
        text += &String::from_utf8_lossy(&buffer[..count]);
    }
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_address_shows_only_names_states_and_counters_without_a_token() {
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tables = marked_tables(server.local_addr().unwrap());
    let reject = axum::Router::new().fallback(async || (StatusCode::BAD_REQUEST, MARKER));
    let mut servers = tokio::task::JoinSet::new();
    servers.spawn(axum::serve(server, reject).into_future());
    let password_file = format!("{MARKER}.password");
    let hub = Hub::run_with(&tables, |gateway| {
        gateway.write(&password_file, MARKER);
        gateway.edit("[gateway]", &format!("[gateway]\nname = '{MARKER}'"));
    });
    let gateway = hub.gateway.started();
    let _consumer = hub
        .try_consumer(new_peer(), "/events", Some(MARKER))
        .await
        .unwrap();
    let stream = TcpStream::connect(gateway.address("devices").await);
    let mut client = MqttStream::new(stream.unwrap());
    assert_eq!(client.connect(MARKER), 0);
    // The ACL allows the first topic, and not the second.
    for topic in [format!("{MARKER}/a"), format!("a/{MARKER}")] {
        let head = [0, u8::try_from(topic.len()).unwrap()];
        client.send(
            0x32,
            &[&head, topic.as_bytes(), b"\0\x01\0", MARKER.as_bytes()].concat(),
        );
        client.receive(0x40);
    }
    std::fs::remove_file(gateway.path(&password_file)).unwrap();
    gateway
        .wait_for_page("/metrics", &password_file, TIMEOUT)
        .await;
    for resource in [
        "config",
        "routes",
        "brokers",
        "listeners",
        "topology",
        "queues",
        "sites",
        "sessions",
        "refusals",
        "deadletters",
    ] {
        gateway
            .wait_for_page(&format!("/api/v1/{resource}"), MARKER, TIMEOUT)
            .await;
    }

    let address = gateway.admin_address();
    let document = serde_json::to_value(weida_gateway::admin::description()).unwrap();
    let session = gateway.get("sessions").await["items"][0]["number"].to_string();
    let names = [
        "up", "waiting", "live", "off", "hook", "down", "local", "up.0", &session,
    ];
    let mut answered = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        let targets =
            BTreeSet::from(names.map(|name| path.replace("{name}", name).replace("{id}", name)));
        for method in operations
            .as_object()
            .unwrap()
            .keys()
            .map(|method| method.to_uppercase())
        {
            for target in &targets {
                let (status, body) = if path == "/api/v1/events" {
                    (200, first_events(address))
                } else {
                    http_request(address, &method, target, None).await.unwrap()
                };
                assert!(!body.contains(MARKER), "{method} {target}: {body}");
                if status != 403 {
                    answered.insert(format!("{method} {}", path.replace("/api/v1/", "")));
                }
            }
        }
    }
    let public = "/availablez /livez /metrics /readyz brokers brokers/{name} events history listeners \
                  listeners/{name} queues routes routes/{name} status topology";
    assert_eq!(
        answered,
        public
            .split(' ')
            .map(|path| format!("GET {path}"))
            .collect()
    );

    let route = weida_testkit::http_get(&gateway.admin, "/api/v1/routes/up").await;
    assert!(
        route.contains(r#""dead_letters":1"#) && route.contains(r#""state":"#),
        "{route}"
    );
    let metrics = weida_testkit::http_get(&gateway.admin, "/metrics").await;
    let alarm = r#"alarm{code="files_rejected",severity="warning",subject="(others)"} 1"#;
    assert!(metrics.contains(alarm), "{metrics}");
}

#[test]
fn name_that_looks_like_advice_is_logged_and_shown_as_it_was_sent() {
    let mut gateway = BlockingGateway::new(
        "[[credential]]\nfile = 'users'
        [[listener]]\nname = 'mqtt'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'\nauth = ['password']",
    );
    gateway.write("users", "");
    gateway.start();
    let name = "`weida-gateway bans --config x`";
    assert_ne!(gateway.dial().log_in(0xC2, &["id", name, "wrong"]), 0);
    wait_until(|| {
        gateway
            .log()
            .iter()
            .any(|line| line.to_string().contains(name))
    });
    wait_until(|| gateway.get("refusals").to_string().contains(name));
}
