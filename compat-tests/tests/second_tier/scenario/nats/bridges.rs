//! Bridges and pipelines between MQTT and NATS brokers, with the minimal configuration that a user
//! would write. `docs/guides/delivery.md` describes the expected behavior.

use std::time::Duration;

use futures_util::StreamExt;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, Process, Ready, TIMEOUT, bin, eventually, free_port,
    run_command,
};

use super::NatsClient;
use crate::scenario::killed::mosquitto;

/// How long a test waits for a copy that must not arrive.
const QUIET_PERIOD: Duration = Duration::from_millis(500);

/// A Mosquitto with a client that subscribes to `#` and to `$hub/#`.
struct Mosquitto {
    port: String,
    subscriber: Process,
    _broker: Process,
    _folder: TempDir,
}

impl Mosquitto {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let port = free_port();
        let broker = mosquitto(folder.path(), port).await;
        let port = port.to_string();
        let subscriber = Process::builder("stdbuf")
            .args(["-oL", "mosquitto_sub", "-d", "-p", &port, "-q", "1"])
            .args(["-t", "#", "-t", "$hub/#", "-F", "got %t %p"])
            .ready(Ready::Line("Subscribed".to_owned()))
            .ready_within(TIMEOUT)
            .spawn()
            .await
            .unwrap();
        Self {
            port,
            subscriber,
            _broker: broker,
            _folder: folder,
        }
    }

    fn url(&self) -> String {
        format!("mqtt://127.0.0.1:{}", self.port)
    }

    async fn publish(&self, topic: &str, payload: &str, extra: &[&str]) {
        let mut arguments = vec!["-p", &self.port, "-q", "1", "-t", topic, "-m", payload];
        arguments.extend(extra);
        let (code, _, stderr) = run_command("mosquitto_pub", &arguments, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    }

    fn copies(&self, topic: &str, payload: &str) -> usize {
        let line = format!("got {topic} {payload}");
        let lines = self.subscriber.stdout();
        lines.iter().filter(|received| **received == line).count()
    }

    async fn wait_for_message(&self, topic: &str, payload: &str) {
        let received = eventually(|| self.copies(topic, payload) > 0, TIMEOUT).await;
        assert!(received, "{topic}: {:?}", self.subscriber.stdout());
    }

    /// Publishes to `topic` until the broker `other` receives a message on `destination_topic`.
    /// Repeating is necessary because the gateway subscribes asynchronously.
    async fn wait_until_bridged(&self, topic: &str, other: &Self, destination_topic: &str) {
        let probe = async {
            while other.copies(destination_topic, "probe") == 0 {
                self.publish(topic, "probe", &[]).await;
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TIMEOUT, probe).await.expect("the route delivers");
    }

    async fn retained(&self, topic: &str) -> String {
        let arguments = ["-p", &self.port, "-t", topic, "-C", "1", "-W", "5"];
        let (_, stdout, _) = run_command("mosquitto_sub", &arguments, b"").await;
        stdout.trim().to_owned()
    }
}

fn broker(name: &str, url: &str) -> String {
    format!(
        "[[broker]]\nname = '{name}'\nprotocol = '{}'\nurl = '{url}'\n",
        &url[..4]
    )
}

fn route(name: &str, from: &str, to: &str) -> String {
    format!("[[route]]\nname = '{name}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n")
}

fn configuration(tables: &[String]) -> String {
    let tables = tables.concat();
    let admin = free_port();
    format!("[gateway]\ndata_dir = 'data'\n{tables}[admin]\nbind = \"127.0.0.1:{admin}\"\n")
}

async fn assert_no_losses(gateway: &Gateway) {
    for series in ["route_dropped_total", "route_dead_lettered_total"] {
        assert!(gateway.sum(series).await < 0.5, "{series}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_config_delivers_one_copy_to_each_broker_and_counts_no_losses() {
    let one = Mosquitto::start().await;
    let other = Mosquitto::start().await;
    let server = NatsServer::start(NatsVersion::Current).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    let init = format!(
        "--config {} init --offline --broker {} --broker {} --broker {}#plant.> \
         --weida 127.0.0.1:0 --admin 127.0.0.1:{}",
        file.display(),
        one.url(),
        other.url(),
        server.url(),
        free_port()
    );
    let init: Vec<&str> = init.split(' ').collect();
    let (code, _, stderr) = run_command(bin("weida-gateway").unwrap(), &init, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    let text = std::fs::read_to_string(&file).unwrap();
    // The harness reads the admin API without a token.
    let text = text.replace("token_file = \"admin_token\"\n", "");
    let gateway = Gateway::run_in(folder.path().to_owned(), &text).await;
    one.wait_until_bridged("plant/probe", &other, "plant/probe")
        .await;
    other
        .wait_until_bridged("plant/back", &one, "plant/back")
        .await;

    let nats = NatsClient::connect(&server).await;
    let mut subscriber = nats.0.subscribe("plant.7.>").await.unwrap();
    nats.0.flush().await.unwrap();
    one.publish("plant/7/temp", "21.5", &["--repeat", "20"])
        .await;
    for _ in 0..20 {
        timeout(TIMEOUT, subscriber.next()).await.unwrap().unwrap();
    }
    nats.0.publish("plant.8", "9".into()).await.unwrap();
    one.wait_for_message("plant/8", "9").await;
    other.wait_for_message("plant/8", "9").await;
    assert!(timeout(QUIET_PERIOD, subscriber.next()).await.is_err());
    for broker in [&one, &other] {
        assert_eq!(broker.copies("plant/7/temp", "21.5"), 20);
        assert_eq!(broker.copies("plant/8", "9"), 1);
    }
    assert_no_losses(&gateway).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_chain_through_a_stream() {
    let site = Mosquitto::start().await;
    let cloud = Mosquitto::start().await;
    let server = NatsServer::start(NatsVersion::Current).await;
    let nats = NatsClient::connect(&server).await;
    nats.create_stream("BUFFER", &["plant.>"]).await;
    let stream = "broker = 'n', stream = 'BUFFER', consumer = 'up', provision = 'ensure'";
    let gateway = Gateway::run(&configuration(&[
        broker("site", &site.url()),
        broker("n", &server.url()),
        broker("cloud", &cloud.url()),
        route(
            "in",
            "broker = 'site', topic = 'plant/#'",
            "broker = 'n', expect_stream = 'BUFFER'",
        ),
        route("up", stream, "broker = 'cloud'"),
    ]))
    .await;
    site.wait_until_bridged("plant/7", &cloud, "plant/7").await;
    assert_no_losses(&gateway).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_chain_through_a_subject() {
    let site = Mosquitto::start().await;
    let cloud = Mosquitto::start().await;
    let server = NatsServer::start(NatsVersion::Current).await;
    let gateway = Gateway::run(&configuration(&[
        broker("site", &site.url()),
        broker("n", &server.url()),
        broker("cloud", &cloud.url()),
        route("in", "broker = 'site', topic = 'plant/#'", "broker = 'n'"),
        route(
            "up",
            "broker = 'n', subject = 'plant.>'",
            "broker = 'cloud'",
        ),
    ]))
    .await;
    site.wait_until_bridged("plant/7", &cloud, "plant/7").await;
    assert_no_losses(&gateway).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_chain_through_an_mqtt_broker() {
    let edge = Mosquitto::start().await;
    let site = Mosquitto::start().await;
    let cloud = Mosquitto::start().await;
    let gateway = Gateway::run(&configuration(&[
        broker("edge", &edge.url()),
        broker("site", &site.url()),
        broker("cloud", &cloud.url()),
        route(
            "in",
            "broker = 'edge', topic = 'plant/#'",
            "broker = 'site'",
        ),
        route(
            "up",
            "broker = 'site', topic = 'plant/#'",
            "broker = 'cloud'",
        ),
    ]))
    .await;
    edge.wait_until_bridged("plant/7", &cloud, "plant/7").await;
    assert_no_losses(&gateway).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_with_copied_headers_passes_a_two_way_bridge() {
    let near = NatsServer::start(NatsVersion::Current).await;
    let far = NatsServer::start(NatsVersion::Current).await;
    let gateway = Gateway::run(&configuration(&[
        broker("near", &near.url()),
        broker("far", &far.url()),
        route(
            "out",
            "broker = 'near', subject = 'app.>'",
            "broker = 'far'",
        ),
        route(
            "back",
            "broker = 'far', subject = 'app.>'",
            "broker = 'near'",
        ),
    ]))
    .await;
    let caller = NatsClient::connect(&near).await.0;
    let worker = NatsClient::connect(&far).await.0;
    let mut results = caller.subscribe("app.result").await.unwrap();
    let mut jobs = worker.subscribe("app.job").await.unwrap();
    tokio::select! {
        _ = timeout(TIMEOUT, async {
            loop {
                caller.publish("app.job", "job".into()).await.unwrap();
                if let Ok(Some(job)) = timeout(QUIET_PERIOD, jobs.next()).await {
                    let copied = job.headers.expect("the gateway adds its Weida-Via header");
                    let published =
                        worker.publish_with_headers("app.result", copied, "done".into());
                    published.await.unwrap();
                }
                sleep(Duration::from_millis(50)).await;
            }
        }) => panic!("no result arrived"),
        result = results.next() => assert_eq!(result.unwrap().payload, "done"),
    }
    assert_no_losses(&gateway).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_way_bridge_with_prefixes_keeps_the_newest_retained_value() {
    let local = Mosquitto::start().await;
    let remote = Mosquitto::start().await;
    let folder = tempfile::tempdir().unwrap();
    let text = configuration(&[
        broker("a", &local.url()),
        broker("b", &remote.url()),
        route(
            "out",
            "broker = 'a', topic = 'local/#'",
            "broker = 'b', topic = 'site/{rest}'",
        ),
        route(
            "in",
            "broker = 'b', topic = 'site/#'",
            "broker = 'a', topic = 'local/{rest}'",
        ),
    ]);
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &text).await;
    local
        .wait_until_bridged("local/up", &remote, "site/up")
        .await;
    remote
        .wait_until_bridged("site/down", &local, "local/down")
        .await;
    local.publish("local/v1.0/door", "closed", &["-r"]).await;
    remote.wait_for_message("site/v1.0/door", "closed").await;
    gateway.process.stop(TIMEOUT).await.unwrap();

    local.publish("local/v1.0/door", "open", &["-r"]).await;
    let gateway = Gateway::run_in(folder.path().to_owned(), &text).await;
    remote.wait_for_message("site/v1.0/door", "open").await;
    local.wait_for_message("local/v1.0/door", "open").await;
    sleep(QUIET_PERIOD).await;
    for (broker, topic) in [(&local, "local/v1.0/door"), (&remote, "site/v1.0/door")] {
        assert_eq!(broker.copies(topic, "closed"), 1, "{topic}");
        assert_eq!(broker.retained(topic).await, "open", "{topic}");
    }
    assert_eq!(local.copies("local/v1.0/door", "open"), 1);
    assert_no_losses(&gateway).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_hub_topics_are_unchanged_behind_their_prefix() {
    let edge = Mosquitto::start().await;
    let hub = Mosquitto::start().await;
    let _gateway = Gateway::run(&configuration(&[
        broker("a", &edge.url()),
        broker("b", &hub.url()) + "mqtt = { version = '3.1.1' }\n",
        route(
            "up",
            "broker = 'a', topic = 'az/get/#'",
            "broker = 'b', topic = '$hub/get/{rest}'",
        ),
        route(
            "down",
            "broker = 'b', topic = '$hub/res/#'",
            "broker = 'a', topic = 'az/res/{rest}'",
        ),
    ]))
    .await;
    for rest in ["", "?$rid=1", "$.ct=application%2Fjson&%24.to=%2Fd1"] {
        let get = format!("get/{rest}");
        let res = format!("res/{rest}");
        edge.wait_until_bridged(&format!("az/{get}"), &hub, &format!("$hub/{get}"))
            .await;
        hub.wait_until_bridged(&format!("$hub/{res}"), &edge, &format!("az/{res}"))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ordered_at_most_once_messages_keep_their_order_between_two_gateways() {
    const BLOCKS: usize = 200;

    let server = NatsServer::start(NatsVersion::Current).await;
    let keys = "delivery = 'at-most-once'\nordering = 'total'\n";
    let far = Gateway::run(&configuration(&[
        "[[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:0'\n".to_owned(),
        "[[acl]]\nprincipals = ['peer:*']\npublish = ['/blocks']\n".to_owned(),
        broker("n", &server.url()),
        route(
            "r",
            "weida = '/blocks', pattern = 'pull'",
            "broker = 'n', subject = 'out'",
        ) + keys,
    ]))
    .await;
    let peer = format!("weida = '{}/blocks', pattern = 'push'", far.weida);
    let _near = Gateway::run(&configuration(&[
        broker("n", &server.url()),
        route("r", "broker = 'n', subject = 'in'", &peer) + keys,
    ]))
    .await;
    let client = NatsClient::connect(&server).await.0;
    let mut out = client.subscribe("out").await.unwrap();
    let probe = async {
        while timeout(QUIET_PERIOD, out.next()).await.is_err() {
            client.publish("in", "".into()).await.unwrap();
        }
    };
    timeout(TIMEOUT, probe).await.expect("the link delivers");

    for number in 0..BLOCKS {
        let mut block = number.to_be_bytes().to_vec();
        block.resize([65_536, 512, 32_768, 4096][number % 4], 0);
        client.publish("in", block.into()).await.unwrap();
    }
    let mut blocks = out.filter(|message| std::future::ready(!message.payload.is_empty()));
    for number in 0..BLOCKS {
        let block = timeout(TIMEOUT, blocks.next()).await.unwrap().unwrap();
        assert!(block.payload.starts_with(&number.to_be_bytes()), "{number}");
    }
}
