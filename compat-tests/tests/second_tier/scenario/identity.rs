//! Tests that names chosen by external clients, such as MQTT client IDs, are never presented to a
//! weida peer as an authenticated identity.

use std::time::Duration;

use weida::{Identity, PeerIdentity, Runtime, RuntimeConfig, ServerTls};
use weida_testkit::{Gateway, TIMEOUT, free_port, run_command};

/// The weida peer sees the gateway's key, even if the client ID is a real fingerprint.
#[tokio::test(flavor = "multi_thread")]
async fn fingerprint_as_client_id_is_not_an_identity() {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/readings").unwrap();
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap().to_string();
    // Accept any key, so that the gateway authenticates and the peer sees its fingerprint.
    let tls = ServerTls::new(identity).require_client(weida::ClientTrust::AnyKey);
    let binding = listener
        .bind_quic("127.0.0.1:0".parse().unwrap(), tls)
        .await
        .unwrap();
    let admin = free_port();
    let gateway = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[route]]
name = "readings"
from = {{ listener = "mqtt", topic = "#", qos = 1 }}
to = {{ weida = "weida://{fingerprint}@{}/readings", pattern = "push" }}
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
        binding.local_addr()
    ))
    .await;
    let port = gateway.mqtt_port.to_string();
    // Two client IDs, each repeated in a `weida-peer` user property: the peer's own fingerprint,
    // and an invented one.
    for client_id in [
        fingerprint.as_str(),
        "sha256:0000000000000000000000000000000000000000000000000000000000000000",
    ] {
        let publishing = async {
            let (code, _, stderr) = run_command(
                "mosquitto_pub",
                &[
                    "-V",
                    "5",
                    "-p",
                    &port,
                    "-i",
                    client_id,
                    "-t",
                    "a/b",
                    "-m",
                    "x",
                    "-q",
                    "1",
                    "-D",
                    "publish",
                    "user-property",
                    "weida-peer",
                    client_id,
                ],
                b"",
            )
            .await;
            assert_eq!(code, Some(0), "{stderr}");
        };
        let arriving = async {
            let transfer = tokio::time::timeout(TIMEOUT, puller.recv())
                .await
                .unwrap()
                .unwrap();
            let meta = transfer.meta().clone();
            let reporter = transfer.reporter();
            assert_eq!(transfer.collect(16).await.unwrap(), b"x");
            weida_compat_tests::counting_peer::report_accepted(reporter, 1).await;
            meta
        };
        let ((), meta) = tokio::join!(publishing, arriving);
        let Some(PeerIdentity::Key(peer)) = &meta.peer else {
            panic!("the gateway authenticates with its key")
        };
        assert_eq!(peer.to_string(), gateway.fingerprint);
        assert_ne!(peer.to_string(), client_id);
        let text = format!("{meta:?}");
        assert_eq!(
            text.matches(client_id).count(),
            0,
            "the peer sees the client ID: {text}"
        );
    }
    gateway.assert_counters_balance().await;
}

/// A second principal that uses the same client ID is rejected, and the first stays connected.
#[tokio::test(flavor = "multi_thread")]
async fn client_id_belongs_to_one_principal() {
    let folder = tempfile::tempdir().unwrap().keep();
    let binary = weida_testkit::bin("weida-gateway").unwrap();
    let passwd = folder.join("passwd");
    let admin = free_port();
    let configuration = format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["password"]
[[credential]]
file = "passwd"
[[acl]]
principals = ["user:*"]
listener = "mqtt"
publish = ["{{user}}/#"]
subscribe = ["{{user}}/#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    );
    std::fs::write(folder.join("gateway.toml"), &configuration).unwrap();
    let config = folder.join("gateway.toml");
    for (user, password) in [("ann", "first"), ("bob", "second")] {
        let (code, _, stderr) = run_command(
            &binary,
            &[
                "--config",
                config.to_str().unwrap(),
                "passwd",
                "--file",
                passwd.to_str().unwrap(),
                "set",
                user,
            ],
            format!("{password}\n").as_bytes(),
        )
        .await;
        assert_eq!(code, Some(0), "{stderr}");
    }
    let gateway = Gateway::run_in(folder, &configuration).await;
    let port = gateway.mqtt_port.to_string();
    let ann = weida_testkit::Process::builder("stdbuf")
        .args([
            "-oL",
            "mosquitto_sub",
            "-V",
            "5",
            "-p",
            &port,
            "-i",
            "press-1",
            "-u",
            "ann",
            "-P",
            "first",
            "-d",
            "-t",
            "ann/#",
        ])
        .spawn()
        .await
        .unwrap();
    assert!(ann.wait_for_line("Subscribed", TIMEOUT).await.is_some());
    let (code, _, stderr) = run_command(
        "mosquitto_pub",
        &[
            "-V", "5", "-p", &port, "-i", "press-1", "-u", "bob", "-P", "second", "-t", "bob/x",
            "-m", "1", "-q", "1",
        ],
        b"",
    )
    .await;
    assert_ne!(code, Some(0), "another principal must not take the id");
    assert!(
        stderr.contains("Client Identifier not valid") || stderr.contains("133"),
        "{stderr}"
    );
    // The log shows the unverified user and client ID, and the reason code in the standard's
    // notation.
    let log = |text: &'static str| gateway.process.wait_for_line(text, TIMEOUT);
    let line = log("connect refused").await.expect("a refusal is logged");
    for part in [
        "label_in_use",
        "0x85",
        "claimed_user",
        "bob",
        "claimed_id",
        "press-1",
    ] {
        assert!(line.contains(part), "{part} is not in {line}");
    }
    assert_eq!(line.matches("\"addr\"").count(), 1, "{line}");
    // With a wrong password, the error does not reveal who owns the ID.
    let (code, _, stderr) = run_command(
        "mosquitto_pub",
        &[
            "-V", "5", "-p", &port, "-i", "press-1", "-u", "ann", "-P", "wrong", "-t", "ann/x",
            "-m", "1", "-q", "1",
        ],
        b"",
    )
    .await;
    assert_ne!(code, Some(0));
    assert!(
        stderr.to_lowercase().contains("not authorised")
            || stderr.contains("134")
            || stderr.to_lowercase().contains("user name"),
        "{stderr}"
    );
    // The first client is still connected.
    let (code, _, stderr) = run_command(
        "mosquitto_pub",
        &[
            "-V",
            "5",
            "-p",
            &port,
            "-i",
            "press-2",
            "-u",
            "ann",
            "-P",
            "first",
            "-t",
            "ann/x",
            "-m",
            "still here",
            "-q",
            "1",
        ],
        b"",
    )
    .await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(
        ann.wait_for_line("still here", Duration::from_secs(10))
            .await
            .is_some()
    );
}

/// Starts a gateway with authenticated weida peers, and a route in each direction.
async fn start_two_way_gateway() -> Gateway {
    let admin = free_port();
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "#" }}
to = {{ weida = "/mqtt", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "down"
from = {{ weida = "/to-mqtt", pattern = "pull" }}
to = {{ listener = "mqtt", topic = "{{topic}}" }}
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["up/#"]
subscribe = ["#"]
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/to-mqtt"]
subscribe = ["/mqtt"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await
}

/// MQTT clients get the fingerprint in a property that only the gateway can set.
#[tokio::test(flavor = "multi_thread")]
async fn authenticated_peer_is_reported_to_mqtt_clients() {
    let gateway = start_two_way_gateway().await;
    let port = gateway.mqtt_port.to_string();
    let subscriber = weida_testkit::Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-p", &port, "-d"])
        .args(["-F", "%t has %P", "-t", "cmd/#"])
        .spawn()
        .await
        .unwrap();
    assert!(
        subscriber
            .wait_for_line("Subscribed", TIMEOUT)
            .await
            .is_some()
    );
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    for topic in ["cmd.1", "cmd.2"] {
        let identity = Identity::generate().unwrap();
        let fingerprint = identity.fingerprint().unwrap();
        let tls = weida::ClientTls::new(weida::Trust::by_address()).with_identity(identity);
        let pusher = runtime.pusher(tls);
        pusher
            .connect(&format!("{}/to-mqtt", gateway.weida))
            .await
            .unwrap();
        let meta = weida::TransferMeta::default().with_topic(topic);
        pusher.send_with(meta, b"x").await.unwrap();
        let topic = topic.replace('.', "/");
        let line = subscriber
            .wait_for_line(&format!("{topic} has"), TIMEOUT)
            .await;
        let line = line.expect("the message");
        assert!(
            line.contains(&format!("weida-peer:{fingerprint}")),
            "{line}"
        );
    }
}

/// Impersonation fails even if the client uses the fingerprint of a connected peer.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_client_cannot_impersonate_a_peer() {
    let gateway = start_two_way_gateway().await;
    let port = gateway.mqtt_port.to_string();
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let identity = Identity::generate().unwrap();
    let client_id = identity.fingerprint().unwrap().to_string();
    let tls = weida::ClientTls::new(weida::Trust::by_address()).with_identity(identity);
    let reader = runtime.subscriber(tls);
    reader.subscribe("#").await.unwrap();
    reader
        .connect(&format!("{}/mqtt", gateway.weida))
        .await
        .unwrap();
    // A pub/sub route drops messages until the subscription is active, so keep publishing.
    let copy = loop {
        let arguments = [
            "-V",
            "5",
            "-p",
            &port,
            "-i",
            &client_id,
            "-u",
            &client_id,
            "-t",
            "up/1",
            "-m",
            "x",
            "-q",
            "1",
            "-D",
            "publish",
            "user-property",
            "weida-peer",
            &client_id,
        ];
        let (code, _, stderr) = run_command("mosquitto_pub", &arguments, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
        let copy = tokio::time::timeout(Duration::from_millis(500), reader.recv()).await;
        if let Ok(copy) = copy {
            break copy.unwrap();
        }
    };
    let Some(PeerIdentity::Key(peer)) = copy.meta().peer else {
        panic!("the gateway authenticates with its key")
    };
    assert_eq!(peer.to_string(), gateway.fingerprint);
    let debug = format!("{:?}", copy.meta());
    assert!(!debug.contains(&client_id), "{debug}");
}
