//! What a newcomer does: quickstart, and a message each way with the stock clients.

use weida_testkit::{NatsServer, NatsVersion, Process, bin};

use crate::world::{Gateway, PATIENCE, finish};

const BAD_NAMES: &str =
    r#"weida_gateway_route_dead_lettered_total{route="weida-to-mqtt",cause="bad_name"}"#;

/// `mosquitto_pub -t plant/7/temp -m 21.5 -q 1` makes `weida sub` print it with topic `plant.7.temp`.
#[tokio::test(flavor = "multi_thread")]
async fn done_when_1_a_message_crosses_from_mqtt_to_weida() {
    let gateway = Gateway::quickstart(&[]).await;
    let subscriber = Process::builder(bin("weida").unwrap())
        .args(["sub", "--count", "1", &format!("{}/mqtt", gateway.weida)])
        .spawn()
        .await
        .unwrap();
    let port = gateway.mqtt_port.to_string();
    // A fan-out keeps nothing: publish until the subscription stands and a copy was taken.
    let crossing = async {
        loop {
            let (code, _, stderr) = finish(
                "mosquitto_pub",
                &["-p", &port, "-t", "plant/7/temp", "-m", "21.5", "-q", "1"],
                b"",
            )
            .await;
            assert_eq!(code, Some(0), "{stderr}");
            if subscriber
                .line("21.5", std::time::Duration::from_millis(300))
                .await
                .is_some()
            {
                break;
            }
        }
    };
    tokio::time::timeout(PATIENCE, crossing)
        .await
        .expect("a message arrives");
    assert_eq!(subscriber.stdout(), ["21.5"]);
    let said = subscriber.stderr();
    assert_eq!(said[0], "subscribed");
    assert_eq!(said[said.len() - 1], "plant.7.temp");
    let connects =
        r#"weida_gateway_mqtt_connects_total{listener="mqtt",version="3.1.1",result="success"}"#;
    gateway.metric_reaches(connects, 1.0).await;
    gateway.law_holds().await;
}

/// `weida send --topic cmd.7.open` to `/to-mqtt` reaches `mosquitto_sub -t 'cmd/#'`; one without a topic is refused with the
/// reason.
#[tokio::test(flavor = "multi_thread")]
async fn done_when_2_a_message_crosses_from_weida_to_mqtt() {
    let gateway = Gateway::quickstart(&[]).await;
    let port = gateway.mqtt_port.to_string();
    let subscriber = Process::builder("stdbuf")
        .args([
            "-oL",
            "mosquitto_sub",
            "-p",
            &port,
            "-v",
            "-d",
            "-t",
            "cmd/#",
        ])
        .spawn()
        .await
        .unwrap();
    assert!(subscriber.line("Subscribed", PATIENCE).await.is_some());
    let to_mqtt = format!("{}/to-mqtt", gateway.weida);
    let weida = bin("weida").unwrap();
    let (code, _, stderr) =
        finish(&weida, &["send", "--topic", "cmd.7.open", &to_mqtt], b"now").await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(subscriber.line("cmd/7/open now", PATIENCE).await.is_some());

    // Longer than the stream window, so that the refusal is sure to be seen by its sender.
    let long = vec![b'x'; 3 << 20];
    let (code, _, stderr) = finish(&weida, &["send", &to_mqtt], &long).await;
    assert_eq!(code, Some(3), "{stderr}");

    // MQTT has no empty topic.
    finish(&weida, &["send", &to_mqtt], b"no topic").await;
    gateway.metric_reaches(BAD_NAMES, 1.0).await;
    assert!(
        gateway
            .process
            .line("the name is empty", PATIENCE)
            .await
            .is_some(),
        "the reason is logged"
    );
    gateway.law_holds().await;
}

/// One message with a topic or a content type that Mosquitto's clients close over: they stay connected, the
/// message is dead-lettered, and the next message arrives. Named loss N17.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_n17_a_weida_peer_disconnects_nobody() {
    let gateway = Gateway::quickstart(&[]).await;
    let port = gateway.mqtt_port.to_string();
    let mut subscriber = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-p", &port, "-d", "-v"])
        .args(["-t", "#"])
        .spawn()
        .await
        .unwrap();
    assert!(subscriber.line("Subscribed", PATIENCE).await.is_some());
    let runtime = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
    let pusher = runtime.pusher(weida::ClientTls::new(weida::Trust::by_address()));
    pusher
        .connect(&format!("{}/to-mqtt", gateway.weida))
        .await
        .unwrap();
    let meta = |topic: &str| weida::TransferMeta::default().with_topic(topic);
    for topic in ["cmd\nopen", "cmd.\u{7f}", "\u{85}", "\u{ffff}"] {
        // A short message may be away before the refusal comes: this or that, the subscriber stays.
        let _told: Result<(), weida::Error> = pusher.send_with(meta(topic), b"x").await;
    }
    gateway.metric_reaches(BAD_NAMES, 4.0).await;
    let odd = meta("cmd.next").with_content_type("text\nplain");
    pusher.send_with(odd, b"here").await.unwrap();
    assert!(subscriber.line("cmd/next here", PATIENCE).await.is_some());
    assert!(subscriber.is_running());
    let lost = format!("{:?}", subscriber.stdout());
    assert!(!lost.contains("DISCONNECT"), "{lost}");
    gateway.law_holds().await;
}

/// Whoever tries it out sees why a client was cut, without asking for more logging: nobody publishes below `$`, and 3.1.1 has no
/// other way to say so.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_rule_6_a_quickstart_says_why_a_client_was_cut() {
    let folder = tempfile::tempdir().unwrap();
    let mut process = Process::builder(bin("weida-gateway").unwrap())
        .args(["quickstart", "--data-dir", "data"])
        .args(["--mqtt", "127.0.0.1:0", "--weida", "127.0.0.1:0"])
        .args(["--admin", "127.0.0.1:0"])
        .current_dir(folder.path())
        .ready(weida_testkit::Ready::Line("is running".to_owned()))
        .ready_within(PATIENCE)
        .grace(std::time::Duration::from_secs(12))
        .spawn()
        .await
        .unwrap();
    let line = process.line("  MQTT ", PATIENCE).await.unwrap();
    let port = line.rsplit(':').next().unwrap().trim().to_owned();
    let arguments = [
        "-V", "311", "-p", &port, "-i", "pub-7", "-t", "$x/a", "-m", "x", "-q", "1",
    ];
    let (_code, _, _) = finish("mosquitto_pub", &arguments, b"").await;
    let said = process.line("MQTT 3.1.1 publish refused", PATIENCE).await;
    let said = said.unwrap_or_else(|| panic!("{:?}", process.stderr()));
    assert!(said.contains("pub-7"), "{said}");
    assert!(process.is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_server_the_demo_crosses_to_nats_too() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let at = format!("127.0.0.1:{}", server.port);
    let gateway = Gateway::quickstart(&["--demo", "--nats", &at]).await;
    let line = gateway.process.line("\"schema\"", PATIENCE).await.unwrap();
    let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
    let crossed = ["to", "arrived", "payload"].map(|it| &ready["demo"][5][it]);
    assert_eq!(crossed, ["NATS", "demo.from-mqtt", "21.5"], "{line}");
    let delivered = r#"weida_gateway_route_delivered_total{route="mqtt-to-nats"}"#;
    gateway.metric_reaches(delivered, 5.0).await;
}
