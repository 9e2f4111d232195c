//! What an operator is told: who was refused what, what nobody took, and which weida peers are gone.

use std::path::Path;
use std::time::Duration;

use weida::{Identity, Runtime, RuntimeConfig};
use weida_testkit::{Process, Ready, bin, eventually_some};

use crate::world::{Gateway, PATIENCE, admin_port, finish};

/// A peer that was killed without a word is missed after the idle timeout, 30 s; a busy machine gets as much again.
const SILENCE: Duration = Duration::from_secs(75);

/// A gateway where anonymous clients may publish below `up/` and subscribe below `down/`, and weida peers may do nothing.
async fn strict() -> Gateway {
    let admin = admin_port();
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listen]]
name = "plain"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "up"
from = {{ listen = "plain", filter = "up/#" }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "in"
from = {{ weida = "/in", pattern = "pull" }}
to = {{ listen = "plain" }}
[[grant]]
who = ["anonymous"]
listen = "plain"
publish = ["up/#", "other/#"]
subscribe = ["down/#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await
}

/// The line of the log that has all of these parts.
async fn line(gateway: &Gateway, parts: &[&str]) -> String {
    let found = eventually_some(
        || async {
            let lines = gateway.process.stderr();
            lines
                .into_iter()
                .find(|line| parts.iter().all(|part| line.contains(part)))
        },
        PATIENCE,
    )
    .await;
    found.unwrap_or_else(|| panic!("no line has {parts:?}: {:#?}", gateway.process.stderr()))
}

/// Each refusal names the listener, where it came from, who it was, and what for.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_6_1_a_refusal_names_who_and_what() {
    let gateway = strict().await;
    let port = gateway.mqtt_port.to_string();
    let from = "\"addr\":\"127.0.0.1:";
    let publish = ["-V", "5", "-p", &port, "-q", "1", "-m", "x"];
    let topic = ["-t", "secret/7", "-i", "press-1"];
    let (_, _, said) = finish("mosquitto_pub", &[&publish[..], &topic].concat(), b"").await;
    assert!(said.contains("uthor") || said.contains("135"), "{said}");
    let parts = ["publish refused", "\"listener\":\"plain\"", from];
    let refused = line(&gateway, &parts).await;
    for part in ["anonymous", "secret/7", "not_authorized", "0x87", "press-1"] {
        assert!(refused.contains(part), "{part} is not in {refused}");
    }
    let subscribe = ["-V", "5", "-p", &port, "-t", "secret/#", "-W", "20", "-E"];
    finish("mosquitto_sub", &subscribe, b"").await;
    let refused = line(
        &gateway,
        &["filter refused", "\"listener\":\"plain\"", from],
    )
    .await;
    for part in ["anonymous", "secret/#", "not_authorized", "0x87"] {
        assert!(refused.contains(part), "{part} is not in {refused}");
    }

    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap().to_string();
    let tls = weida::ClientTls::new(weida::Trust::by_address()).with_identity(identity);
    let pusher = runtime.pusher(tls.clone());
    pusher
        .connect(&format!("{}/in", gateway.weida))
        .await
        .unwrap();
    let meta = weida::TransferMeta::default().with_topic("plant.7\n");
    pusher.send_with(meta, b"x").await.unwrap();
    let refused = line(&gateway, &["no matching grant", "publish"]).await;
    for part in ["\"listener\":\"weida\"", "127.0.0.1:", "/in", &key] {
        assert!(refused.contains(part), "{part} is not in {refused}");
    }
    assert!(
        refused.contains(r#""plant.7\\n"#) || refused.contains("plant.7\\\\n"),
        "{refused}"
    );
    let subscriber = runtime.subscriber(tls);
    subscriber.subscribe("a.#").await.unwrap();
    subscriber
        .connect(&format!("{}/up", gateway.weida))
        .await
        .unwrap();
    let refused = line(&gateway, &["no matching grant", "subscribe"]).await;
    for part in ["\"listener\":\"weida\"", "/up", "a.#", &key] {
        assert!(refused.contains(part), "{part} is not in {refused}");
    }
}

/// A topic that neither a route nor a client takes is no silent loss: 0x10 to who asks, a count, and one line for everybody.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_rule_2_what_nobody_takes_is_told() {
    let gateway = strict().await;
    let port = gateway.mqtt_port.to_string();
    for qos in ["0", "1", "0"] {
        let arguments = [
            "-V", "5", "-p", &port, "-q", qos, "-m", "x", "-t", "other/1",
        ];
        let (code, _, said) =
            finish("mosquitto_pub", &[&arguments[..], &["-d"]].concat(), b"").await;
        assert_eq!(code, Some(0), "{said}");
    }
    for (qos, count) in [("0", 2.0), ("1", 1.0)] {
        let series = format!(
            "weida_gateway_mqtt_publish_total{{listener=\"plain\",qos=\"{qos}\",dir=\"ingress\",result=\"no_subscriber\"}}"
        );
        gateway.metric_reaches(&series, count).await;
    }
    let told = line(&gateway, &["MQT002", "plain"]).await;
    assert!(told.contains("matched no route or subscriber"), "{told}");
    let lines = gateway.process.stderr();
    let lines = lines.iter().filter(|line| line.contains("MQT002")).count();
    assert_eq!(lines, 1, "not one for each message");
}

/// `weida serve` at a port that stays its own from one life to the next.
async fn serve(folder: &Path, role: &str, url: &str) -> Process {
    Process::builder(bin("weida").unwrap())
        .args(["serve", role, "--identity"])
        .arg(folder.join(format!("peer{role}.pem")))
        .arg(url)
        .ready(Ready::Line("weida://sha256:".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap()
}

fn address(process: &Process) -> String {
    let lines = process.stdout();
    let found = lines.into_iter().find(|line| line.starts_with("weida://"));
    found.unwrap()
}

/// The URL that was printed, without its key: what the next life of the process binds.
fn bind_again(address: &str) -> String {
    format!("weida://{}", address.split_once('@').unwrap().1)
}

/// A weida peer that is killed is missed by status and metrics, whether it was a destination or a source, and found again.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_rule_6_a_killed_peer_is_missed_and_found_again() {
    let folder = tempfile::tempdir().unwrap();
    let mut sink = serve(folder.path(), "--sink", "weida://127.0.0.1:0/sink").await;
    let mut source = serve(folder.path(), "--pub", "weida://127.0.0.1:0/md").await;
    let (to, from) = (address(&sink), address(&source));
    let admin = admin_port();
    let gateway = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[route]]
name = "push"
from = {{ listen = "mqtt", filter = "up/#" }}
to = {{ weida = "{to}", pattern = "push" }}
[[route]]
name = "subscribe"
from = {{ weida = "{from}", pattern = "subscribe" }}
to = {{ listen = "mqtt" }}
delivery = "at-most-once"
[[grant]]
who = ["anonymous"]
publish = ["up/#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await;
    let url = format!("http://127.0.0.1:{admin}");
    let both = async |state: &str, reason: &str| {
        for route in ["push", "subscribe"] {
            let series =
                format!("weida_gateway_route_state{{route=\"{route}\",state=\"{state}\"}}");
            let reached = eventually_some(
                || async { gateway.metric(&series).await.filter(|now| *now >= 1.0) },
                SILENCE,
            )
            .await;
            assert!(reached.is_some(), "{route} is not {state}");
            let arguments = ["status", "--url", &url];
            let (code, shown, _) = finish(bin("weida-gateway").unwrap(), &arguments, b"").await;
            assert_eq!(code, Some(0), "a peer is no part of being ready");
            let wanted = format!("{route} {state}{reason}");
            assert!(shown.contains(&wanted), "{wanted} is not in {shown}");
        }
    };
    both("idle", ",").await;
    sink.kill().unwrap();
    source.kill().unwrap();
    both("retrying", " (the ").await;
    assert_eq!(
        gateway
            .metric("weida_gateway_peer_connections{direction=\"dialled\"}")
            .await,
        Some(0.0)
    );
    let _sink = serve(folder.path(), "--sink", &bind_again(&to)).await;
    let _source = serve(folder.path(), "--pub", &bind_again(&from)).await;
    both("idle", ",").await;
    for route in ["push", "subscribe"] {
        let series = format!("weida_gateway_route_redials_total{{route=\"{route}\"}}");
        gateway.metric_reaches(&series, 1.0).await;
    }
}
