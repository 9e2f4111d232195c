//! The log lines for rejected operations and for messages without a destination.

use weida::{Identity, Runtime, RuntimeConfig};
use weida_testkit::{Gateway, TIMEOUT, eventually_some, free_port, run_command};

/// Starts a gateway where anonymous clients may publish below `up/` and subscribe below `down/`,
/// and weida peers may do nothing.
async fn start_strict_gateway() -> Gateway {
    let admin = free_port();
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "plain"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "up"
from = {{ listener = "plain", topic = "up/#" }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "in"
from = {{ weida = "/in", pattern = "pull" }}
to = {{ listener = "plain" }}
[[acl]]
principals = ["anonymous"]
listener = "plain"
publish = ["up/#", "other/#"]
subscribe = ["down/#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await
}

/// Waits for a log line that contains all of `parts`.
async fn wait_for_log_line(gateway: &Gateway, parts: &[&str]) -> String {
    let found = eventually_some(
        || async {
            let lines = gateway.process.stderr();
            lines
                .into_iter()
                .find(|line| parts.iter().all(|part| line.contains(part)))
        },
        TIMEOUT,
    )
    .await;
    found.unwrap_or_else(|| panic!("no line has {parts:?}: {:#?}", gateway.process.stderr()))
}

/// Each rejection is logged with the listener, the address, the principal and the topic.
#[tokio::test(flavor = "multi_thread")]
async fn rejection_log_names_the_client_and_the_topic() {
    let gateway = start_strict_gateway().await;
    let port = gateway.mqtt_port.to_string();
    let from = "\"addr\":\"127.0.0.1:";
    let publish = ["-V", "5", "-p", &port, "-q", "1", "-m", "x"];
    let topic = ["-t", "secret/7", "-i", "press-1"];
    let (_, _, stderr) = run_command("mosquitto_pub", &[&publish[..], &topic].concat(), b"").await;
    assert!(
        stderr.contains("uthor") || stderr.contains("135"),
        "{stderr}"
    );
    let parts = ["publish refused", "\"listener\":\"plain\"", from];
    let rejection = wait_for_log_line(&gateway, &parts).await;
    for part in ["anonymous", "secret/7", "not_authorized", "0x87", "press-1"] {
        assert!(rejection.contains(part), "{part} is not in {rejection}");
    }
    let subscribe = ["-V", "5", "-p", &port, "-t", "secret/#", "-W", "20", "-E"];
    run_command("mosquitto_sub", &subscribe, b"").await;
    let rejection = wait_for_log_line(
        &gateway,
        &["filter refused", "\"listener\":\"plain\"", from],
    )
    .await;
    for part in ["anonymous", "secret/#", "not_authorized", "0x87"] {
        assert!(rejection.contains(part), "{part} is not in {rejection}");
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
    pusher.send(b"x").await.unwrap();
    let rejection = wait_for_log_line(&gateway, &["no matching ACL rule", "publish"]).await;
    for part in ["\"listener\":\"weida\"", "127.0.0.1:", "/in", &key] {
        assert!(rejection.contains(part), "{part} is not in {rejection}");
    }
    let subscriber = runtime.subscriber(tls);
    subscriber.subscribe("a.#").await.unwrap();
    subscriber
        .connect(&format!("{}/up", gateway.weida))
        .await
        .unwrap();
    let rejection = wait_for_log_line(&gateway, &["no matching ACL rule", "subscribe"]).await;
    for part in ["\"listener\":\"weida\"", "/up", "a.#", &key] {
        assert!(rejection.contains(part), "{part} is not in {rejection}");
    }
}

/// A publish that matches no route or subscriber is counted, and logged once per listener.
#[tokio::test(flavor = "multi_thread")]
async fn unroutable_publish_is_counted_and_logged_once() {
    let gateway = start_strict_gateway().await;
    let port = gateway.mqtt_port.to_string();
    for qos in ["0", "1", "0"] {
        let arguments = [
            "-V", "5", "-p", &port, "-q", qos, "-m", "x", "-t", "other/1",
        ];
        let (code, _, stderr) =
            run_command("mosquitto_pub", &[&arguments[..], &["-d"]].concat(), b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    }
    for (qos, count) in [("0", 2.0), ("1", 1.0)] {
        let series = format!(
            "weida_gateway_mqtt_publish_total{{listener=\"plain\",qos=\"{qos}\",dir=\"ingress\",result=\"no_subscriber\"}}"
        );
        gateway.wait_for_metric(&series, count).await;
    }
    let logged = wait_for_log_line(&gateway, &["MQT002", "plain"]).await;
    assert!(
        logged.contains("matched no route or subscriber"),
        "{logged}"
    );
    let lines = gateway.process.stderr();
    let lines = lines.iter().filter(|line| line.contains("MQT002")).count();
    assert_eq!(lines, 1, "not one for each message");
}
