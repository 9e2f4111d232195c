//! What operators may do, and what they hear.

use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use weida_bridge::TurnedAway;
use weida_bridge::metrics::RefusedOp;

use super::*;
use crate::config::{AdminSocket, AuditSettings, AuditTo};
use crate::telemetry::audit::Audit;
use crate::topology::state::{Order, Reloaded};

/// Head and body of the answer to a request with a body.
pub(super) fn exchange(
    mut stream: impl Read + Write,
    method: &str,
    path: &str,
    header: &str,
    body: &str,
) -> (u16, String, Value) {
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n{header}\r\n{body}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let code = answer.split(' ').nth(1).unwrap().parse().unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let json = serde_json::from_str(body).unwrap_or_default();
    (code, head.to_ascii_lowercase(), json)
}

fn hex(token: &str) -> String {
    let digest = Sha256::digest(token);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn three_roles() -> String {
    let line = |role: &str| format!("{role}:{}", hex(role));
    ["view", "operate", "admin"].map(line).join("\n")
}

/// Each role may what stands before it, nobody without a token anything that changes something, and every refusal of a role is
/// written down.
#[test]
fn gateway_4_a_role_opens_its_pages_and_those_below() {
    let folder = tempfile::tempdir().unwrap();
    let state = state();
    let file = folder.path().join("audit.jsonl");
    let settings = AuditSettings {
        to: AuditTo::File(file.clone()),
        rotate_bytes: 1 << 20,
        keep: 1,
    };
    state.set_audit(Audit::open(&settings).unwrap());
    let server = Admin::start(&admin(Some(&three_roles()), false), Arc::clone(&state)).unwrap();
    // Nobody does what is ordered: it is refused before, or taken.
    let _orders = state.orders().take();
    let rows = [
        ("GET", "/api/v1/status", "", [200, 200, 200]),
        ("GET", "/api/v1/refusals", "", [200, 200, 200]),
        ("POST", "/api/v1/routes/up:pause", "", [403, 200, 200]),
        ("POST", "/api/v1/routes/up:resume", "", [403, 200, 200]),
        ("DELETE", "/api/v1/sessions/x", "", [403, 404, 404]),
        ("GET", "/api/v1/audit", "", [403, 403, 200]),
        ("POST", "/api/v1/drain", "", [403, 403, 202]),
    ];
    let mut refused = 0;
    for (method, page, body, wanted) in rows {
        for (role, wanted) in ["view", "operate", "admin"].into_iter().zip(wanted) {
            let stream = TcpStream::connect(server.address()).unwrap();
            let header = format!("authorization: Bearer {role}\r\n");
            let (code, head, problem) = exchange(stream, method, page, &header, body);
            assert_eq!(code, wanted, "{method} {page} as {role}");
            if code == 403 {
                refused += 1;
                assert!(head.contains("application/problem+json"), "{head}");
                assert_eq!(problem["code"], "forbidden");
            }
        }
        let stream = TcpStream::connect(server.address()).unwrap();
        assert_eq!(exchange(stream, method, page, "", body).0, 401, "{page}");
    }
    state.audit().close();
    let text = std::fs::read_to_string(file).unwrap();
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let of = |event: &str| lines.iter().filter(|it| it["event"] == event).count();
    assert_eq!(of("admin-refused"), refused);
    assert_eq!((of("route-pause"), of("drain")), (2, 1));
    assert!(
        !text.contains(&hex("admin")),
        "the audit log must not contain a token digest"
    );
}

/// Whoever runs the gateway is known by the kernel's word, and needs no token.
#[test]
fn gateway_4_the_socket_is_open_to_whoever_runs_the_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("admin.sock");
    let config = config::Admin {
        socket: Some(AdminSocket {
            path: path.clone(),
            required: true,
        }),
        ..admin(Some("secret"), true)
    };
    let state = state();
    let server = Admin::start(&config, Arc::clone(&state)).unwrap();
    let ask = |method: &str, page: &str| {
        exchange(UnixStream::connect(&path).unwrap(), method, page, "", "")
    };
    assert_eq!(ask("GET", "/livez").0, 200);
    let (code, _, route) = ask("POST", "/api/v1/routes/up:pause");
    assert_eq!((code, &route["state"]), (200, &json!("paused")));
    let (_, _, route) = ask("POST", "/api/v1/routes/up:resume");
    assert_eq!(route["state"], "idle");
    assert_eq!(ask("POST", "/api/v1/routes/none:pause").0, 404);
    assert_eq!(ask("POST", "/api/v1/routes/up:burn").0, 404);
    drop(server);
    assert!(!path.exists(), "the socket file must be removed");
}

/// A message is judged as the route would judge it, and none is sent.
#[test]
fn gateway_4_a_message_is_tried_without_being_sent() {
    let state = state();
    let server = Admin::start(&admin(Some("secret"), false), Arc::clone(&state)).unwrap();
    let ask = |body: &str| {
        let stream = TcpStream::connect(server.address()).unwrap();
        let bearer = "authorization: Bearer secret\r\n";
        exchange(stream, "POST", "/api/v1/routes/up:test", bearer, body)
    };
    let (code, _, result) = ask(r#"{"topic":"plant/a b"}"#);
    assert_eq!((code, &result["result"]), (200, &json!("sent")), "{result}");
    assert!(result["name"].as_str().unwrap().starts_with("plant."));
    let (_, _, result) = ask(r#"{"topic":"office/a"}"#);
    assert_eq!(result["result"], "no-match");
    for nonsense in ["", "{", r#"{"topic":1}"#, r#"{"subject":"a"}"#] {
        let (code, head, problem) = ask(nonsense);
        assert_eq!(code, 400, "{nonsense}");
        assert!(head.contains("application/problem+json"), "{head}");
        assert_eq!(problem["code"], "malformed");
    }
    assert_eq!(state.totals().received, 0);
}

#[test]
fn a_source_without_wildcards_is_tested_by_prefix() {
    let try_topic = |prefixes: &str, topic: &str| {
        let source = format!("prefixes = {prefixes}");
        let config = config_of(&FILE.replace(r#"topics = ["plant/#"]"#, &source));
        let server = Admin::start(&admin(Some("secret"), false), state_of(&config, None)).unwrap();
        let stream = TcpStream::connect(server.address()).unwrap();
        let bearer = "authorization: Bearer secret\r\n";
        let body = json!({ "topic": topic }).to_string();
        let (code, _, result) = exchange(stream, "POST", "/api/v1/routes/up:test", bearer, &body);
        assert_eq!(code, 200, "{result}");
        (result["result"].clone(), result["name"].clone())
    };
    let sent = (json!("sent"), json!("feed.temp"));
    assert_eq!(try_topic("[]", "feed/temp"), sent);
    assert_eq!(try_topic(r#"["feed/t"]"#, "feed/temp"), sent);
    assert_eq!(try_topic(r#"["feed/t"]"#, "feed/hum").0, "no-match");
}

/// Whoever may check a document learns nothing of a secret by guessing it.
#[test]
fn gateway_4_a_checked_document_tells_no_secret() {
    let text = |token: &str| {
        let inline = "[gateway]\nallow_inline_secrets = true\n";
        let token = format!("[admin]\ntoken = \"{token}\"\n");
        FILE.replace("[gateway]\n", inline) + &token
    };
    let state = state();
    let config = config_of(&text("hunter2hunter2hunter2"));
    state.reloads().begin(Arc::clone(&config.loaded));
    let server = Admin::start(&admin(Some("secret"), false), state).unwrap();
    let bearer = "authorization: Bearer secret\r\n";
    let check = |token: &str| {
        let stream = TcpStream::connect(server.address()).unwrap();
        let page = "/api/v1/config:check";
        exchange(stream, "POST", page, bearer, &text(token)).2
    };
    let [same, other] = ["hunter2hunter2hunter2", "hunter3hunter3hunter3"].map(check);
    assert_eq!(
        (&same["good"], &same["changes"]),
        (&json!(true), &json!([]))
    );
    assert_eq!(same, other);
}

/// A reload that is refused is a conflict with its reasons.
#[test]
fn gateway_4_a_reload_answers_when_it_is_done() {
    let state = state();
    let mut orders = state.orders().take().unwrap();
    let done = std::thread::spawn(move || {
        for generation in [1, 2] {
            let Some(Order::Reload(asker)) = orders.blocking_recv() else {
                panic!("expected a reload command");
            };
            let told = match generation {
                1 => Reloaded::Rejected {
                    generation,
                    findings: Vec::new(),
                },
                _ => Reloaded::Applied {
                    generation,
                    changes: Vec::new(),
                },
            };
            asker.send(told).unwrap();
        }
    });
    let server = Admin::start(&admin(Some("secret"), false), state).unwrap();
    let ask = || {
        let stream = TcpStream::connect(server.address()).unwrap();
        let bearer = "authorization: Bearer secret\r\n";
        exchange(stream, "POST", "/api/v1/reload", bearer, "")
    };
    let (code, _, problem) = ask();
    assert_eq!((code, &problem["code"]), (409, &json!("rejected")));
    let (code, _, told) = ask();
    assert_eq!((code, &told["generation"]), (200, &json!(2)));
    done.join().unwrap();
    assert_eq!(ask().0, 503, "the command queue is closed");
}

/// A reader that comes back hears what it has missed, once.
#[test]
fn gateway_4_events_are_resumed_where_a_reader_left() {
    let state = state();
    let server = Admin::start(&admin(None, false), Arc::clone(&state)).unwrap();
    let refuse = |id: &str| {
        state.turned_away(&TurnedAway {
            foreign_id: Some(id.to_owned()),
            ..TurnedAway::new("devices", RefusedOp::Connect, "not_authorized")
        });
    };
    let read = |last: &str, until: &str| {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        let header = match last {
            "" => String::new(),
            last => format!("last-event-id: {last}\r\n"),
        };
        let request = format!("GET /api/v1/events HTTP/1.1\r\nhost: x\r\n{header}\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut heard = String::new();
        let mut some = [0; 512];
        while !heard.contains(until) {
            let count = stream.read(&mut some).unwrap();
            assert_ne!(count, 0, "{heard}");
            heard.push_str(std::str::from_utf8(&some[..count]).unwrap());
        }
        heard
    };
    refuse("one");
    refuse("two");
    refuse("three");
    let heard = read("1", "three");
    assert!(heard.contains("text/event-stream"), "{heard}");
    assert!(heard.contains("event: refusal") && heard.contains("id: 2"));
    assert!(
        heard.contains("two") && !heard.contains("\"one\""),
        "{heard}"
    );
    let (code, body) = get(server.address(), "/api/v1/refusals?limit=2", "");
    let page: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(
        (code, &page["items"][0]["unproved_id"]),
        (200, &json!("three"))
    );
    let next = format!(
        "/api/v1/refusals?cursor={}",
        page["cursor"].as_str().unwrap()
    );
    let page: Value = serde_json::from_str(&get(server.address(), &next, "").1).unwrap();
    assert_eq!(page["items"].as_array().unwrap().len(), 1);
    assert_eq!(page["cursor"], Value::Null);
}
