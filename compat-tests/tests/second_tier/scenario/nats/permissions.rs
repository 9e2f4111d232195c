//! An operation that a NATS server denies affects only its own route.

use weida::{ClientTls, Identity, TransferMeta, Trust};
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, TIMEOUT, bin, eventually_some, free_port, run_command,
};

use super::runtime;

const USERS: &str = r#"authorization { users: [
    { user: gw, password: pw, permissions: { publish: { deny: ["secret.>"] }, subscribe: { deny: ["secret.>"] } } }
] }"#;

/// Returns a configuration that logs in as a user with restricted permissions.
fn configuration(url: &str, password: &str) -> String {
    format!(
        r##"
[gateway]
data_dir = "data"
allow_inline_secrets = true
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "n"
protocol = "nats"
url = "{url}"
username = "gw"
password = "{password}"
[[route]]
name = "open"
from = {{ broker = "n", subject = "open.>" }}
to = {{ weida = "/open", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "secret"
from = {{ broker = "n", subject = "secret.>" }}
to = {{ weida = "/secret", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "ask"
from = {{ weida = "/ask", pattern = "reply" }}
to = {{ broker = "n", subject = "{{topic}}", reply = "first" }}
delivery = "at-most-once"
timeout = "5s"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/ask"]
subscribe = ["/open", "/secret"]
[admin]
bind = "127.0.0.1:{}"
"##,
        free_port()
    )
}

/// A denied subject fails its own route, a request to it is rejected immediately, and other routes
/// continue.
#[tokio::test(flavor = "multi_thread")]
async fn denied_subject_affects_only_its_route() {
    let server = NatsServer::start_with(NatsVersion::Current, USERS).await;
    let gateway = Gateway::run(&configuration(&server.url(), "pw")).await;
    let state = |route: &str, state: &str| {
        format!(r#"weida_gateway_route_state{{route="{route}",state="{state}"}}"#)
    };
    gateway
        .wait_for_metric(&state("secret", "broken"), 1.0)
        .await;
    assert_eq!(gateway.metric(&state("open", "broken")).await, Some(0.0));
    let runtime = runtime();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let requester = runtime.requester(tls);
    requester
        .connect(&format!("{}/ask", gateway.weida))
        .await
        .unwrap();
    let request = async |topic: &str| {
        let meta = TransferMeta::default().with_topic(topic);
        requester.request_with(meta, b"?").await
    };
    let denied_error = request("secret.a").await.unwrap_err().to_string();
    assert!(
        denied_error.to_lowercase().contains("reject"),
        "{denied_error}"
    );
    // A subject without responders also fails immediately, with another error.
    let no_responders = request("open.a").await.unwrap_err().to_string();
    assert!(
        !no_responders.to_lowercase().contains("reject"),
        "{no_responders}"
    );
    let denied = r#"weida_gateway_nats_denied_total{broker="n"}"#;
    gateway.wait_for_metric(denied, 2.0).await;
    let log = eventually_some(
        || async {
            let lines = gateway.process.stderr();
            lines
                .into_iter()
                .find(|line| line.contains("publish permission denied"))
        },
        TIMEOUT,
    );
    assert!(log.await.unwrap().contains("secret.a"));
    gateway.assert_counters_balance().await;
}

/// `check --connect` reports a successful login, or the reason for a failure.
#[tokio::test(flavor = "multi_thread")]
async fn check_connects_to_servers() {
    let server = NatsServer::start_with(NatsVersion::Current, USERS).await;
    for (password, code, expected) in [
        ("pw", Some(0), "broker n: connected, NATS 2."),
        (
            "wrong",
            Some(6),
            "broker n: the server rejected the credentials",
        ),
    ] {
        let file = server.dir().join("gateway.toml");
        std::fs::write(&file, configuration(&server.url(), password)).unwrap();
        let file = file.to_str().unwrap();
        let check = ["--config", file, "check", "--connect"];
        let (ended, out, stderr) = run_command(bin("weida-gateway").unwrap(), &check, b"").await;
        assert_eq!(ended, code, "{out}\n{stderr}");
        assert!(
            (out.clone() + &stderr).contains(expected),
            "{out}\n{stderr}"
        );
    }
}
