//! Trace recording: the context that the next hop receives, and the spans that a collector
//! receives.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;
use weida::{Runtime, RuntimeConfig, Subscriber, TraceContext, Trust};
use weida_compat_tests::{python, script};
use weida_testkit::gateway::base_config;
use weida_testkit::{
    Gateway, Process, Signal, TIMEOUT, TestCa, eventually, eventually_some, run_command,
};

const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const UNSAMPLED: &str = "00-1af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
const ROUTES: &str = r#"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
require_client_identity = false
[[acl]]
principals = ["anonymous"]
listener = "weida"
subscribe = ["/up"]
[[route]]
name = "up"
from = { listener = "mqtt", topic = "t/#" }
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
    /// Starts a gateway with recording disabled.
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let file = base_config(ROUTES);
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
            // A probe that is counted late would leave a second copy at the reader.
            for pending in ["route_queued", "route_in_flight"] {
                while hop.gateway.sum(pending).await > 0.0 {}
            }
            let delivered = hop.gateway.sum("route_delivered_total").await;
            (delivered > 0.0).then_some(())
        };
        eventually_some(arrives, TIMEOUT).await.unwrap();
        hop.reader.recv().await.unwrap();
        let peers = hop.gateway.page("/api/v1/peers").await;
        assert!(peers.contains(r#""subscriptions":1,"#), "{peers}");
        hop
    }

    async fn enable_recording(&mut self, otlp: &str) {
        let file = self.folder.path().join("gateway.toml");
        std::fs::write(file, format!("{}{otlp}\n", self.file)).unwrap();
        self.gateway.process.signal(Signal::Hup).unwrap();
        self.reloads += 1;
        let generation = f64::from(self.reloads + 1);
        self.gateway
            .wait_for_metric("weida_gateway_config_generation", generation)
            .await;
    }

    async fn publish(&self, extra: &[&str]) {
        let port = self.gateway.mqtt_port.to_string();
        let arguments = [&["-V", "5", "-p", &port, "-q", "1", "-m", "21.5"], extra].concat();
        let (code, _, stderr) = run_command("mosquitto_pub", &arguments, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    }

    /// Publishes with this trace context, and returns the context that the subscriber receives.
    async fn forward(&self, parent: &str, state: &str) -> (Option<TraceContext>, Option<String>) {
        let property = |name, value| ["-D", "publish", "user-property", name, value];
        let properties = [
            property("traceparent", parent),
            property("tracestate", state),
        ];
        self.publish(&[properties.as_flattened(), &["-t", "t/x"]].concat())
            .await;
        let copy = self.reader.recv().await.unwrap();
        (copy.meta().trace, copy.meta().tracestate.clone())
    }
}

/// Starts a collector, and returns the `telemetry.otlp` keys for each of its transports.
async fn collector(folder: &Path) -> (Process, [String; 3]) {
    let authority = TestCa::new().unwrap();
    let ca = authority.write_to(folder).unwrap();
    let server_cert = authority.server(&["127.0.0.1"]).unwrap();
    let (cert, key) = server_cert.write_to(folder, "collector").unwrap();
    let process = Process::builder(python()).arg(script("otlp_collector.py"));
    let process = process.args([cert, key]).spawn().await.unwrap();
    let line = process.wait_for_line("ports", TIMEOUT).await.unwrap();
    let port = |nth| line.split(' ').nth(nth).unwrap();
    let transports = [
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
    (process, transports)
}

/// Waits until the collector has the spans of `hops` hops, and returns the last three.
async fn last_hop(collector: &Process, hops: usize) -> [Value; 3] {
    assert!(eventually(|| collector.stdout().len() == 1 + 3 * hops, TIMEOUT).await);
    let lines = collector.stdout();
    [3, 2, 1].map(|offset| serde_json::from_str(&lines[lines.len() - offset]).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorded_hop_is_the_parent_of_the_next_one() {
    let mut hop = Hop::start().await;
    let (collector, transports) = collector(hop.folder.path()).await;
    let context = |text| TraceContext::parse_traceparent(text).ok();
    let long = format!("a=1,b={}", "x".repeat(600));
    let truncated = Some("a=1".to_owned());
    assert_eq!(
        hop.forward(SAMPLED, &long).await,
        (context(SAMPLED), truncated.clone())
    );
    for (hops, transport) in (1..).zip(&transports) {
        hop.enable_recording(transport).await;
        assert_eq!(hop.forward(UNSAMPLED, "a=1").await.0, context(UNSAMPLED));
        assert_eq!(hop.forward("malformed", "a=1").await, (None, None));
        let (onward, state) = hop.forward(SAMPLED, "a=1").await;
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
            let values = keys.map(|key| span[key].as_str().unwrap());
            assert_eq!(values, [name, system, &SAMPLED[3..35], parent, "t/x"]);
            assert!(span["start"].as_u64() <= span["end"].as_u64());
            parent = span["id"].as_str().unwrap();
        }
        assert_eq!(
            onward.unwrap().to_string(),
            format!("{}{parent}-01", &SAMPLED[..36])
        );
        assert_eq!(state, truncated);
    }
    hop.enable_recording(&format!("{}\nsample_ratio = 1.0", transports[2]))
        .await;
    let (root_context, state) = hop.forward("malformed", "a=1").await;
    let [root, ..] = last_hop(&collector, 4).await;
    assert_eq!(root["trace"], root_context.unwrap().trace_id_hex());
    assert_eq!((root["parent"].as_str(), state), (Some(""), None));
    // The last spans are flushed at shutdown, on a new connection, because this collector keeps
    // none open.
    hop.publish(&["-t", "t/absent"]).await;
    hop.gateway.process.stop(TIMEOUT).await.unwrap();
    assert_eq!(
        last_hop(&collector, 5).await[2]["weida.outcome"],
        "filtered"
    );
    println!("15 spans of 5 hops over gRPC, TLS and HTTP; none of 7 other messages");
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_of_a_path_continues_exactly_the_traces_of_its_writer() {
    let mut hop = Hop::start().await;
    let (collector, [.., http]) = collector(hop.folder.path()).await;
    hop.enable_recording(&format!(
        "{http}\nsample_ratio = 0.5
         [[route]]\nname = 'writer'\nto = {{ weida = '/plant' }}
         from = {{ listener = 'mqtt', topic = 'plant' }}
         [[route]]\nname = 'reader'\nfrom = {{ weida = '/plant', pattern = 'subscribe' }}
         to = {{ listener = 'mqtt', topic = 'copy', retain = true }}"
    ))
    .await;
    hop.publish(&["-t", "plant", "--repeat", "64"]).await;
    hop.gateway.process.stop(TIMEOUT).await.unwrap();
    let ids = |route: &str, name: &str, key: &str| {
        let mut found = BTreeSet::new();
        for line in &collector.stdout()[1..] {
            let span: Value = serde_json::from_str(line).unwrap();
            if span["weida.route"] == route && span["name"] == name {
                found.insert(format!("{} {}", span["trace"], span[key]));
            }
        }
        found
    };
    let are_linked = || {
        let sent = ids("writer", "send", "id");
        !sent.is_empty() && sent == ids("reader", "receive", "parent")
    };
    assert!(eventually(are_linked, TIMEOUT).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_collector_drops_spans_but_no_messages() {
    let mut hop = Hop::start().await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    hop.enable_recording(&format!(
        "endpoint = 'http://{address}'\nsample_ratio = 1.0"
    ))
    .await;
    hop.publish(&["-t", "t/absent", "--repeat", "2000"]).await;
    assert!(hop.forward(SAMPLED, "a=1").await.0.is_some());
    let spans = |result| format!("weida_gateway_spans_total{{result=\"{result}\"}}");
    assert!(hop.gateway.metric(&spans("queue_full")).await > Some(0.0));
    drop(silent);
    assert!(
        hop.gateway
            .process
            .wait_for_line("TRC001", TIMEOUT)
            .await
            .is_some()
    );
    let all_counted = || async { (hop.gateway.sum("spans_total").await == 6003.0).then_some(()) };
    assert!(
        eventually_some(all_counted, TIMEOUT).await.is_some(),
        "each span is counted"
    );
    assert_eq!(hop.gateway.metric(&spans("exported")).await, Some(0.0));
    hop.gateway.assert_counters_balance().await;
}
