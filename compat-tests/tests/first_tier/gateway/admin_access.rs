//! Access control and auditing of the admin API, and `check` against a running gateway.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use weida_testkit::{Gateway, TIMEOUT, bin, eventually, free_port, run_command};

/// SHA-256 of `only-looks`.
const DIGEST: &str = "e2f53b4aad1d3ef0fca0d20aca4bb9cad0824ff168f0057a668f559fd0188831";

/// Sends one request and returns its status code.
fn request_status(port: u16, request: &str, token: &str) -> u16 {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let request = format!(
        "{request} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 0\r\n\
         authorization: Bearer {token}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

fn audited_rejections(folder: &Path) -> usize {
    let text = std::fs::read_to_string(folder.join("data/audit.jsonl")).unwrap_or_default();
    let lines = text
        .lines()
        .filter(|line| line.contains("\"admin-refused\""));
    lines.count()
}

/// A non-loopback address requires a token, the `view` role is read-only, guessing is throttled
/// after five attempts, and every rejection is audited. Local commands need no token.
#[tokio::test(flavor = "multi_thread")]
async fn admin_api_enforces_tokens_and_roles() {
    let port = free_port();
    let configuration = |admin: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "/mqtt", pattern = "publish" }}
delivery = "at-most-once"
[admin]
bind = "127.0.0.1:{port}"
{admin}
"##
        )
    };
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let open = configuration("").replace(&format!("127.0.0.1:{port}"), "0.0.0.0:7480");
    std::fs::write(path("open.toml"), open).unwrap();
    let gateway = bin("weida-gateway").unwrap();
    let gateway = gateway.to_str().unwrap();
    let (code, _, stderr) = run_command(gateway, &["-c", &path("open.toml"), "check"], b"").await;
    assert!(
        code == Some(3) && stderr.contains("E060"),
        "{code:?} {stderr}"
    );

    std::fs::write(path("tokens"), format!("view:{DIGEST}\n")).unwrap();
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(path("tokens"), mode).unwrap();
    let guarded = configuration("token_file = \"tokens\"");
    let running = Gateway::run_in(folder.path().to_owned(), &guarded).await;
    assert_eq!(
        request_status(port, "GET /api/v1/routes/up", "only-looks"),
        200
    );
    assert_eq!(
        request_status(port, "POST /api/v1/routes/up:pause", "only-looks"),
        403
    );
    assert_eq!(
        request_status(port, "POST /api/v1/reload", "only-looks"),
        403
    );
    let guesses: Vec<u16> = (0..20)
        .map(|guess| request_status(port, "GET /api/v1/status", &guess.to_string()))
        .collect();
    assert_eq!(guesses, [vec![401; 5], vec![429; 15]].concat());
    let written = || audited_rejections(folder.path()) == 22;
    let count = audited_rejections(folder.path());
    assert!(eventually(written, TIMEOUT).await, "{count} lines");

    let configuration = path("gateway.toml");
    for (arguments, expected) in [
        (&["routes", "pause", "up"][..], "up paused"),
        (&["routes", "resume", "up"], "up idle"),
        (&["routes", "list"], "up     idle"),
        (
            &["routes", "test", "--running", "up", "--topic", "plant/a"],
            "would be delivered",
        ),
        (&["status"], "up     idle"),
    ] {
        let arguments = [&["-c", &configuration], arguments].concat();
        let (code, out, error) = run_command(gateway, &arguments, b"").await;
        assert_eq!(code, Some(0), "{arguments:?}: {error}");
        assert!(out.contains(expected), "{arguments:?}: {out}");
    }
    drop(running);
}

/// `check --diff` shows what a reload would change, and `check --connect` whether a broker accepts
/// the login.
#[tokio::test(flavor = "multi_thread")]
async fn check_queries_the_gateway_and_the_brokers() {
    let admin = free_port();
    let configuration = |max: u32, name: &str| {
        format!(
            r##"
[gateway]
name = "{name}"
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[limits]
max_sessions = {max}
[admin]
bind = "127.0.0.1:{admin}"
"##
        )
    };
    let folder = tempfile::tempdir().unwrap();
    let first = configuration(100, "one");
    let running = Gateway::run_in(folder.path().to_owned(), &first).await;
    let gateway = bin("weida-gateway").unwrap();
    let other = folder.path().join("other.toml");
    let other_path = other.display().to_string();
    let check = async |configuration: &str, arguments: &[&str]| {
        std::fs::write(&other, configuration).unwrap();
        let arguments = [&["-c", &other_path, "check"], arguments].concat();
        run_command(&gateway, &arguments, b"").await
    };
    let url = format!("http://127.0.0.1:{admin}");
    let (code, out, stderr) = check(&configuration(100, "one"), &["--diff", &url]).await;
    assert!(
        code == Some(0) && out.contains("no changes"),
        "{out} {stderr}"
    );
    let (code, out, stderr) = check(&configuration(200, "two"), &["--diff", &url]).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(out.contains("limits.max_sessions: 100 -> 200"), "{out}");
    assert!(
        out.contains("`gateway.name` changes only with a restart"),
        "{out}"
    );

    let broker = |port: u16| {
        let broker = format!(
            "[[broker]]\nname = \"plant\"\nprotocol = \"mqtt\"\nurl = \"mqtt://127.0.0.1:{port}\"\n"
        );
        format!("{first}{broker}")
    };
    let (code, out, stderr) = check(&broker(running.mqtt_port), &["--connect"]).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(out.contains("broker plant: connected, MQTT 5"), "{out}");
    let port = free_port();
    let (code, _, stderr) = check(&broker(port), &["--connect"]).await;
    let refused = "broker plant: the server cannot be reached: connection refused";
    assert!(
        code == Some(6) && stderr.contains(refused),
        "{code:?} {stderr}"
    );
    assert!(
        stderr.contains(&format!("mqtt://127.0.0.1:{port}")),
        "{stderr}"
    );
}
