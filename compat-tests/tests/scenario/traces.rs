//! Recorded traces: what the next hop is told, and what a collector gets. [gateway 6.2]

use std::path::Path;

use serde_json::Value;
use weida::{Runtime, RuntimeConfig, Subscriber, TraceContext, Trust};
use weida_testkit::{Process, Signal, TestCa, eventually, eventually_some};

use crate::world::{Gateway, PATIENCE, common, finish, python, script};

const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const UNSAMPLED: &str = "00-1af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
const ROUTES: &str = r#"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
require_client_identity = false
[[grant]]
who = ["anonymous"]
listen = "weida"
subscribe = ["/up"]
[[route]]
name = "up"
from = { listen = "mqtt", filter = "t/#" }
to = { weida = "/up", pattern = "publish" }
delivery = "at-most-once"
[telemetry.otlp]
"#;

/// A gateway between MQTT clients and one weida subscriber.
struct Hop {
    gateway: Gateway,
    reader: Subscriber,
    file: String,
    folder: tempfile::TempDir,
    reloads: u8,
    _runtime: Runtime,
}

impl Hop {
    /// One that records nothing yet.
    async fn start() -> Self {
        let (folder, file) = (tempfile::tempdir().unwrap(), common(ROUTES));
        let gateway = Gateway::run_in(folder.path().to_owned(), &file).await;
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let reader = runtime.subscriber(Trust::by_address());
        reader.subscribe("t.x").await.unwrap();
        reader
            .connect(&format!("{}/up", gateway.weida))
            .await
            .unwrap();
        let hop = Self {
            gateway,
            reader,
            file,
            folder,
            reloads: 0,
            _runtime: runtime,
        };
        let arrives = || async {
            hop.publish(&["-t", "t/x"]).await;
            let delivered = hop.gateway.sum("route_delivered_total").await;
            (delivered > 0.0).then_some(())
        };
        eventually_some(arrives, PATIENCE).await.unwrap();
        hop.reader.recv().await.unwrap();
        let peers = crate::world::http_get(&hop.gateway.admin, "/api/v1/peers").await;
        assert!(peers.contains(r#""subscriptions":1,"#), "{peers}");
        hop
    }

    async fn record(&mut self, otlp: &str) {
        let file = self.folder.path().join("gateway.toml");
        std::fs::write(file, format!("{}{otlp}\n", self.file)).unwrap();
        self.gateway.process.signal(Signal::Hup).unwrap();
        self.reloads += 1;
        let generation = f64::from(self.reloads + 1);
        self.gateway
            .metric_reaches("weida_gateway_config_generation", generation)
            .await;
    }

    async fn publish(&self, more: &[&str]) {
        let port = self.gateway.mqtt_port.to_string();
        let all = [&["-V", "5", "-p", &port, "-q", "1", "-m", "21.5"], more].concat();
        let (code, _, said) = finish("mosquitto_pub", &all, b"").await;
        assert_eq!(code, Some(0), "{said}");
    }

    /// What the subscriber is told of a message that came with this context.
    async fn cross(&self, parent: &str, state: &str) -> (Option<TraceContext>, Option<String>) {
        let property = |name, value| ["-D", "publish", "user-property", name, value];
        let both = [
            property("traceparent", parent),
            property("tracestate", state),
        ];
        self.publish(&[both.as_flattened(), &["-t", "t/x"]].concat())
            .await;
        let copy = self.reader.recv().await.unwrap();
        (copy.meta().trace, copy.meta().tracestate.clone())
    }
}

/// A collector, and the keys of `telemetry.otlp` for each way to it.
async fn collector(folder: &Path) -> (Process, [String; 3]) {
    let authority = TestCa::new().unwrap();
    let ca = authority.write_to(folder).unwrap();
    let own = authority.server(&["127.0.0.1"]).unwrap();
    let (cert, key) = own.write_to(folder, "collector").unwrap();
    let process = Process::builder(python()).arg(script("otlp_collector.py"));
    let process = process.args([cert, key]).spawn().await.unwrap();
    let line = process.line("ports", PATIENCE).await.unwrap();
    let port = |nth| line.split(' ').nth(nth).unwrap();
    let ways = [
        format!("endpoint = 'http://127.0.0.1:{}'", port(1)),
        format!(
            "endpoint = 'https://127.0.0.1:{}'\nca_file = {ca:?}",
            port(2)
        ),
        format!(
            "endpoint = 'http://127.0.0.1:{}'\nprotocol = 'http/protobuf'",
            port(3)
        ),
    ];
    (process, ways)
}

/// The last three spans, when the collector has so many.
async fn last_hop(collector: &Process, hops: usize) -> [Value; 3] {
    assert!(eventually(|| collector.stdout().len() == 1 + 3 * hops, PATIENCE).await);
    let lines = collector.stdout();
    [3, 2, 1].map(|back| serde_json::from_str(&lines[lines.len() - back]).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn scenario_23_a_recorded_hop_is_the_parent_of_the_next_one() {
    let mut hop = Hop::start().await;
    let (collector, ways) = collector(hop.folder.path()).await;
    let context = |text| TraceContext::parse_traceparent(text).ok();
    let long = format!("a=1,b={}", "x".repeat(600));
    let cut = Some("a=1".to_owned());
    assert_eq!(
        hop.cross(SAMPLED, &long).await,
        (context(SAMPLED), cut.clone())
    );
    for (hops, way) in (1..).zip(&ways) {
        hop.record(way).await;
        assert_eq!(hop.cross(UNSAMPLED, "a=1").await.0, context(UNSAMPLED));
        assert_eq!(hop.cross("malformed", "a=1").await, (None, None));
        let (onward, state) = hop.cross(SAMPLED, "a=1").await;
        let spans = last_hop(&collector, hops).await;
        let mut parent = &SAMPLED[36..52];
        let steps = [("receive", "mqtt"), ("process", "mqtt"), ("send", "weida")];
        for (span, (name, system)) in spans.iter().zip(steps) {
            let keys = [
                "name",
                "messaging.system",
                "trace",
                "parent",
                "messaging.destination.name",
            ];
            let said = keys.map(|key| span[key].as_str().unwrap());
            assert_eq!(said, [name, system, &SAMPLED[3..35], parent, "t/x"]);
            assert!(span["start"].as_u64() <= span["end"].as_u64());
            parent = span["id"].as_str().unwrap();
        }
        assert_eq!(
            onward.unwrap().to_string(),
            format!("{}{parent}-01", &SAMPLED[..36])
        );
        assert_eq!(state, cut);
    }
    hop.record(&format!("{}\nsample_ratio = 1.0", ways[2]))
        .await;
    let (begun, state) = hop.cross("malformed", "a=1").await;
    let [root, ..] = last_hop(&collector, 4).await;
    assert_eq!(root["trace"], begun.unwrap().trace_id_hex());
    assert_eq!((root["parent"].as_str(), state), (Some(""), None));
    // The last ones leave with the process, and on another connection: this collector keeps none.
    hop.publish(&["-t", "t/nobody"]).await;
    hop.gateway.process.stop(PATIENCE).await.unwrap();
    assert_eq!(
        last_hop(&collector, 5).await[2]["weida.outcome"],
        "filtered"
    );
    println!("15 spans of 5 hops over gRPC, TLS and HTTP; none of 7 other messages");
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_14_a_collector_that_hangs_costs_spans_and_no_message() {
    let mut hop = Hop::start().await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let at = silent.local_addr().unwrap();
    hop.record(&format!("endpoint = 'http://{at}'\nsample_ratio = 1.0"))
        .await;
    hop.publish(&["-t", "t/nobody", "--repeat", "2000"]).await;
    assert!(hop.cross(SAMPLED, "a=1").await.0.is_some());
    let spans = |result| format!("weida_gateway_spans_total{{result=\"{result}\"}}");
    assert!(hop.gateway.metric(&spans("queue_full")).await > Some(0.0));
    drop(silent);
    assert!(hop.gateway.process.line("TRC001", PATIENCE).await.is_some());
    let all = || async { (hop.gateway.sum("spans_total").await == 6003.0).then_some(()) };
    assert!(
        eventually_some(all, PATIENCE).await.is_some(),
        "each span is counted"
    );
    assert_eq!(hop.gateway.metric(&spans("exported")).await, Some(0.0));
    hop.gateway.law_holds().await;
}
