//! Tests of the endpoints that tap a route and publish to it.

use std::io::{BufRead as _, BufReader};

use serde_json::{Value, json};

use super::operators::{send_request, token_file_with_three_roles};
use super::*;
use crate::config::{AuditDestination, AuditSettings};
use crate::telemetry::audit::AuditLog;

fn start(state: &Arc<GatewayState>) -> AdminServer {
    let config = admin_config(Some(&token_file_with_three_roles()), false);
    AdminServer::start(&config, Arc::clone(state)).unwrap()
}

fn publish(server: &AdminServer, role: &str, message: &Value) -> (u16, Value) {
    let stream = TcpStream::connect(server.address()).unwrap();
    let header = format!("authorization: Bearer {role}\r\n");
    let path = "/api/v1/routes/up/publish";
    let body = message.to_string();
    let (code, _, json) = send_request(stream, "POST", path, &header, &body);
    (code, json)
}

/// Opens a tap, and returns its JSON lines after the first.
fn open_tap(server: &AdminServer) -> impl Iterator<Item = Value> + use<> {
    let mut stream = TcpStream::connect(server.address()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = "GET /api/v1/routes/up/tap HTTP/1.0\r\nauthorization: Bearer operate\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let mut lines = lines.filter_map(|line| serde_json::from_str::<Value>(&line).ok());
    assert!(lines.next().unwrap()["status"]["state"].is_string());
    lines.filter(|line| line.get("status").is_none())
}

#[test]
fn tap_and_publish_need_the_operate_role_and_are_audited() {
    let state = state();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let settings = AuditSettings {
        to: AuditDestination::File(file.clone()),
        rotate_bytes: 1 << 20,
        keep: 1,
    };
    state.set_audit(AuditLog::open(&settings).unwrap());
    let server = start(&state);
    let message = json!({ "topic": "plant/a", "payload": "confidential", "wait_seconds": 0 });
    let view = "authorization: Bearer view\r\n";
    assert_eq!(get(server.address(), "/api/v1/routes/up/tap", view).0, 403);
    assert_eq!(publish(&server, "view", &message).0, 403);

    let mut tap = open_tap(&server);
    assert_eq!(
        publish(&server, "operate", &message).1["outcome"],
        "waiting"
    );
    let tapped = tap.next().unwrap();
    assert_eq!(tapped["message"]["input"]["payload"], "confidential");
    state.reloads().record_applied(Arc::clone(&config().loaded));
    assert_eq!(
        tap.collect::<Vec<_>>(),
        [json!({ "end": { "reason": "reload" } })]
    );

    state.audit().close_and_wait();
    let audit = std::fs::read_to_string(file).unwrap();
    assert!(audit.contains("route-tap") && audit.contains("route-publish"));
    assert!(!audit.contains("confidential"), "{audit}");
}

#[test]
fn definition_hides_credentials_in_headers() {
    let headers = r#"headers.set = { Authorization = "Bearer a", X-Api-Key = "b", site = "7" }"#;
    let definition = load_config(&format!("{FILE}{headers}")).routes[0].definition();
    let expected = json!({ "Authorization": "***", "X-Api-Key": "***", "site": "7" });
    assert_eq!(definition["headers"]["set"], expected);
}

#[test]
fn number_and_rate_of_taps_are_limited() {
    let server = start(&state());
    let operate = "authorization: Bearer operate\r\n";
    let status = |path| get(server.address(), path, operate).0;
    assert_eq!(status("/api/v1/routes/up/tap?rate=101"), 400);
    let _taps: Vec<_> = (0..8).map(|_| open_tap(&server)).collect();
    assert_eq!(status("/api/v1/routes/up/tap"), 503);
}

#[test]
fn publish_to_a_paused_route_leaves_nothing_behind() {
    let state = state();
    let engine = state.routes()[0].engine().clone();
    engine.set_paused(true);
    let message = json!({ "topic": "plant/a", "wait_seconds": 0.01 });
    let (_, record) = publish(&start(&state), "operate", &message);
    assert_eq!(record["outcome"], "not-admitted");
    assert_eq!(record["reason"], "the route is paused");
    engine.set_paused(false);
    assert_eq!(engine.counters().received, 0);
}

#[test]
fn publish_rejects_what_the_source_could_not_send() {
    let server = start(&state());
    for (message, phrase) in [
        (json!({ "topic": "office/a" }), "it reads [\"plant/#\"]"),
        (
            json!({ "topic": "plant/a", "payload_hex": "f" }),
            "payload_hex",
        ),
        (
            json!({ "topic": "plant/a", "wait_seconds": -1 }),
            "at most 15s",
        ),
        (
            json!({ "topic": "plant/a", "wait_seconds": 16 }),
            "at most 15s",
        ),
        (
            json!({ "topic": "plant/a", "headers": [["Weida-Peer", "x"]] }),
            "only the gateway",
        ),
    ] {
        let (code, problem) = publish(&server, "operate", &message);
        let detail = problem["detail"].as_str().unwrap_or_default();
        assert!(code == 400 && detail.contains(phrase), "{problem}");
    }
}
