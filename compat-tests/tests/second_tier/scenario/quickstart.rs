//! The `quickstart` command, with a message in each direction.

use weida_testkit::{Gateway, NatsServer, NatsVersion, Process, TIMEOUT, bin, run_command};

const BAD_NAMES: &str =
    r#"weida_gateway_route_dead_lettered_total{route="weida-to-mqtt",cause="bad_name"}"#;

/// `mosquitto_pub -t plant/7/temp -m 21.5 -q 1` makes `weida sub` print it with topic
/// `plant.7.temp`.
#[tokio::test(flavor = "multi_thread")]
async fn message_goes_from_mqtt_to_weida() {
    let gateway = Gateway::quickstart(&[]).await;
    let subscriber = Process::builder(bin("weida").unwrap())
        .args(["sub", "--count", "1", &format!("{}/mqtt", gateway.weida)])
        .spawn()
        .await
        .unwrap();
    let port = gateway.mqtt_port.to_string();
    // A pub/sub route drops messages until the subscription is active, so keep publishing.
    let attempts = async {
        loop {
            let (code, _, stderr) = run_command(
                "mosquitto_pub",
                &["-p", &port, "-t", "plant/7/temp", "-m", "21.5", "-q", "1"],
                b"",
            )
            .await;
            assert_eq!(code, Some(0), "{stderr}");
            if subscriber
                .wait_for_line("21.5", std::time::Duration::from_millis(300))
                .await
                .is_some()
            {
                break;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, attempts)
        .await
        .expect("a message arrives");
    assert_eq!(subscriber.stdout(), ["21.5"]);
    // Stdout and stderr are recorded independently.
    let topic = subscriber.wait_for_line("plant.7.temp", TIMEOUT).await;
    assert!(topic.is_some(), "{:?}", subscriber.stderr());
    let stderr = subscriber.stderr();
    assert_eq!(stderr[0], "subscribed");
    assert_eq!(stderr[stderr.len() - 1], "plant.7.temp");
    let connects =
        r#"weida_gateway_mqtt_connects_total{listener="mqtt",version="3.1.1",result="success"}"#;
    gateway.wait_for_metric(connects, 1.0).await;
    gateway.assert_counters_balance().await;
}

/// `weida send --topic cmd.7.open` to `/to-mqtt` reaches `mosquitto_sub -t 'cmd/#'`. A message
/// without a topic is rejected with the reason.
#[tokio::test(flavor = "multi_thread")]
async fn message_goes_from_weida_to_mqtt() {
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
    assert!(
        subscriber
            .wait_for_line("Subscribed", TIMEOUT)
            .await
            .is_some()
    );
    let to_mqtt = format!("{}/to-mqtt", gateway.weida);
    let weida = bin("weida").unwrap();
    let (code, _, stderr) =
        run_command(&weida, &["send", "--topic", "cmd.7.open", &to_mqtt], b"now").await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(
        subscriber
            .wait_for_line("cmd/7/open now", TIMEOUT)
            .await
            .is_some()
    );

    // The payload exceeds the QUIC stream's flow control window, so the sender is certain to see
    // the rejection.
    let long = vec![b'x'; 3 << 20];
    let (code, _, stderr) = run_command(&weida, &["send", &to_mqtt], &long).await;
    assert_eq!(code, Some(3), "{stderr}");

    // MQTT has no empty topic.
    run_command(&weida, &["send", &to_mqtt], b"no topic").await;
    gateway.wait_for_metric(BAD_NAMES, 1.0).await;
    assert!(
        gateway
            .process
            .wait_for_line("the name is empty", TIMEOUT)
            .await
            .is_some(),
        "the reason is logged"
    );
    gateway.assert_counters_balance().await;
}

/// Mosquitto's clients disconnect if a topic or content type has control characters. Here they stay
/// connected: the message with the invalid topic is dead-lettered, and the next message arrives.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_topic_from_weida_disconnects_no_client() {
    let gateway = Gateway::quickstart(&[]).await;
    let port = gateway.mqtt_port.to_string();
    let mut subscriber = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-p", &port, "-d", "-v"])
        .args(["-t", "#"])
        .spawn()
        .await
        .unwrap();
    assert!(
        subscriber
            .wait_for_line("Subscribed", TIMEOUT)
            .await
            .is_some()
    );
    let runtime = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
    let pusher = runtime.pusher(weida::ClientTls::new(weida::Trust::by_address()));
    pusher
        .connect(&format!("{}/to-mqtt", gateway.weida))
        .await
        .unwrap();
    let meta = |topic: &str| weida::TransferMeta::default().with_topic(topic);
    for topic in ["cmd\nopen", "cmd.\u{7f}", "\u{85}", "\u{ffff}"] {
        // A short send may complete before the rejection arrives, so ignore its result.
        let _result: Result<(), weida::Error> = pusher.send_with(meta(topic), b"x").await;
    }
    gateway.wait_for_metric(BAD_NAMES, 4.0).await;
    let bad_content_type = meta("cmd.next").with_content_type("text\nplain");
    pusher.send_with(bad_content_type, b"here").await.unwrap();
    assert!(
        subscriber
            .wait_for_line("cmd/next here", TIMEOUT)
            .await
            .is_some()
    );
    assert!(subscriber.is_running());
    let output = format!("{:?}", subscriber.stdout());
    assert!(!output.contains("DISCONNECT"), "{output}");
    gateway.assert_counters_balance().await;
}

/// MQTT 3.1.1 can reject a publish only by disconnecting, so the default log level must show the
/// reason.
#[tokio::test(flavor = "multi_thread")]
async fn quickstart_logs_why_a_publish_was_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut process = Process::builder(bin("weida-gateway").unwrap())
        .args(["quickstart", "--data-dir", "data"])
        .args(["--mqtt", "127.0.0.1:0", "--weida", "127.0.0.1:0"])
        .args(["--admin", "127.0.0.1:0"])
        .current_dir(folder.path())
        .ready(weida_testkit::Ready::Line("is running".to_owned()))
        .ready_within(TIMEOUT)
        .grace(std::time::Duration::from_secs(12))
        .spawn()
        .await
        .unwrap();
    let line = process.wait_for_line("  MQTT ", TIMEOUT).await.unwrap();
    let port = line.rsplit(':').next().unwrap().trim().to_owned();
    let arguments = [
        "-V", "311", "-p", &port, "-i", "pub-7", "-t", "$x/a", "-m", "x", "-q", "1",
    ];
    let (_code, _, _) = run_command("mosquitto_pub", &arguments, b"").await;
    let logged = process.wait_for_line("publish refused", TIMEOUT).await;
    let stderr = logged.unwrap_or_else(|| panic!("{:?}", process.stderr()));
    assert!(stderr.contains("pub-7"), "{stderr}");
    assert!(process.is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn demo_includes_nats_if_a_server_is_given() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let address = format!("127.0.0.1:{}", server.port);
    let gateway = Gateway::quickstart(&["--demo", "--nats", &address]).await;
    let line = gateway
        .process
        .wait_for_line("\"schema\"", TIMEOUT)
        .await
        .unwrap();
    let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
    let demo = ["to", "arrived", "payload"].map(|key| &ready["demo"][5][key]);
    assert_eq!(demo, ["NATS", "demo.from-mqtt", "21.5"], "{line}");
    let delivered = r#"weida_gateway_route_delivered_total{route="mqtt-to-nats"}"#;
    gateway.wait_for_metric(delivered, 5.0).await;
}
