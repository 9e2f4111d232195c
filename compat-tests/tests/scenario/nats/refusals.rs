//! What a NATS server does not let us do stays with the route that wanted it. [gateway 17: 20] [nats 8] [weida S17-31, S17-33]

use weida::{ClientTls, Identity, TransferMeta, Trust};
use weida_testkit::{NatsServer, NatsVersion, bin, eventually_some, free_port};

use super::runtime;
use crate::world::{Gateway, PATIENCE, finish};

const USERS: &str = r#"authorization { users: [
    { user: gw, password: pw, permissions: { publish: { deny: ["secret.>"] }, subscribe: { deny: ["secret.>"] } } }
] }"#;

/// The gateway logged in as somebody who may not do everything.
fn configuration(url: &str, password: &str) -> String {
    format!(
        r##"
[gateway]
data_dir = "data"
allow_inline_secrets = true
[[listen]]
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
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/ask"]
subscribe = ["/open", "/secret"]
[admin]
bind = "127.0.0.1:{}"
"##,
        free_port()
    )
}

/// A subject that is denied breaks its own route, a request there is refused at once, and everything else goes on.
#[tokio::test(flavor = "multi_thread")]
async fn nats_scenario_20_what_is_denied_concerns_one_route() {
    let server = NatsServer::start_with(NatsVersion::Current, USERS).await;
    let gateway = Gateway::run(&configuration(&server.url(), "pw")).await;
    let state = |route: &str, state: &str| {
        format!(r#"weida_gateway_route_state{{route="{route}",state="{state}"}}"#)
    };
    gateway
        .metric_reaches(&state("secret", "broken"), 1.0)
        .await;
    assert_eq!(gateway.metric(&state("open", "broken")).await, Some(0.0));
    let runtime = runtime();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let requester = runtime.requester(tls);
    requester
        .connect(&format!("{}/ask", gateway.weida))
        .await
        .unwrap();
    let ask = async |topic: &str| {
        let meta = TransferMeta::default().with_topic(topic);
        requester.request_with(meta, b"?").await
    };
    let refused = ask("secret.a").await.unwrap_err().to_string();
    assert!(refused.to_lowercase().contains("reject"), "{refused}");
    // Nobody answers there, and that is said at once too.
    let nobody = ask("open.a").await.unwrap_err().to_string();
    assert!(!nobody.to_lowercase().contains("reject"), "{nobody}");
    let denied = r#"weida_gateway_nats_denied_total{broker="n"}"#;
    gateway.metric_reaches(denied, 2.0).await;
    let log = eventually_some(
        || async {
            let lines = gateway.process.stderr();
            lines
                .into_iter()
                .find(|line| line.contains("publish permission denied"))
        },
        PATIENCE,
    );
    assert!(log.await.unwrap().contains("secret.a"));
    gateway.law_holds().await;
}

/// `check --connect` says who lets us in, and why one does not.
#[tokio::test(flavor = "multi_thread")]
async fn nats_15_check_connects_to_servers() {
    let server = NatsServer::start_with(NatsVersion::Current, USERS).await;
    for (password, code, says) in [
        ("pw", Some(0), "broker n: connected, NATS 2."),
        (
            "wrong",
            Some(6),
            "broker n: the server rejected the credentials",
        ),
    ] {
        let file = server.folder().join("gateway.toml");
        std::fs::write(&file, configuration(&server.url(), password)).unwrap();
        let file = file.to_str().unwrap();
        let check = ["--config", file, "check", "--connect"];
        let (ended, out, said) = finish(bin("weida-gateway").unwrap(), &check, b"").await;
        assert_eq!(ended, code, "{out}\n{said}");
        assert!((out.clone() + &said).contains(says), "{out}\n{said}");
    }
}
