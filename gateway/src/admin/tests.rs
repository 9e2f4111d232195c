//! Tests of the admin server, and the fixtures that its test modules share.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio_util::sync::CancellationToken;
use weida_core::Fingerprint;
use weida_engine::adapter::pressure::PressureLevel;
use weida_engine::adapter::status::{BrokerState, BrokerStatus};
use weida_engine::adapter::{AnySpec, FanOut, TopicDrops};
use weida_engine::config::Secret;
use weida_engine::metrics::{self as names, MetricsScope};
use weida_engine::{ConnectionState, Envelope, GatewayId, MemoryRouteTable, Outcome, Topic};
use weida_testkit::{TIMEOUT, free_address};

use self::adapter::{FakeState, SLASHES};
use super::*;
use crate::config::{Config, ConfigInput, load};
use crate::monitor::ComponentEntry;
use crate::route::RouteHandle;
use crate::storage::Persistence;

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
    load_config(FILE)
}

fn load_config(text: &str) -> Config {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    std::fs::write(&file, text).unwrap();
    let input = ConfigInput {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: adapter::adapters(),
    };
    load(&input)
        .unwrap_or_else(|report| panic!("{}", report.to_text(false)))
        .0
}

fn state() -> Arc<GatewayState> {
    state_for(&config(), None)
}

/// Returns the state of a process whose components are not open yet.
fn state_for(config: &Config, stored: Option<&Persistence>) -> Arc<GatewayState> {
    let key = Fingerprint::of_spki(b"k");
    let state = GatewayState::new("plant-7".into(), key, MetricsScope::default());
    let route = RouteHandle::detached(config.routes[0].clone(), GatewayId([1; 8]), stored);
    state.assume_alive();
    state.set_routes(vec![route]);
    state.configure(config);
    state.reloads().set_initial(Arc::clone(&config.loaded));
    state
}

/// Registers the components of [`FILE`], and returns the fake adapter's shared state and the
/// broker's status.
fn open_components(state: &GatewayState) -> (Arc<FakeState>, BrokerStatus) {
    let cx = MemoryRouteTable::new().context();
    let entry = |spec: &AnySpec| ComponentEntry {
        failure: Arc::default(),
        name: spec.name().into(),
        adapter: spec.adapter.clone(),
        handle: spec.build(cx.clone()).now_or_never().unwrap().unwrap().0,
        status: cx.status.clone(),
    };
    state.set_components(config().components.iter().map(entry).collect());
    (cx.shared(), cx.status)
}

#[test]
fn stuck_route_invalid_files_and_failing_store_raise_alarms() {
    let state = state();
    let now = tokio::time::Instant::now();
    let (fake_state, broker) = open_components(&state);
    let connection = broker.connection();
    connection.set_connected(None);
    let alarms = |seconds| {
        state.sample(now + Duration::from_secs(seconds));
        let all = state.monitor().alarms().into_iter();
        all.map(|alarm| alarm.code.as_str()).collect::<Vec<_>>()
    };
    let sink = state.routes()[0].ends().sink().unwrap();
    sink.set_state(ConnectionState::Reconnecting("refused".into()));
    assert!(alarms(0).is_empty() && alarms(59).is_empty());
    assert_eq!(alarms(61), ["route_stuck"]);
    assert_eq!(
        state.monitor().alarms()[0].message,
        "retrying for more than a minute: refused"
    );
    sink.set_state(ConnectionState::Connected);
    state
        .reloads()
        .record_file_check(Some("tls.key is empty".to_owned()));
    fake_state.store_fails.store(true, Ordering::Relaxed);
    assert_eq!(alarms(62), ["sessions_not_kept"]);
    assert_eq!(alarms(64), ["files_rejected", "sessions_not_kept"]);
    assert!(state.monitor().alarms()[0].message.contains("tls.key"));
}

#[tokio::test(start_paused = true)]
async fn message_that_ends_every_connection_raises_an_alarm_while_it_waits_alone() {
    let state = state();
    let route = Arc::clone(&state.routes()[0]);
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn(route.engine().clone().run(CancellationToken::new()));
    let mut sink = route.ends().sink().unwrap();
    let mut source = route.ends().source();
    let now = tokio::time::Instant::now;
    let topic = Topic::new(&SLASHES, "plant/a");
    source.push(Some(0), Envelope::new(topic, "1".into(), now()));
    source.acks(&mut Vec::new()).await;
    let mut batch = Vec::new();
    // The last of these attempts are minutes apart.
    for second in 0..1200 {
        let received = tokio::time::timeout(Duration::from_secs(1), sink.recv_many(&mut batch, 1));
        if received.await.is_ok() {
            sink.fail(
                batch.remove(0).id,
                Outcome::Indeterminate,
                "closed by the broker",
            );
            sink.set_state(ConnectionState::Reconnecting("closed".into()));
            sink.set_state(ConnectionState::Connected);
        }
        state.sample(now());
        if second >= 100 {
            let alarms = state.monitor().alarms();
            let mut stuck = alarms
                .iter()
                .filter(|alarm| alarm.code.as_str() == "route_stuck");
            let names_cause = stuck.any(|alarm| alarm.message.contains("closed by the broker"));
            assert!(names_cause, "after {second} s: {alarms:?}");
        }
    }
    assert_eq!(route.engine().counters().queued, 1);
}

#[test]
fn unusable_secret_file_raises_one_alarm_until_it_is_repaired() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let token = "0".repeat(32);
    std::fs::write(path, &token).unwrap();
    let state = state();
    state.configure(&load_config(&format!(
        "{FILE}[admin]\ntoken_file = '{path}'"
    )));
    let mut now = tokio::time::Instant::now();
    let mut rejected_files = || {
        for _ in 0..3 {
            now += Duration::from_secs(1);
            state.sample(now);
        }
        let mut alarms = state.monitor().alarms();
        alarms.retain(|alarm| alarm.code == crate::monitor::AlarmCode::FilesRejected);
        Vec::from_iter(alarms.into_iter().map(|alarm| alarm.subject))
    };
    for content in ["# no token is left in this file\n", ""] {
        std::fs::write(path, content).unwrap();
        assert_eq!(rejected_files(), [path]);
        std::fs::write(path, &token).unwrap();
        assert!(rejected_files().is_empty());
    }
    std::fs::remove_file(path).unwrap();
    assert_eq!(rejected_files(), [path]);
}

#[test]
fn a_broker_that_stays_disconnected_is_an_alarm() {
    let state = state();
    let connection = open_components(&state).1.connection();
    connection.set(BrokerState::Connecting, Some("refused".into()));
    let now = tokio::time::Instant::now();
    state.sample(now + Duration::from_secs(30));
    assert_eq!(state.monitor().alarms(), []);
    state.sample(now + Duration::from_secs(60));
    let alarm = &state.monitor().alarms()[0];
    assert_eq!(
        [alarm.code.as_str(), &alarm.subject, &alarm.message],
        ["broker_down", "b", "refused"]
    );
}

#[test]
fn outage_has_a_url_and_a_remedy_before_its_alarm() {
    let state = state();
    let connection = open_components(&state).1.connection();
    let reason = Reason::advised("host name not found", "Repair the DNS.");
    connection.set(BrokerState::Connecting, Some(reason.clone()));
    let sink = state.routes()[0].ends().sink().unwrap();
    sink.set_state(ConnectionState::Reconnecting(reason));
    let status = serde_json::to_value(Status::new(&state)).unwrap();
    assert_eq!(status["brokers"][0]["url"], "fake://localhost");
    for list in ["brokers", "routes"] {
        let remedy = status[list][0]["remedy"].as_str().unwrap();
        assert!(remedy.contains("DNS"), "{status}");
    }
}

#[test]
fn repeating_error_keeps_the_time_at_which_it_began() {
    let state = state();
    let route = &state.routes()[0];
    let sink = route.ends().sink().unwrap();
    sink.set_state(ConnectionState::Reconnecting("refused".into()));
    let now = tokio::time::Instant::now();
    state.sample(now);
    let later = now + Duration::from_hours(1);
    let error = state
        .monitor()
        .route_error(route.id(), &route.status(later), later);
    let began = humantime::parse_rfc3339(&error.unwrap().at).unwrap();
    assert!(began.elapsed().unwrap() >= Duration::from_mins(59));
}

#[test]
fn no_error_remains_after_a_first_connection_that_succeeds() {
    let state = state();
    let connection = open_components(&state).1.connection();
    let sink = state.routes()[0].ends().sink().unwrap();
    sink.set_state(ConnectionState::Reconnecting(
        "the broker was not reached yet".into(),
    ));
    state.sample(tokio::time::Instant::now());
    connection.set_connected(None);
    sink.set_state(ConnectionState::Connected);
    let status = serde_json::to_string(&Status::new(&state)).unwrap();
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
    let state = state_for(&load_config(&format!("{FILE}{disabled}")), None);
    let server = AdminServer::start(&admin_config(Some("secret"), false), state).unwrap();
    let call = |method, path| {
        let (code, body) = request(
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
    let (_, page) = call("GET", "/api/v1/routes");
    assert_eq!(
        page["items"][0]["definition"],
        serde_json::json!({
            "name": "up",
            "from": { "listener": "devices", "topics": ["plant/#"] },
            "to": { "broker": "b" },
        })
    );
    let (code, later) = call("GET", "/api/v1/routes/later");
    assert_eq!((code, &later["state"]), (200, &"disabled".into()));
    assert_eq!(later, page["items"][1]);
    assert_eq!(
        call("POST", "/api/v1/routes/later:pause").1["code"],
        "disabled"
    );
}

pub(super) fn admin_config(token: Option<&str>, metrics_auth: bool) -> config::AdminConfig {
    config::AdminConfig {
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
    request(address, "GET", path, header)
}

fn request(address: SocketAddr, method: &str, path: &str, header: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let text = format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{header}\r\n");
    stream.write_all(text.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let code = response.split(' ').nth(1).unwrap().parse().unwrap();
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    (code, body.to_owned())
}

#[test]
fn readyz_tracks_startup_store_memory_and_drain() {
    let state = state();
    let server = AdminServer::start(&admin_config(None, false), Arc::clone(&state)).unwrap();
    let ready = |path| get(server.address(), path, "");
    let (code, body) = ready("/readyz");
    assert_eq!(code, 503);
    assert!(body.contains("not all listeners are bound"), "{body}");
    let (fake_state, _) = open_components(&state);
    assert_eq!(ready("/readyz").0, 503);
    assert_eq!(ready("/availablez").0, 503);
    state.set_started();
    assert_eq!(ready("/readyz").0, 200);
    assert_eq!(ready("/availablez").0, 200);
    let (code, body) = ready("/readyz?verbose");
    let json: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(code, 200);
    assert_eq!(json["checks"]["draining"], "ok");
    assert_eq!(
        json["status"],
        serde_json::Value::Null,
        "the status requires a token"
    );
    fake_state.store_fails.store(true, Ordering::Relaxed);
    let (code, body) = ready("/readyz");
    assert_eq!((code, body.contains("the store cannot write")), (503, true));
    fake_state.store_fails.store(false, Ordering::Relaxed);
    assert_eq!(ready("/readyz").0, 200);
    let pressure = weida_engine::Pressure::default();
    state.set_pressure(pressure.clone());
    for (level, code) in [(PressureLevel::Full, 503), (PressureLevel::High, 200)] {
        pressure.set(level);
        assert_eq!(ready("/readyz").0, code, "{level:?}");
    }
    state.set_draining();
    let (code, body) = ready("/readyz");
    assert_eq!((code, body.contains("draining")), (503, true));
    assert_eq!(ready("/livez").0, 200, "a draining gateway is live");
}

#[test]
fn status_describes_the_gateway_and_its_routes() {
    let state = state();
    let server = AdminServer::start(&admin_config(Some("secret"), false), state).unwrap();
    let bearer = "authorization: Bearer secret\r\n";
    let (code, body) = get(server.address(), "/api/v1/status", bearer);
    let json: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(code, 200);
    assert_eq!(json["schema"], 1);
    assert_eq!(json["name"], "plant-7");
    assert_eq!(json["state"], "starting");
    assert_eq!(json["routes"][0]["name"], "up");
    assert_eq!(json["routes"][0]["difference"], 0);
    assert_eq!(get(server.address(), "/nothing", "").0, 404);
}

#[test]
fn new_route_has_all_series_except_those_of_causes() {
    let state = state();
    let text = state.render_metrics().unwrap();
    for line in [
        r#"weida_gateway_route_received_total{route="up"} 0"#,
        r#"weida_gateway_route_duplicates_possible_total{route="up"} 0"#,
        r#"weida_gateway_route_conservation_difference{route="up"} 0.0"#,
        r#"weida_gateway_route_state{route="up",state="idle"} 1.0"#,
        r#"weida_gateway_route_state{route="up",state="broken"} 0.0"#,
        r#"weida_gateway_route_latency_seconds_count{route="up"} 0"#,
        "weida_gateway_ready 0.0",
    ] {
        assert!(
            text.lines().any(|actual| actual == line),
            "missing: {line}\n{text}"
        );
    }
    assert!(!text.contains(r#"{route="up",cause="#), "{text}");
    assert!(text.matches(r#"route="up""#).count() <= 75, "{text}");
    assert!(text.ends_with("# EOF\n"));
}

#[test]
fn only_declared_metrics_are_exported() {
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

/// Sends a 10-byte message through a route. The sink reports `first`, and accepts the retry 3 ms
/// later.
async fn deliver_with_retry(route: &RouteHandle, first: Outcome) {
    let mut source = route.ends().source();
    let mut sink = route.ends().sink().unwrap();
    let topic = Topic::new(&SLASHES, "a");
    let now = tokio::time::Instant::now();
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

#[tokio::test(start_paused = true)]
async fn route_counters_appear_in_the_metrics() {
    let state = state();
    let route = Arc::clone(&state.routes()[0]);
    deliver_with_retry(&route, Outcome::Unavailable).await;
    let dropped = Outcome::Dropped(weida_engine::DropCause::QueueFull);
    route.engine().discard(b"a", 5, &dropped);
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
        let found = text.lines().any(|actual| {
            // A histogram's labels may be in either order.
            actual == line
                || actual
                    == line
                        .replace(r#"{route="up",le="#, r#"{le="#)
                        .replace("} ", r#",route="up"} "#)
        });
        assert!(found, "missing: {line}\n{text}");
    }
}

#[test]
fn token_protects_the_api_and_optionally_the_probes() {
    let bearer = "authorization: Bearer secret\r\n";
    let open = AdminServer::start(&admin_config(Some("secret"), false), state()).unwrap();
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
    let protected = AdminServer::start(&admin_config(Some("secret"), true), state()).unwrap();
    assert_eq!(get(protected.address(), "/metrics", "").0, 401);
    assert_eq!(get(protected.address(), "/livez", "").0, 401);
    assert_eq!(get(protected.address(), "/metrics", bearer).0, 200);
}

/// Sends a request on a connection that stays open, and returns it with the status code.
fn keep_alive_get(address: SocketAddr, path: &str, token: &str) -> (TcpStream, u16) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request =
        format!("GET {path} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut line = [0; 12];
    stream.read_exact(&mut line).unwrap();
    (stream, str::from_utf8(&line[9..]).unwrap().parse().unwrap())
}

/// Only authorized connections use up the limit, and they never block a probe.
#[test]
fn strangers_do_not_crowd_out_operators() {
    let server = AdminServer::start(&admin_config(Some("secret"), false), state()).unwrap();
    let open = |token| keep_alive_get(server.address(), "/api/v1/routes", token);
    let _strangers: Vec<_> = (0..300).map(|_| open("wrong")).collect();
    let operators: Vec<_> = (0..MAX_CONNECTIONS).map(|_| open("secret")).collect();
    assert!(operators.iter().all(|(_, code)| *code == 200));
    assert_eq!(open("secret").1, 503);
    assert_eq!(get(server.address(), "/livez", "").0, 200);
    drop(operators);
    let started = tokio::time::Instant::now();
    while open("secret").1 != 200 {
        assert!(started.elapsed() < TIMEOUT, "the slots were not released");
    }
}

#[test]
fn event_stream_ends_when_its_token_is_removed() {
    let server = AdminServer::start(&admin_config(Some("secret"), false), state()).unwrap();
    let (stream, code) = keep_alive_get(server.address(), "/api/v1/events", "secret");
    assert_eq!(code, 200);
    server
        .access()
        .reload(&admin_config(Some("rotated"), false));
    // The keep-alives of an open stream would restart the read timeout.
    let started = tokio::time::Instant::now();
    for byte in io::BufReader::new(stream).bytes() {
        byte.unwrap();
        assert!(started.elapsed() < TIMEOUT, "the stream did not end");
    }
}

#[test]
fn dropping_the_server_frees_its_address() {
    // A child process of another test could inherit the socket, and keep it open.
    if !weida_testkit::in_own_process() {
        return;
    }
    let config = config::AdminConfig {
        bind: free_address(),
        ..admin_config(None, false)
    };
    let server = AdminServer::start(&config, state()).unwrap();
    let _silent = TcpStream::connect(server.address()).unwrap();
    drop(server);
    assert!(AdminServer::start(&config, state()).is_ok());
}

/// Incomplete requests time out after `REQUEST_TIMEOUT`, long before the connection lifetime.
#[test]
fn incomplete_requests_do_not_block_probes() {
    let server = AdminServer::start(&admin_config(None, false), state()).unwrap();
    let incomplete: Vec<_> = (0..MAX_CONNECTIONS)
        .map(|_| {
            let mut stream = TcpStream::connect(server.address()).unwrap();
            stream.write_all(b"GET /livez HTTP/1.1\r\nhost: ").unwrap();
            stream
        })
        .collect();
    // The server closes each connection on its own.
    for mut stream in incomplete {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut rest = Vec::new();
        let _: io::Result<usize> = stream.read_to_end(&mut rest);
        assert!(!rest.starts_with(b"HTTP/1.1 200"));
    }
    assert_ne!(get(server.address(), "/readyz", "").1, "");
}

/// Checks the status of each endpoint for each kind of credential.
#[test]
fn status_code_for_each_endpoint_and_credential() {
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
    for (path, token, metrics_auth, expected) in rows {
        // Use a new server for each row, because invalid tokens accumulate.
        let server = AdminServer::start(&admin_config(token, metrics_auth), state()).unwrap();
        for (credential, expected) in CREDENTIALS.iter().zip(expected) {
            let (code, body) = get(server.address(), path, credential);
            assert_eq!(
                code, expected,
                "{path} {token:?} {metrics_auth} {credential:?}"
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

/// After five invalid tokens, further ones get 429. Requests without a token do not count.
#[test]
fn invalid_tokens_do_not_lock_out_the_valid_one() {
    let state = state();
    let server =
        AdminServer::start(&admin_config(Some("secret"), false), Arc::clone(&state)).unwrap();
    let status = |header: &str| get(server.address(), "/api/v1/status", header).0;
    for _ in 0..20 {
        assert_eq!(status(""), 401);
    }
    for guess in 0..5 {
        assert_eq!(status(&format!("authorization: Bearer {guess}\r\n")), 401);
    }
    assert_eq!(status("authorization: Bearer another\r\n"), 429);
    assert_eq!(status("authorization: Bearer secret\r\n"), 200);
    assert_eq!(get(server.address(), "/livez", "").0, 200);
    let text = state.render_metrics().unwrap();
    for (code, count) in [("401", 25), ("429", 1), ("200", 1)] {
        let line = format!(
            "weida_gateway_admin_requests_total{{handler=\"status\",code=\"{code}\"}} {count}"
        );
        assert!(text.lines().any(|actual| actual == line), "{line}\n{text}");
    }
}

/// Each malformed request gets an error or a closed connection, and the server keeps working.
#[test]
fn malformed_requests_are_rejected() {
    let server = AdminServer::start(&admin_config(Some("secret"), false), state()).unwrap();
    let send = |request: &[u8]| {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        // The server may close the connection before the whole request is written.
        let _: io::Result<()> = stream.write_all(request);
        let mut response = Vec::new();
        let _: io::Result<usize> = stream.read_to_end(&mut response);
        let text = String::from_utf8_lossy(&response).into_owned();
        text.split(' ')
            .nth(1)
            .and_then(|code| code.parse::<u16>().ok())
    };
    assert_eq!(
        send(b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"),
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
    let post = b"POST /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    let non_ascii_token = b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\
        authorization: Bearer \xff\r\n\r\n";
    let rows: [(&[u8], &[Option<u16>]); 8] = [
        (&long_header, &[Some(431), None]),
        (&many_headers, &[Some(431), None]),
        (&long_path, &[Some(414), Some(431), None]),
        (&long_token, &[Some(401), Some(431), None]),
        (post, &[Some(405)]),
        (non_ascii_token, &[Some(200)]),
        (
            b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
            &[Some(400), None],
        ),
        (b"\r\n\r\n\r\nnonsense\r\n\r\n", &[Some(400), None]),
    ];
    for (request, expected) in rows {
        let status = send(request);
        let preview = String::from_utf8_lossy(&request[..request.len().min(60)]).into_owned();
        assert!(expected.contains(&status), "{preview:?} got {status:?}");
        assert_eq!(
            get(server.address(), "/livez", "").0,
            200,
            "after {preview:?}"
        );
    }
}

#[test]
fn dropped_copies_are_listed_by_topic_and_summed_in_the_metric() {
    #[derive(Debug)]
    struct DecliningFanOut;

    impl FanOut for DecliningFanOut {
        fn has_subscribers(&self) -> bool {
            true
        }

        fn peers(&self) -> usize {
            1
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

    let state = state();
    let fan_out: Arc<dyn FanOut> = Arc::new(DecliningFanOut);
    state.routes()[0].set_fan_out(Arc::downgrade(&fan_out));
    let status = serde_json::to_value(Status::new(&state)).unwrap();
    let worst = &status["routes"][0]["copies_dropped"][0];
    assert_eq!(
        (&worst["topic"], &worst["declined"]),
        (&"plant.b".into(), &2.into())
    );
    let series = r#"route_copies_dropped_total{route="up",cause="declined"} 3"#;
    assert!(state.render_metrics().unwrap().contains(series));
}

#[test]
fn ending_a_session_requires_the_token() {
    let state = state();
    let (fake_state, _) = open_components(&state);
    let ended = || std::mem::take(&mut *fake_state.ended.lock().unwrap());
    let bearer = "authorization: Bearer sesame\r\n";
    let open = AdminServer::start(&admin_config(None, false), Arc::clone(&state)).unwrap();
    let path = "/api/v1/sessions/7";
    assert_eq!(request(open.address(), "DELETE", path, bearer).0, 403);
    let server = AdminServer::start(&admin_config(Some("sesame"), false), state).unwrap();
    assert_eq!(request(server.address(), "DELETE", path, "").0, 401);
    assert_eq!(ended(), []);
    let (code, body) = request(server.address(), "DELETE", path, bearer);
    assert_eq!((code, body.as_str()), (200, r#"{"ended":1}"#));
    assert_eq!(ended(), [(7, false)]);
    for (query, expected_code, expected) in [
        ("purge", 200, vec![(7, true)]),
        ("purge=true", 200, vec![(7, true)]),
        ("purge=false", 200, vec![(7, false)]),
        ("purge=yes", 400, vec![]),
        ("prune", 400, vec![]),
    ] {
        let path = format!("{path}?{query}");
        let (code, _) = request(server.address(), "DELETE", &path, bearer);
        assert_eq!((code, ended()), (expected_code, expected), "{query}");
    }
    for (login, expected) in [("user:ann", vec![]), ("anonymous", vec![(7, true)])] {
        let path = format!("/api/v1/sessions:purge?principal={login}");
        let (code, _) = request(server.address(), "POST", &path, bearer);
        assert_eq!((code, ended()), (200, expected), "{login}");
    }
}

mod adapter;
mod client_certificates;
mod dead_letter;
mod openapi_schema;
mod operators;
mod tap;

/// The index page and every file it references are served without a token, with a policy that
/// blocks other hosts.
#[test]
fn dashboard_files_are_complete_and_self_contained() {
    let server = AdminServer::start(&admin_config(Some("secret"), true), state()).unwrap();
    let mut paths = vec!["/".to_owned()];
    let mut index = 0;
    while let Some(path) = paths.get(index).cloned() {
        index += 1;
        let stream = TcpStream::connect(server.address()).unwrap();
        let mut stream = stream;
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
        let head = response
            .split("\r\n\r\n")
            .next()
            .unwrap()
            .to_ascii_lowercase();
        assert!(
            head.contains("default-src 'none'") && head.contains("nosniff"),
            "{head}"
        );
        let referenced = response.split(['"', '\'']).filter_map(|word| {
            let file = word
                .strip_prefix("./")
                .or_else(|| word.strip_prefix("/dashboard/"))?;
            file.contains('.').then(|| format!("/dashboard/{file}"))
        });
        for file in referenced {
            if !paths.contains(&file) {
                paths.push(file);
            }
        }
    }
    assert_eq!(paths.len(), 18, "{paths:?}");
    let disabled = config::AdminConfig {
        dashboard: false,
        ..admin_config(None, false)
    };
    let server = AdminServer::start(&disabled, state()).unwrap();
    assert_eq!(get(server.address(), "/", "").0, 404);
}
