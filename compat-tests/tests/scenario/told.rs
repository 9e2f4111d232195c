//! What an operator is told: who was refused what, and what nobody took.

use weida::{Identity, Runtime, RuntimeConfig};
use weida_testkit::{eventually_some, free_port};

use crate::world::{Gateway, PATIENCE, finish};

/// A gateway where anonymous clients may publish below `up/` and subscribe below `down/`, and weida peers may do nothing.
async fn strict() -> Gateway {
    let admin = free_port();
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
