//! Tests of roles, operator actions and the event stream.

use std::os::unix::net::UnixStream;

use data_encoding::HEXLOWER;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use weida_engine::Rejection;
use weida_engine::metrics::RefusedOp;

use super::*;
use crate::config::{AdminSocket, AuditDestination, AuditSettings};
use crate::monitor::{Command, ReloadResult};
use crate::telemetry::audit::AuditLog;

/// Sends a request with a body, and returns the status, headers and JSON body of the response.
pub(super) fn send_request(
    mut stream: impl Read + Write,
    method: &str,
    path: &str,
    header: &str,
    body: &str,
) -> (u16, String, Value) {
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-type: \
         application/json\r\ncontent-length: {length}\r\n{header}\r\n{body}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let code = response.split(' ').nth(1).unwrap().parse().unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let json = serde_json::from_str(body).unwrap_or_default();
    (code, head.to_ascii_lowercase(), json)
}

fn sha256_hex(token: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(token))
}

pub(super) fn token_file_with_three_roles() -> String {
    let line = |role: &str| format!("{role}:{}", sha256_hex(role));
    ["view", "operate", "admin"].map(line).join("\n")
}

/// Each role includes the lower ones, a token is always required, and every role rejection is
/// audited.
#[test]
fn roles_are_enforced_and_rejections_audited() {
    let folder = tempfile::tempdir().unwrap();
    let state = state();
    let file = folder.path().join("audit.jsonl");
    let settings = AuditSettings {
        to: AuditDestination::File(file.clone()),
        rotate_bytes: 1 << 20,
        keep: 1,
    };
    state.set_audit(AuditLog::open(&settings).unwrap());
    let server = AdminServer::start(
        &admin_config(Some(&token_file_with_three_roles()), false),
        Arc::clone(&state),
    )
    .unwrap();
    // Keep the command queue open. Nothing needs to execute the commands.
    let _commands = state.commands().take_receiver();
    let rows = [
        ("GET", "/api/v1/status", "", [200, 200, 200]),
        ("GET", "/api/v1/refusals", "", [200, 200, 200]),
        ("POST", "/api/v1/routes/up:pause", "", [403, 200, 200]),
        ("POST", "/api/v1/routes/up:resume", "", [403, 200, 200]),
        ("DELETE", "/api/v1/sessions/x", "", [403, 404, 404]),
        ("GET", "/api/v1/audit", "", [403, 403, 200]),
        ("GET", "/api/v1/retire", "", [200, 200, 200]),
        ("POST", "/api/v1/retire", "", [403, 403, 503]),
        ("POST", "/api/v1/drain", "", [403, 403, 202]),
    ];
    let mut rejected = 0;
    for (method, path, body, expected) in rows {
        for (role, expected) in ["view", "operate", "admin"].into_iter().zip(expected) {
            let stream = TcpStream::connect(server.address()).unwrap();
            let header = format!("authorization: Bearer {role}\r\n");
            let (code, head, problem) = send_request(stream, method, path, &header, body);
            assert_eq!(code, expected, "{method} {path} as {role}");
            if code == 403 {
                rejected += 1;
                assert!(head.contains("application/problem+json"), "{head}");
                assert_eq!(problem["code"], "forbidden");
            }
        }
        let stream = TcpStream::connect(server.address()).unwrap();
        assert_eq!(
            send_request(stream, method, path, "", body).0,
            401,
            "{path}"
        );
    }
    state.audit().close_and_wait();
    let text = std::fs::read_to_string(file).unwrap();
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let count = |event: &str| lines.iter().filter(|line| line["event"] == event).count();
    assert_eq!(count("admin-refused"), rejected);
    assert_eq!((count("route-pause"), count("drain")), (2, 1));
    assert!(
        !text.contains(&sha256_hex("admin")),
        "the audit log must not contain a token digest"
    );
}

#[test]
fn gateway_user_needs_no_token_on_the_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("admin.sock");
    let config = config::AdminConfig {
        socket: Some(AdminSocket {
            path: path.clone(),
            required: true,
        }),
        ..admin_config(Some("secret"), true)
    };
    let state = state();
    let server = AdminServer::start(&config, Arc::clone(&state)).unwrap();
    let send = |method: &str, endpoint: &str| {
        send_request(
            UnixStream::connect(&path).unwrap(),
            method,
            endpoint,
            "",
            "",
        )
    };
    assert_eq!(send("GET", "/livez").0, 200);
    let (code, _, route) = send("POST", "/api/v1/routes/up:pause");
    assert_eq!((code, &route["state"]), (200, &json!("paused")));
    let (_, _, route) = send("POST", "/api/v1/routes/up:resume");
    assert_eq!(route["state"], "idle");
    assert_eq!(send("POST", "/api/v1/routes/none:pause").0, 404);
    assert_eq!(send("POST", "/api/v1/routes/up:burn").0, 404);
    drop(server);
    assert!(!path.exists(), "the socket file must be removed");
}

#[test]
fn route_test_reports_the_result_without_sending() {
    let state = state();
    let server =
        AdminServer::start(&admin_config(Some("secret"), false), Arc::clone(&state)).unwrap();
    let send = |body: &str| {
        let stream = TcpStream::connect(server.address()).unwrap();
        let bearer = "authorization: Bearer secret\r\n";
        send_request(stream, "POST", "/api/v1/routes/up:test", bearer, body)
    };
    let (code, _, result) = send(r#"{"topic":"plant/a b"}"#);
    assert_eq!((code, &result["result"]), (200, &json!("sent")), "{result}");
    assert!(result["name"].as_str().unwrap().starts_with("plant."));
    let (_, _, result) = send(r#"{"topic":"office/a"}"#);
    assert_eq!(result["result"], "no-match");
    for invalid in ["", "{", r#"{"topic":1}"#, r#"{"subject":"a"}"#] {
        let (code, head, problem) = send(invalid);
        assert_eq!(code, 400, "{invalid}");
        assert!(head.contains("application/problem+json"), "{head}");
        assert_eq!(problem["code"], "malformed");
    }
    assert_eq!(state.totals().received, 0);
}

#[test]
fn a_source_without_wildcards_is_tested_by_prefix() {
    let try_topic = |prefixes: &str, topic: &str| {
        let source = format!("prefixes = {prefixes}");
        let config = load_config(&FILE.replace(r#"topics = ["plant/#"]"#, &source));
        let server = AdminServer::start(
            &admin_config(Some("secret"), false),
            state_for(&config, None),
        )
        .unwrap();
        let stream = TcpStream::connect(server.address()).unwrap();
        let bearer = "authorization: Bearer secret\r\n";
        let body = json!({ "topic": topic }).to_string();
        let (code, _, result) =
            send_request(stream, "POST", "/api/v1/routes/up:test", bearer, &body);
        assert_eq!(code, 200, "{result}");
        (result["result"].clone(), result["name"].clone())
    };
    let sent = (json!("sent"), json!("feed.temp"));
    assert_eq!(try_topic("[]", "feed/temp"), sent);
    assert_eq!(try_topic(r#"["feed/t"]"#, "feed/temp"), sent);
    assert_eq!(try_topic(r#"["feed/t"]"#, "feed/hum").0, "no-match");
}

#[test]
fn config_check_does_not_reveal_secrets() {
    let text = |token: &str| {
        let inline = "[gateway]\nallow_inline_secrets = true\n";
        let token = format!("[admin]\ntoken = \"{token}\"\n");
        FILE.replace("[gateway]\n", inline) + &token
    };
    let state = state();
    let config = load_config(&text("hunter2hunter2hunter2"));
    state.reloads().set_initial(Arc::clone(&config.loaded));
    let server = AdminServer::start(&admin_config(Some("secret"), false), state).unwrap();
    let bearer = "authorization: Bearer secret\r\n";
    let check = |token: &str| {
        let stream = TcpStream::connect(server.address()).unwrap();
        let path = "/api/v1/config:check";
        send_request(stream, "POST", path, bearer, &text(token)).2
    };
    let [same, other] = ["hunter2hunter2hunter2", "hunter3hunter3hunter3"].map(check);
    assert_eq!(
        (&same["good"], &same["changes"]),
        (&json!(true), &json!([]))
    );
    assert_eq!(same, other);
}

/// A rejected reload returns 409, and an applied one the new generation.
#[test]
fn reload_responds_with_its_result() {
    let state = state();
    let mut commands = state.commands().take_receiver().unwrap();
    let main_loop = std::thread::spawn(move || {
        for generation in [1, 2] {
            let Some(Command::Reload(reply)) = commands.blocking_recv() else {
                panic!("expected a reload command");
            };
            let result = match generation {
                1 => ReloadResult::Rejected {
                    generation,
                    findings: Vec::new(),
                },
                _ => ReloadResult::Applied {
                    generation,
                    changes: Vec::new(),
                },
            };
            reply.send(result).unwrap();
        }
    });
    let server = AdminServer::start(&admin_config(Some("secret"), false), state).unwrap();
    let send = || {
        let stream = TcpStream::connect(server.address()).unwrap();
        let bearer = "authorization: Bearer secret\r\n";
        send_request(stream, "POST", "/api/v1/reload", bearer, "")
    };
    let (code, _, problem) = send();
    assert_eq!((code, &problem["code"]), (409, &json!("rejected")));
    let (code, _, result) = send();
    assert_eq!((code, &result["generation"]), (200, &json!(2)));
    main_loop.join().unwrap();
    assert_eq!(send().0, 503, "the command queue is closed");
}

#[test]
fn event_stream_resumes_after_last_event_id() {
    let state = state();
    let server =
        AdminServer::start(&admin_config(Some("secret"), false), Arc::clone(&state)).unwrap();
    let bearer = "authorization: Bearer secret\r\n";
    let record_rejection = |id: &str| {
        state.record_rejection(&Rejection {
            client_id: Some(id.to_owned()),
            ..Rejection::new("devices", RefusedOp::Connect, "not_authorized")
        });
    };
    let read = |last: &str, until: &str| {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        let header = match last {
            "" => String::new(),
            last => format!("last-event-id: {last}\r\n"),
        };
        let request = format!("GET /api/v1/events HTTP/1.1\r\nhost: x\r\n{bearer}{header}\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut received = String::new();
        let mut buffer = [0; 512];
        while !received.contains(until) {
            let count = stream.read(&mut buffer).unwrap();
            assert_ne!(count, 0, "{received}");
            received.push_str(std::str::from_utf8(&buffer[..count]).unwrap());
        }
        received
    };
    record_rejection("one");
    record_rejection("two");
    record_rejection("three");
    let received = read("1", "three");
    assert!(received.contains("text/event-stream"), "{received}");
    assert!(received.contains("event: refusal") && received.contains("id: 2"));
    assert!(
        received.contains("two") && !received.contains("\"one\""),
        "{received}"
    );
    let (code, body) = get(server.address(), "/api/v1/refusals?limit=2", bearer);
    let page: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(
        (code, &page["items"][0]["unproved_id"]),
        (200, &json!("three"))
    );
    let next = format!(
        "/api/v1/refusals?cursor={}",
        page["cursor"].as_str().unwrap()
    );
    let page: Value = serde_json::from_str(&get(server.address(), &next, bearer).1).unwrap();
    assert_eq!(page["items"].as_array().unwrap().len(), 1);
    assert_eq!(page["cursor"], Value::Null);
}
