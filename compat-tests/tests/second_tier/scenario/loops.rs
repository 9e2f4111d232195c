//! Gateways in a ring with brokers between them. A message passes each gateway once and is then
//! suppressed.

use std::path::PathBuf;
use std::time::Duration;

use weida_testkit::mosquitto::ANONYMOUS;
use weida_testkit::{
    Gateway, Process, Ready, TIMEOUT, bin, eventually, free_port, mosquitto, run_command,
};

/// The identity and address of a gateway, allocated before it starts so that others can refer to
/// it.
struct GatewaySlot {
    folder: PathBuf,
    port: u16,
    url: String,
}

impl GatewaySlot {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap().keep();
        let key = folder.join("identity.key");
        let init = ["identity", "init", "--key-file", key.to_str().unwrap()];
        let (code, fingerprint, stderr) =
            run_command(bin("weida-gateway").unwrap(), &init, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
        let port = free_port();
        let url = format!("weida://{}@127.0.0.1:{port}/ring", fingerprint.trim());
        Self { folder, port, url }
    }

    /// Starts the gateway with these routes to and from the broker `b`.
    async fn run(&self, broker: u16, routes: &[String]) -> Gateway {
        let text = format!(
            r##"
[gateway]
data_dir = "data"
[identity]
key_file = "identity.key"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:{port}"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{broker}"
mqtt = {{ version = "5", client_id = "gateway-{port}" }}
{routes}
[[acl]]
principals = ["peer:*"]
listener = "weida"
subscribe = ["/ring"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
            port = self.port,
            routes = routes.concat(),
            admin = free_port(),
        );
        Gateway::run_in(self.folder.clone(), &text).await
    }
}

/// Returns a route from the broker to this gateway's subscribers.
fn route_from_broker() -> String {
    r#"
[[route]]
name = "up"
from = { broker = "b", topic = "a/#" }
to = { weida = "/ring", pattern = "publish" }
delivery = "at-most-once"
"#
    .to_owned()
}

/// Returns a route from another gateway to the broker.
fn route_to_broker(from: &GatewaySlot) -> String {
    format!(
        r##"
[[route]]
name = "down"
from = {{ weida = "{}", pattern = "subscribe", topic = "#" }}
to = {{ broker = "b" }}
delivery = "at-most-once"
"##,
        from.url
    )
}

struct Mosquitto {
    _process: Process,
    port: u16,
    subscriber: Process,
}

impl Mosquitto {
    /// Starts the broker and a subscriber.
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap().keep();
        let port = free_port();
        let process = mosquitto::start(&folder, port, ANONYMOUS).await;
        let subscriber = Process::builder("stdbuf")
            .args(["-oL", "mosquitto_sub", "-d", "-p", &port.to_string()])
            .args(["-q", "1", "-t", "a/#", "-F", "got %p"])
            .ready(Ready::Line("Subscribed".to_owned()))
            .ready_within(TIMEOUT)
            .spawn()
            .await
            .unwrap();
        Self {
            _process: process,
            port,
            subscriber,
        }
    }

    async fn publish(&self, payload: &str) {
        let port = self.port.to_string();
        let publish = ["-p", &port, "-q", "1", "-t", "a/b", "-m", payload];
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    }

    fn copies(&self, payload: &str) -> usize {
        let lines = self.subscriber.stdout();
        let line = format!("got {payload}");
        lines.iter().filter(|received| **received == line).count()
    }
}

async fn suppressed(gateway: &Gateway, route: &str) -> f64 {
    let series = format!(r#"weida_gateway_loop_suppressed_total{{route="{route}","#);
    gateway.sum_matching(&series).await
}

/// Publishes until a message has completed the ring, because a pub/sub route drops messages until
/// the subscription is active.
async fn wait_for_ring(mosquitto: &Mosquitto, routes: &[(&Gateway, &str)]) {
    let round = async {
        loop {
            mosquitto.publish("probe").await;
            let mut is_complete = true;
            for (gateway, route) in routes {
                is_complete &= suppressed(gateway, route).await > 0.0;
            }
            if is_complete {
                return;
            }
        }
    };
    let result = tokio::time::timeout(TIMEOUT, round).await;
    result.expect("the ring closes");
}

/// Three gateways and two brokers. Each broker gets a message once, and the first gateway
/// suppresses it when it returns.
#[tokio::test(flavor = "multi_thread")]
async fn message_passes_a_ring_of_three_gateways_once() {
    let one = Mosquitto::start().await;
    let other = Mosquitto::start().await;
    let slots = [
        GatewaySlot::new().await,
        GatewaySlot::new().await,
        GatewaySlot::new().await,
    ];
    let [first, second, third] = &slots;
    let origin = first
        .run(one.port, &[route_from_broker(), route_to_broker(third)])
        .await;
    let _second_gateway = second.run(other.port, &[route_to_broker(first)]).await;
    let _third_gateway = third.run(other.port, &[route_from_broker()]).await;
    wait_for_ring(&one, &[(&origin, "down")]).await;
    for round in 0..5 {
        let before = suppressed(&origin, "down").await;
        let payload = format!("round-{round}");
        one.publish(&payload).await;
        let series = r#"weida_gateway_loop_suppressed_total{route="down",how="echo"}"#;
        origin.wait_for_metric(series, before + 1.0).await;
        let has_arrived = || one.copies(&payload) > 0 && other.copies(&payload) > 0;
        assert!(eventually(has_arrived, TIMEOUT).await);
        assert_eq!((one.copies(&payload), other.copies(&payload)), (1, 1));
    }
    println!("5 messages round 3 gateways, each once at both brokers");
    origin.assert_counters_balance().await;
}

/// Two gateways bridge one broker in both directions and subscribe to each other. Each republishes
/// the other's message once, and suppresses its own.
#[tokio::test(flavor = "multi_thread")]
async fn two_gateways_on_one_broker_do_not_loop() {
    let mosquitto = Mosquitto::start().await;
    let slots = [GatewaySlot::new().await, GatewaySlot::new().await];
    let [first, second] = &slots;
    let one = first
        .run(
            mosquitto.port,
            &[route_from_broker(), route_to_broker(second)],
        )
        .await;
    let other = second
        .run(
            mosquitto.port,
            &[route_from_broker(), route_to_broker(first)],
        )
        .await;
    wait_for_ring(&mosquitto, &[(&one, "up"), (&other, "up")]).await;
    for round in 0..5 {
        let payload = format!("round-{round}");
        mosquitto.publish(&payload).await;
        let is_complete = || mosquitto.copies(&payload) == 3;
        let complete = eventually(is_complete, TIMEOUT).await;
        assert!(complete, "{} copies", mosquitto.copies(&payload));
    }
    tokio::time::sleep(Duration::from_millis(300)).await; // a fourth copy would have arrived by now
    for round in 0..5 {
        assert_eq!(mosquitto.copies(&format!("round-{round}")), 3);
    }
    one.assert_counters_balance().await;
    other.assert_counters_balance().await;
}
