//! Gateways in circles with brokers between them: a message passes each of them once and comes to an end. [gateway 8.2]
//! [mqtt 13: loops] [mqtt 20: bridge]

use std::path::PathBuf;
use std::time::Duration;

use weida_testkit::{Process, Ready, bin, eventually, free_port};

use crate::world::{Gateway, PATIENCE, finish};

/// Where a gateway will be: the others are told before it runs.
struct Place {
    folder: PathBuf,
    port: u16,
    url: String,
}

impl Place {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap().keep();
        let key = folder.join("identity.key");
        let init = ["identity", "init", "--key-file", key.to_str().unwrap()];
        let (code, fingerprint, said) = finish(bin("weida-gateway").unwrap(), &init, b"").await;
        assert_eq!(code, Some(0), "{said}");
        let port = free_port();
        let url = format!("weida://{}@127.0.0.1:{port}/ring", fingerprint.trim());
        Self { folder, port, url }
    }

    /// Runs with these routes to and from the broker `b`.
    async fn run(&self, broker: u16, routes: &[String]) -> Gateway {
        let text = format!(
            r##"
[gateway]
data_dir = "data"
[identity]
key_file = "identity.key"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:{port}"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{broker}"
mqtt = {{ version = "5", client_id = "gateway-{port}" }}
{routes}
[[grant]]
who = ["peer:*"]
listen = "weida"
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

/// From the broker to whoever subscribes at this gateway.
fn up() -> String {
    r#"
[[route]]
name = "up"
from = { broker = "b", filter = "a/#" }
to = { weida = "/ring", pattern = "publish" }
delivery = "at-most-once"
"#
    .to_owned()
}

/// From another gateway to the broker.
fn down(from: &Place) -> String {
    format!(
        r##"
[[route]]
name = "down"
from = {{ weida = "{}", pattern = "subscribe", filter = "#" }}
to = {{ broker = "b" }}
delivery = "at-most-once"
"##,
        from.url
    )
}

struct Mosquitto {
    _process: Process,
    port: u16,
    seen: Process,
}

impl Mosquitto {
    /// Started and listened to.
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap().keep();
        let port = free_port();
        let config = format!("user root\nlistener {port} 127.0.0.1\nallow_anonymous true\n");
        let file = folder.join("mosquitto.conf");
        std::fs::write(&file, config).unwrap();
        let process = Process::builder("/usr/sbin/mosquitto")
            .arg("-c")
            .arg(&file)
            .ready(Ready::Port(([127, 0, 0, 1], port).into()))
            .ready_within(PATIENCE)
            .spawn()
            .await
            .unwrap();
        let seen = Process::builder("stdbuf")
            .args(["-oL", "mosquitto_sub", "-d", "-p", &port.to_string()])
            .args(["-q", "1", "-t", "a/#", "-F", "got %p"])
            .ready(Ready::Line("Subscribed".to_owned()))
            .ready_within(PATIENCE)
            .spawn()
            .await
            .unwrap();
        Self {
            _process: process,
            port,
            seen,
        }
    }

    async fn publish(&self, payload: &str) {
        let port = self.port.to_string();
        let publish = ["-p", &port, "-q", "1", "-t", "a/b", "-m", payload];
        let (code, _, stderr) = finish("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    }

    fn copies(&self, payload: &str) -> usize {
        let lines = self.seen.stdout();
        let line = format!("got {payload}");
        lines.iter().filter(|it| **it == line).count()
    }
}

async fn suppressed(gateway: &Gateway, route: &str) -> f64 {
    let series = format!(r#"weida_gateway_loop_suppressed_total{{route="{route}",how="via"}}"#);
    gateway.metric(&series).await.unwrap_or(0.0)
}

/// Publishes until a message has gone all the way round: a fan-out keeps nothing for whoever is not there yet.
async fn closed(mosquitto: &Mosquitto, ends: &[(&Gateway, &str)]) {
    let round = async {
        loop {
            mosquitto.publish("probe").await;
            let mut all = true;
            for (gateway, route) in ends {
                all &= suppressed(gateway, route).await > 0.0;
            }
            if all {
                return;
            }
        }
    };
    let closed = tokio::time::timeout(PATIENCE, round).await;
    closed.expect("the ring closes");
}

/// Three gateways and two brokers: what a client says at one of them is heard once at each, and ends where it began.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_8_gateway_8_2_mqtt_13_11_three_gateways_in_a_ring() {
    let (one, other) = (Mosquitto::start().await, Mosquitto::start().await);
    let places = [Place::new().await, Place::new().await, Place::new().await];
    let [first, second, third] = &places;
    let begins = first.run(one.port, &[up(), down(third)]).await;
    let _between = second.run(other.port, &[down(first)]).await;
    let _returns = third.run(other.port, &[up()]).await;
    closed(&one, &[(&begins, "down")]).await;
    for round in 0..5 {
        let before = suppressed(&begins, "down").await;
        let payload = format!("round-{round}");
        one.publish(&payload).await;
        let series = r#"weida_gateway_loop_suppressed_total{route="down",how="via"}"#;
        begins.metric_reaches(series, before + 1.0).await;
        assert_eq!((one.copies(&payload), other.copies(&payload)), (1, 1));
    }
    println!("5 messages round 3 gateways, each once at both brokers");
    begins.law_holds().await;
}

/// Two gateways, each bridged both ways over one broker and reading the other: each says once what it heard from the other, and
/// knows itself in what comes back.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_8_2_mqtt_13_11_two_gateways_both_ways_over_one_broker() {
    let mosquitto = Mosquitto::start().await;
    let places = [Place::new().await, Place::new().await];
    let [first, second] = &places;
    let one = first.run(mosquitto.port, &[up(), down(second)]).await;
    let other = second.run(mosquitto.port, &[up(), down(first)]).await;
    closed(&mosquitto, &[(&one, "up"), (&other, "up")]).await;
    for round in 0..5 {
        let payload = format!("round-{round}");
        mosquitto.publish(&payload).await;
        let all = || mosquitto.copies(&payload) == 3;
        let complete = eventually(all, PATIENCE).await;
        assert!(complete, "{} copies", mosquitto.copies(&payload));
    }
    tokio::time::sleep(Duration::from_millis(300)).await; // a fourth copy would have come by now
    for round in 0..5 {
        assert_eq!(mosquitto.copies(&format!("round-{round}")), 3);
    }
    one.law_holds().await;
    other.law_holds().await;
}
