use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::AnySpec;
use weida_bridge::config::Secret;
use weida_bridge::metrics::{self as names, MetricsScope};
use weida_bridge::pressure::Level;
use weida_bridge::status::{BrokerState, BrokerStatus};
use weida_bridge::{ConnectionState, Envelope, GatewayId, MemoryFabric, Outcome, Topic};
use weida_core::Fingerprint;

use self::adapter::{SLASHES, Script};
use super::*;
use crate::config::{Config, Input, load};
use crate::persistence::Kept;
use crate::topology::route::{FanOut, RouteHandle, TopicDrops};
use crate::topology::state::ComponentEntry;

const FILE: &str = r##"
[gateway]
data_dir = "data"
[[listener]]
name = "devices"
protocol = "fake"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[broker]]
name = "b"
url = "fake://localhost"
[[route]]
name = "up"
from = { listener = "devices", topics = ["plant/#"] }
to = { broker = "b" }
"##;

fn config() -> Config {
    config_of(FILE)
}

fn config_of(text: &str) -> Config {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    std::fs::write(&file, text).unwrap();
    let input = Input {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: adapter::adapters(),
    };
    load(&input)
        .unwrap_or_else(|report| panic!("{}", report.to_text(false)))
        .0
}

fn state() -> Arc<State> {
    state_of(&config(), None)
}

/// Returns the state of a process whose components are not open yet.
fn state_of(config: &Config, kept: Option<&Kept>) -> Arc<State> {
    let key = Fingerprint::of_spki(b"k");
    let state = State::new("plant-7".into(), key, MetricsScope::default());
    let route = RouteHandle::detached(config.routes[0].clone(), GatewayId([1; 8]), kept);
    state.set_routes(vec![route]);
    state.configure(config);
    state.reloads().begin(Arc::clone(&config.loaded));
    state
}

/// Adds the components of [`FILE`], and returns their script and the broker's status.
fn open_components(state: &State) -> (Arc<Script>, BrokerStatus) {
    let cx = MemoryFabric::new().context();
    let entry = |spec: &AnySpec| ComponentEntry {
        name: spec.name().into(),
        adapter: spec.adapter.clone(),
        handle: spec.build(cx.clone()).now_or_never().unwrap().unwrap().0,
        status: cx.status.clone(),
    };
    state.set_components(config().components.iter().map(entry).collect());
    (cx.shared(), cx.status)
}

#[test]
fn gateway_14_a_stuck_route_bad_files_and_a_failing_store_are_alarms() {
    let (state, now) = (state(), tokio::time::Instant::now());
    let (script, broker) = open_components(&state);
    let connection = broker.connection();
    connection.set_connected(None);
    let alarms = |seconds| {
        state.look(now + Duration::from_secs(seconds));
        let all = state.pulse().alarms().into_iter();
        all.map(|alarm| alarm.code).collect::<Vec<_>>()
    };
    let sink = state.routes()[0].ends().sink().unwrap();
    sink.set_state(ConnectionState::Reconnecting("refused".into()));
    assert!(alarms(0).is_empty() && alarms(59).is_empty());
    assert_eq!(alarms(61), ["route_stuck"]);
    sink.set_state(ConnectionState::Connected);
    state.reloads().looked(false);
    script.store_fails.store(true, Ordering::Relaxed);
    assert_eq!(alarms(62), ["files_rejected", "sessions_not_kept"]);
}

#[test]
fn a_broker_that_stays_disconnected_is_an_alarm() {
    let state = state();
    let connection = open_components(&state).1.connection();
    connection.set(BrokerState::Connecting, Some("refused".into()));
    let now = tokio::time::Instant::now();
    state.look(now + Duration::from_secs(30));
    assert_eq!(state.pulse().alarms(), []);
    state.look(now + Duration::from_secs(60));
    let alarm = &state.pulse().alarms()[0];
    assert_eq!(
        [&alarm.code, &alarm.subject, &alarm.message],
        ["broker_down", "b", "refused"]
    );
}

#[test]
fn no_error_remains_after_a_first_connection_that_succeeds() {
    let state = state();
    let connection = open_components(&state).1.connection();
    let sink = state.routes()[0].ends().sink().unwrap();
    sink.set_state(ConnectionState::Reconnecting(
        "the broker was not reached yet".into(),
    ));
    state.look(tokio::time::Instant::now());
    connection.set_connected(None);
    sink.set_state(ConnectionState::Connected);
    let status = serde_json::to_string(&Status::of(&state)).unwrap();
    assert!(!status.contains("not reached"), "{status}");
}

#[test]
fn routes_show_their_definition_even_if_disabled() {
    let disabled = r#"
[[route]]
name = "later"
enabled = false
from = { listener = "devices", topics = ["office/#"] }
to = { broker = "b" }
"#;
    let state = state_of(&config_of(&format!("{FILE}{disabled}")), None);
    let server = Admin::start(&admin(Some("secret"), false), state).unwrap();
    let request = |method, path| {
        let (code, body) = ask(
            server.address(),
            method,
            path,
            "authorization: Bearer secret\r\n",
        );
        (
            code,
            serde_json::from_str::<serde_json::Value>(&body).unwrap(),
        )
    };
    let (_, page) = request("GET", "/api/v1/routes");
    assert_eq!(
        page["items"][0]["definition"],
        serde_json::json!({
            "name": "up",
            "from": { "listener": "devices", "topics": ["plant/#"] },
            "to": { "broker": "b" },
        })
    );
    let (code, later) = request("GET", "/api/v1/routes/later");
    assert_eq!((code, &later["state"]), (200, &"disabled".into()));
    assert_eq!(later, page["items"][1]);
    assert_eq!(
        request("POST", "/api/v1/routes/later:pause").1["code"],
        "disabled"
    );
}

fn admin(token: Option<&str>, metrics_auth: bool) -> config::Admin {
    config::Admin {
        bind: "127.0.0.1:0".parse().unwrap(),
        token: token.map(Secret::new),
        metrics_auth,
        dashboard: true,
        socket: None,
        tls: None,
        client_role: Role::Admin,
    }
}

fn get(address: SocketAddr, path: &str, header: &str) -> (u16, String) {
    ask(address, "GET", path, header)
}

fn ask(address: SocketAddr, method: &str, path: &str, header: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(10)))
        .unwrap();
    let request =
        format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{header}\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let code = answer.split(' ').nth(1).unwrap().parse().unwrap();
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    (code, body.to_owned())
}

/// Ready follows the start and the drain, and says what is missing.
#[test]
fn gateway_7_2_readyz_follows_the_life_of_the_process() {
    let state = state();
    let server = Admin::start(&admin(None, false), Arc::clone(&state)).unwrap();
    let ready = |path| get(server.address(), path, "");
    let (code, body) = ready("/readyz");
    assert_eq!(code, 503);
    assert!(body.contains("not all listeners are bound"), "{body}");
    let (script, _) = open_components(&state);
    assert_eq!(ready("/readyz").0, 503);
    state.set_ready();
    assert_eq!(ready("/readyz").0, 200);
    let (code, body) = ready("/readyz?verbose");
    let page: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(code, 200);
    assert_eq!(page["checks"]["draining"], "ok");
    assert_eq!(
        page["status"],
        serde_json::Value::Null,
        "the status requires a token"
    );
    script.store_fails.store(true, Ordering::Relaxed);
    let (code, body) = ready("/readyz");
    assert_eq!((code, body.contains("the store cannot write")), (503, true));
    script.store_fails.store(false, Ordering::Relaxed);
    assert_eq!(ready("/readyz").0, 200);
    let pressure = weida_bridge::Pressure::default();
    state.set_pressure(pressure.clone());
    for (level, code) in [(Level::Full, 503), (Level::High, 200)] {
        pressure.set(level);
        assert_eq!(ready("/readyz").0, code, "{level:?}");
    }
    state.set_draining();
    let (code, body) = ready("/readyz");
    assert_eq!((code, body.contains("draining")), (503, true));
    assert_eq!(ready("/livez").0, 200, "a draining gateway is live");
}

#[test]
fn gateway_4_status_is_one_page() {
    let state = state();
    let server = Admin::start(&admin(None, false), state).unwrap();
    let (code, body) = get(server.address(), "/api/v1/status", "");
    let page: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(code, 200);
    assert_eq!(page["schema"], 1);
    assert_eq!(page["name"], "plant-7");
    assert_eq!(page["state"], "starting");
    assert_eq!(page["routes"][0]["name"], "up");
    assert_eq!(page["routes"][0]["difference"], 0);
    assert_eq!(get(server.address(), "/nothing", "").0, 404);
}

/// Every series of a configured object is there before anything happened, with 0, under its listed name.
#[test]
fn gateway_6_all_series_exist_from_the_start() {
    let state = state();
    let text = state.render_metrics().unwrap();
    for line in [
        r#"weida_gateway_route_received_total{route="up"} 0"#,
        r#"weida_gateway_route_dropped_total{route="up",cause="queue_full"} 0"#,
        r#"weida_gateway_route_copies_dropped_total{route="up",cause="declined"} 0"#,
        r#"weida_gateway_route_retries_total{route="up",cause="disconnected"} 0"#,
        r#"weida_gateway_route_duplicates_possible_total{route="up"} 0"#,
        r#"weida_gateway_route_conservation_difference{route="up"} 0.0"#,
        r#"weida_gateway_route_state{route="up",state="idle"} 1.0"#,
        r#"weida_gateway_route_state{route="up",state="broken"} 0.0"#,
        r#"weida_gateway_route_latency_seconds_count{route="up"} 0"#,
        r#"weida_gateway_loop_suppressed_total{route="up",how="via"} 0"#,
        "weida_gateway_ready 0.0",
    ] {
        assert!(
            text.lines().any(|have| have == line),
            "missing: {line}\n{text}"
        );
    }
    for cause in weida_bridge::DropCause::ALL {
        let series = format!(
            r#"route_dropped_total{{route="up",cause="{}"}} 0"#,
            cause.as_str()
        );
        assert!(text.contains(&series), "{series}");
    }
    assert!(text.ends_with("# EOF\n"));
}

/// No name of ours stands on the page that the list of names does not hold.
#[test]
fn gateway_6_only_listed_names_are_scraped() {
    let text = state().render_metrics().unwrap();
    let mut seen = 0;
    for line in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let stem = line.split(' ').next().unwrap();
        if !stem.starts_with(names::PREFIX) {
            assert!(stem.starts_with("process_"), "{stem}");
            continue;
        }
        seen += 1;
        assert!(
            names::ALL
                .iter()
                .any(|metric| metric.name.trim_end_matches("_total") == stem),
            "{stem}"
        );
    }
    assert!(seen > 25, "{seen} families");
}

/// Sends a message of 10 bytes through a route. The sink answers `first`, and accepts the retry
/// 3 ms later.
async fn deliver_after(route: &RouteHandle, first: Outcome) {
    let (mut source, mut sink) = (route.ends().source(), route.ends().sink().unwrap());
    let (topic, now) = (Topic::new(&SLASHES, "a"), tokio::time::Instant::now());
    source.push(None, Envelope::new(topic, vec![0; 10].into(), now));
    source.acks(&mut Vec::new()).await;
    let mut deliveries = Vec::new();
    sink.recv_many(&mut deliveries, 1).await;
    sink.complete([(deliveries[0].id, first)]);
    tokio::time::sleep(Duration::from_millis(3)).await;
    sink.retry_now();
    sink.recv_many(&mut deliveries, 1).await;
    sink.complete([(deliveries[1].id, Outcome::Accepted)]);
}

/// What a route counts is what the page shows.
#[tokio::test(start_paused = true)]
async fn gateway_6_counts_are_shown() {
    let state = state();
    let route = Arc::clone(&state.routes()[0]);
    deliver_after(&route, Outcome::Unavailable).await;
    let dropped = Outcome::Dropped(weida_bridge::DropCause::QueueFull);
    route.engine().discard(5, &dropped);
    let text = state.render_metrics().unwrap();
    for line in [
        r#"weida_gateway_route_received_total{route="up"} 2"#,
        r#"weida_gateway_route_received_bytes_total{route="up"} 15"#,
        r#"weida_gateway_route_delivered_bytes_total{route="up"} 10"#,
        r#"weida_gateway_route_dropped_total{route="up",cause="queue_full"} 1"#,
        r#"weida_gateway_route_retries_total{route="up",cause="refused"} 1"#,
        r#"weida_gateway_route_latency_seconds_bucket{route="up",le="0.0025"} 0"#,
        r#"weida_gateway_route_latency_seconds_bucket{route="up",le="0.005"} 1"#,
        r#"weida_gateway_route_latency_seconds_bucket{route="up",le="+Inf"} 1"#,
        r#"weida_gateway_route_latency_seconds_sum{route="up"} 0.003"#,
    ] {
        let found = text.lines().any(|have| {
            // Labels of a histogram may stand in either order.
            have == line
                || have
                    == line
                        .replace(r#"{route="up",le="#, r#"{le="#)
                        .replace("} ", r#",route="up"} "#)
        });
        assert!(found, "missing: {line}\n{text}");
    }
}

/// With a token the API asks for it, and the probes only when told to.
#[test]
fn gateway_4_the_token_guards_the_api() {
    let bearer = "authorization: Bearer secret\r\n";
    let open = Admin::start(&admin(Some("secret"), false), state()).unwrap();
    assert_eq!(get(open.address(), "/metrics", "").0, 200);
    assert_eq!(get(open.address(), "/api/v1/status", "").0, 401);
    assert_eq!(
        get(
            open.address(),
            "/api/v1/status",
            "authorization: Bearer Secret\r\n"
        )
        .0,
        401
    );
    assert_eq!(get(open.address(), "/api/v1/status", bearer).0, 200);
    let shut = Admin::start(&admin(Some("secret"), true), state()).unwrap();
    assert_eq!(get(shut.address(), "/metrics", "").0, 401);
    assert_eq!(get(shut.address(), "/livez", "").0, 401);
    assert_eq!(get(shut.address(), "/metrics", bearer).0, 200);
}

/// 64 connections that say nothing do not stop the process from answering: the next one hears 503, and places come back.
#[test]
fn gateway_10_one_connection_too_many_is_answered_503() {
    let server = Admin::start(&admin(None, false), state()).unwrap();
    let mut held: Vec<_> = (0..MAX_CONNECTIONS)
        .map(|_| TcpStream::connect(server.address()).unwrap())
        .collect();
    // Connections are accepted in the order they came, so when this one is answered all others have a place.
    assert_eq!(get(server.address(), "/livez", "").0, 503);
    held.pop();
    let begun = tokio::time::Instant::now();
    while get(server.address(), "/livez", "").0 != 200 {
        assert!(
            begun.elapsed() < Duration::from_secs(10),
            "the permit was not released"
        );
    }
}

/// The thread ends with its owner, and the address is free again.
#[test]
fn gateway_7_3_the_admin_thread_ends_with_its_owner() {
    let server = Admin::start(&admin(None, false), state()).unwrap();
    let address = server.address();
    let _silent = TcpStream::connect(address).unwrap();
    drop(server);
    let again = config::Admin {
        bind: address,
        token: None,
        metrics_auth: false,
        dashboard: true,
        socket: None,
        tls: None,
        client_role: Role::Admin,
    };
    assert!(Admin::start(&again, state()).is_ok());
}

/// Half a request gives its place back soon: a probe is kept out for moments, not for the life of a connection.
#[test]
fn gateway_10_half_requests_do_not_keep_a_probe_out() {
    let server = Admin::start(&admin(None, false), state()).unwrap();
    let halves: Vec<_> = (0..MAX_CONNECTIONS)
        .map(|_| {
            let mut stream = TcpStream::connect(server.address()).unwrap();
            stream.write_all(b"GET /livez HTTP/1.1\r\nhost: ").unwrap();
            stream
        })
        .collect();
    // Each of them hears that its time is over; nobody has to leave first.
    for mut stream in halves {
        stream
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        let mut rest = Vec::new();
        let _: std::io::Result<usize> = stream.read_to_end(&mut rest);
        assert!(!rest.starts_with(b"HTTP/1.1 200"));
    }
    assert_ne!(get(server.address(), "/readyz", "").1, "");
}

/// Every page with every credential: who hears what. The probes want the token only when they are told to.
#[test]
fn gateway_4_each_page_answers_each_credential() {
    const CREDENTIALS: [&str; 6] = [
        "",
        "authorization: Bearer wrong\r\n",
        "authorization: Basic c2VjcmV0\r\n",
        "authorization: secret\r\n",
        "authorization: Bearer secret\r\nauthorization: Bearer secret\r\n",
        "authorization: Bearer secret\r\n",
    ];
    let rows: [(&str, Option<&str>, bool, [u16; 6]); 14] = [
        ("/", Some("secret"), true, [200; 6]),
        ("/livez", None, false, [200; 6]),
        ("/readyz", None, false, [503; 6]),
        ("/metrics", None, false, [200; 6]),
        ("/api/v1/status", None, false, [200; 6]),
        ("/livez", Some("secret"), false, [200; 6]),
        ("/readyz", Some("secret"), false, [503; 6]),
        ("/metrics", Some("secret"), false, [200; 6]),
        (
            "/api/v1/status",
            Some("secret"),
            false,
            [401, 401, 401, 401, 401, 200],
        ),
        (
            "/livez",
            Some("secret"),
            true,
            [401, 401, 401, 401, 401, 200],
        ),
        (
            "/readyz",
            Some("secret"),
            true,
            [401, 401, 401, 401, 401, 503],
        ),
        (
            "/metrics",
            Some("secret"),
            true,
            [401, 401, 401, 401, 401, 200],
        ),
        (
            "/api/v1/status",
            Some("secret"),
            true,
            [401, 401, 401, 401, 401, 200],
        ),
        ("/nothing", Some("secret"), true, [404; 6]),
    ];
    for (page, token, metrics_auth, wanted) in rows {
        // A fresh server for each row: wrong tokens add up.
        let server = Admin::start(&admin(token, metrics_auth), state()).unwrap();
        for (credential, wanted) in CREDENTIALS.iter().zip(wanted) {
            let (code, body) = get(server.address(), page, credential);
            assert_eq!(
                code, wanted,
                "{page} {token:?} {metrics_auth} {credential:?}"
            );
            if code == 401 {
                assert!(
                    body.contains("unauthorized") && !body.contains("secret"),
                    "{body}"
                );
            }
        }
    }
}

/// The eleventh wrong token of a minute is not judged any more, and neither is the right one; probes go on, and a request
/// without a token was no guess.
#[test]
fn gateway_4_guessing_a_token_ends_after_ten() {
    let state = state();
    let server = Admin::start(&admin(Some("secret"), false), Arc::clone(&state)).unwrap();
    let status = |header: &str| get(server.address(), "/api/v1/status", header).0;
    for _ in 0..20 {
        assert_eq!(status(""), 401);
    }
    for guess in 0..10 {
        assert_eq!(status(&format!("authorization: Bearer {guess}\r\n")), 401);
    }
    assert_eq!(status("authorization: Bearer another\r\n"), 429);
    assert_eq!(status("authorization: Bearer secret\r\n"), 429);
    assert_eq!(get(server.address(), "/livez", "").0, 200);
    let text = state.render_metrics().unwrap();
    for (code, count) in [("401", 30), ("429", 2), ("200", 0)] {
        let line = format!(
            "weida_gateway_admin_requests_total{{handler=\"status\",code=\"{code}\"}} {count}"
        );
        assert!(text.lines().any(|have| have == line), "{line}\n{text}");
    }
}

/// Whatever a stranger sends: an answer or a close, and the next probe is served.
#[test]
fn gateway_4_odd_requests_are_answered_or_closed() {
    let server = Admin::start(&admin(Some("secret"), false), state()).unwrap();
    let ask = |request: &[u8]| {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        // A request that is refused early may find the connection closed while it is still written.
        let _: std::io::Result<()> = stream.write_all(request);
        let mut answer = Vec::new();
        let _: std::io::Result<usize> = stream.read_to_end(&mut answer);
        let text = String::from_utf8_lossy(&answer).into_owned();
        text.split(' ')
            .nth(1)
            .and_then(|code| code.parse::<u16>().ok())
    };
    assert_eq!(
        ask(b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"),
        Some(200),
        "a valid request succeeds"
    );
    let long_header = [
        b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\nx-long: ".as_slice(),
        &[b'a'; 1 << 20],
        b"\r\n\r\n",
    ]
    .concat();
    let many_headers = [
        b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n".as_slice(),
        &b"x-many: 1\r\n".repeat(1000),
        b"\r\n",
    ]
    .concat();
    let long_path = [
        b"GET /".as_slice(),
        &[b'a'; 1 << 20],
        b" HTTP/1.1\r\nhost: x\r\n\r\n",
    ]
    .concat();
    let long_token = [
        b"GET /api/v1/status HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer "
            .as_slice(),
        &[b'a'; 64 << 10],
        b"\r\n\r\n",
    ]
    .concat();
    let rows: [(&[u8], &[Option<u16>]); 8] = [
        (&long_header, &[Some(431), None]),
        (&many_headers, &[Some(431), None]),
        (&long_path, &[Some(414), Some(431), None]),
        (&long_token, &[Some(401), Some(431), None]),
        (b"POST /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n", &[Some(405)]),
        (b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer \xff\r\n\r\n", &[Some(200)]),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", &[Some(400), None]),
        (b"\r\n\r\n\r\nnonsense\r\n\r\n", &[Some(400), None]),
    ];
    for (request, wanted) in rows {
        let got = ask(request);
        let shown = String::from_utf8_lossy(&request[..request.len().min(60)]).into_owned();
        assert!(wanted.contains(&got), "{shown:?} got {got:?}");
        assert_eq!(
            get(server.address(), "/livez", "").0,
            200,
            "after {shown:?}"
        );
    }
}

#[test]
fn dropped_copies_are_listed_by_topic_and_summed_in_the_metric() {
    #[derive(Debug)]
    struct Declining;

    impl FanOut for Declining {
        fn has_subscribers(&self) -> bool {
            true
        }

        fn topic_drops(&self) -> Vec<TopicDrops> {
            let drops = |topic: &str, declined| TopicDrops {
                topic: topic.into(),
                declined,
                ..TopicDrops::default()
            };
            vec![drops("plant.a", 1), drops("plant.b", 2)]
        }
    }

    let (state, fan_out): (_, Arc<dyn FanOut>) = (state(), Arc::new(Declining));
    state.routes()[0].set_fan_out(Arc::downgrade(&fan_out));
    let status = serde_json::to_value(Status::of(&state)).unwrap();
    let worst = &status["routes"][0]["copies_dropped"][0];
    assert_eq!(
        (&worst["topic"], &worst["declined"]),
        (&"plant.b".into(), &2.into())
    );
    let series = r#"route_copies_dropped_total{route="up",cause="declined"} 3"#;
    assert!(state.render_metrics().unwrap().contains(series));
}

/// Sessions are ended by whoever has the token, and by nobody where there is none.
#[test]
fn gateway_4_an_operator_ends_sessions() {
    let state = state();
    let (script, _) = open_components(&state);
    let ended = || std::mem::take(&mut *script.ended.lock().unwrap());
    let bearer = "authorization: Bearer sesame\r\n";
    let open = Admin::start(&admin(None, false), Arc::clone(&state)).unwrap();
    let page = "/api/v1/sessions/7";
    assert_eq!(ask(open.address(), "DELETE", page, bearer).0, 403);
    let server = Admin::start(&admin(Some("sesame"), false), state).unwrap();
    assert_eq!(ask(server.address(), "DELETE", page, "").0, 401);
    assert_eq!(ended(), []);
    let (code, body) = ask(server.address(), "DELETE", page, bearer);
    assert_eq!((code, body.as_str()), (200, r#"{"ended":1}"#));
    assert_eq!(ended(), [(7, false)]);
    let (code, _) = ask(
        server.address(),
        "DELETE",
        "/api/v1/sessions/7?purge",
        bearer,
    );
    assert_eq!(code, 200);
    assert_eq!(ended(), [(7, true)]);
}

mod adapter;
mod certified;
mod described;
mod letters;
mod operators;

/// The page and every file that one of its files names are there, for everybody, and none may ask another host for anything.
#[test]
fn gateway_5_the_dashboard_is_whole_and_asks_nobody_else() {
    let server = Admin::start(&admin(Some("secret"), true), state()).unwrap();
    let (mut known, mut at) = (vec!["/".to_owned()], 0);
    while let Some(path) = known.get(at).cloned() {
        at += 1;
        let stream = TcpStream::connect(server.address()).unwrap();
        let mut stream = stream;
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{path}: {answer}");
        let head = answer
            .split("\r\n\r\n")
            .next()
            .unwrap()
            .to_ascii_lowercase();
        assert!(
            head.contains("default-src 'none'") && head.contains("nosniff"),
            "{head}"
        );
        let named = answer.split(['"', '\'']).filter_map(|word| {
            let file = word
                .strip_prefix("./")
                .or_else(|| word.strip_prefix("/dashboard/"))?;
            file.contains('.').then(|| format!("/dashboard/{file}"))
        });
        for file in named {
            if !known.contains(&file) {
                known.push(file);
            }
        }
    }
    assert_eq!(known.len(), 12, "{known:?}");
    let without = config::Admin {
        dashboard: false,
        ..admin(None, false)
    };
    let server = Admin::start(&without, state()).unwrap();
    assert_eq!(get(server.address(), "/", "").0, 404);
}
