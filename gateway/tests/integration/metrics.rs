//! Tests of the metrics of a running gateway, and of `docs/reference/metrics.md`, which lists them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use rcgen::{CertificateParams, KeyPair};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use weida::{Identity, Runtime, RuntimeConfig, ServerTls, Trust};
use weida_engine::metrics as names;
use weida_gateway::config::{ConfigInput, load};
use weida_gateway::monitor::GatewayState;
use weida_gateway::process::{ExitStatus, Started};
use weida_gateway::registry;
use weida_gateway::start;
use weida_testkit::{TIMEOUT, free_address};

use crate::common::routes::bind_when_free;

/// A weida peer that pulls at `/in`. Tests can stop it and start it again.
struct Destination {
    identity: Identity,
    runtime: Runtime,
    address: std::net::SocketAddr,
    _puller: weida::Puller,
}

impl Destination {
    async fn bind(address: &str, identity: Identity) -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/in").unwrap();
        let tls = ServerTls::new(identity.clone());
        let binding = bind_when_free(&listener, address.parse().unwrap(), tls).await;
        Self {
            identity,
            runtime,
            address: binding.local_addr(),
            _puller: puller,
        }
    }

    fn url(&self) -> String {
        let key = self.identity.fingerprint().unwrap();
        format!("weida://{key}@{}/in", self.address)
    }
}

fn write_certificate(folder: &Path) {
    use std::os::unix::fs::PermissionsExt;
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2090, 1, 1);
    let certificate = params.self_signed(&key).unwrap();
    std::fs::write(folder.join("tls.crt"), certificate.pem()).unwrap();
    std::fs::write(folder.join("tls.key"), key.serialize_pem()).unwrap();
    let mode = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(folder.join("tls.key"), mode).unwrap();
}

/// Runs `test` against a gateway that has each kind of listener, broker and route.
async fn with_gateway(url: &str, test: impl AsyncFnOnce(&Started)) {
    let folder = tempfile::tempdir().unwrap();
    write_certificate(folder.path());
    let file = folder.path().join("gateway.toml");
    let text = format!(
        r##"
[gateway]
data_dir = "data"
drain_timeout = "2m"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
require_client_identity = false
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
tls = {{ cert_file = "tls.crt", key_file = "tls.key" }}
[[broker]]
name = "away"
protocol = "mqtt"
url = "mqtt://127.0.0.1:1"
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]
[[acl]]
principals = ["anonymous"]
listener = "weida"
publish = ["/granted"]
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "/mqtt", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "push"
from = {{ listener = "mqtt", topic = "push/#" }}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "receipt"
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ listener = "mqtt", topic = "{{topic}}" }}
[[route]]
name = "granted"
from = {{ weida = "/granted", pattern = "pull" }}
to = {{ listener = "mqtt", topic = "{{topic}}" }}
[admin]
bind = "127.0.0.1:0"
"##
    );
    std::fs::write(&file, text).unwrap();
    let input = ConfigInput {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: registry::adapters(),
    };
    let (config, _) = load(&input).unwrap_or_else(|report| panic!("{}", report.to_text(false)));
    let stop = CancellationToken::new();
    let (started_tx, started_rx) = oneshot::channel::<Started>();
    let running = start(config, stop.clone(), |started| {
        started_tx.send(started).unwrap()
    });
    let watching = async {
        let started = started_rx.await.unwrap();
        test(&started).await;
        stop.cancel();
    };
    let both = Box::pin(async { tokio::join!(running, watching) });
    let (report, ()) = tokio::time::timeout(TIMEOUT * 2, both).await.unwrap();
    assert_eq!(report.exit, ExitStatus::Drained, "{report:?}");
}

fn metric_value(state: &GatewayState, series: &str) -> Option<f64> {
    let text = state.render_metrics().unwrap();
    let line = text.lines().find_map(|line| {
        line.strip_prefix("weida_gateway_")?
            .strip_prefix(series)?
            .strip_prefix(' ')
    });
    line.and_then(|value| value.parse().ok())
}

async fn wait_for_value(state: &Arc<GatewayState>, series: &str, expected: f64) {
    let is_reached = || metric_value(state, series).is_some_and(|actual| actual >= expected);
    let reached = weida_testkit::eventually(is_reached, TIMEOUT).await;
    assert!(
        reached,
        "{series} is {:?}, not {expected}",
        metric_value(state, series)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_metric_exists_from_the_start() {
    let stopped =
        Destination::bind(&free_address().to_string(), Identity::generate().unwrap()).await;
    let url = stopped.url();
    stopped.runtime.close_now().await;
    with_gateway(&url, async |started| {
        let text = started.state.render_metrics().unwrap();
        let exported: BTreeSet<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
            .collect();
        for metric in names::ALL {
            let family = metric.name.trim_end_matches("_total");
            assert!(exported.contains(family), "{family} is missing");
        }
        for name in [
            "process_cpu_seconds",
            "process_resident_memory_bytes",
            "process_open_fds",
            "process_max_fds",
            "process_threads",
            "weida_gateway_mqtt_store_commit_seconds",
            "weida_gateway_mqtt_store_batch_size",
            "weida_gateway_mqtt_wills_pending",
            "weida_gateway_mqtt_disconnects",
        ] {
            assert!(exported.contains(name), "{name}");
        }
        for (series, expected) in [
            (r#"reloads_total{result="rejected"}"#, 0.0),
            ("config_last_reload_success", 1.0),
            (r#"peer_connections{direction="accepted"}"#, 0.0),
            (r#"quic_udp_datagrams_total{direction="sent"}"#, 0.0),
            (r#"listener_accepted_total{listener="weida"}"#, 0.0),
            (
                r#"listener_closed_total{listener="weida",reason="idle"}"#,
                0.0,
            ),
            (r#"listener_handshake_seconds_count{listener="weida"}"#, 0.0),
            (r#"listener_handshake_seconds_count{listener="mqtt"}"#, 0.0),
            (r#"mqtt_auth_seconds_count{listener="mqtt"}"#, 0.0),
            (r#"names_respelled_total{route="down"}"#, 0.0),
            (r#"admin_requests_total{handler="status",code="401"}"#, 0.0),
            (
                r#"tls_certificate_expiry_timestamp_seconds{listener="mqtt"}"#,
                3_786_912_000.0,
            ),
        ] {
            assert_eq!(
                metric_value(&started.state, series),
                Some(expected),
                "{series}"
            );
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_rejections_and_traffic_are_counted() {
    let first = Destination::bind(&free_address().to_string(), Identity::generate().unwrap()).await;
    let url = first.url();
    with_gateway(&url, async |started| {
        let state = &started.state;
        wait_for_value(state, r#"peer_connections{direction="dialled"}"#, 1.0).await;
        assert_eq!(
            metric_value(state, r#"route_redials_total{route="push"}"#),
            Some(0.0)
        );
        let identity = first.identity.clone();
        let address = first.address.to_string();
        first.runtime.close_now().await;
        wait_for_value(state, r#"route_state{route="push",state="retrying"}"#, 1.0).await;
        let second = Destination::bind(&address, identity).await;
        wait_for_value(state, r#"route_redials_total{route="push"}"#, 1.0).await;

        let weida = &started.listeners[0].address;
        let peer = Runtime::new(RuntimeConfig::default()).unwrap();
        let send = async |path: &str, topic: &str| {
            let pusher = peer.pusher(Trust::by_address());
            let url = format!("weida://{}@{weida}{path}", started.fingerprint.unwrap());
            pusher.connect(&url).await.unwrap();
            let meta = weida::TransferMeta::default().with_topic(topic);
            let mut transfer = pusher.open(meta).await.unwrap();
            // After a receipt or a rejection, which any of these calls can return, the gateway has
            // seen the transfer.
            let sent = async {
                transfer.write_all(b"x").await?;
                transfer.finish()?.settled().await
            };
            let _: Result<(), _> = sent.await;
            pusher
        };
        let _refused = send("/down", "a.b").await;
        wait_for_value(
            state,
            r#"route_refused_total{route="down",cause="not_authorized"}"#,
            1.0,
        )
        .await;
        assert_eq!(
            metric_value(
                state,
                r#"route_refused_total{route="granted",cause="not_authorized"}"#
            ),
            None,
            "rejections are counted only for their own route"
        );
        let _accepted = send("/granted", "a.*.b").await;
        wait_for_value(state, r#"names_respelled_total{route="granted"}"#, 1.0).await;
        let _canonical = send("/granted", "a.x*.b").await;
        wait_for_value(state, r#"route_received_total{route="granted"}"#, 2.0).await;
        assert_eq!(
            metric_value(state, r#"names_respelled_total{route="granted"}"#),
            Some(1.0)
        );

        wait_for_value(state, r#"listener_accepted_total{listener="weida"}"#, 1.0).await;
        wait_for_value(
            state,
            r#"listener_handshake_seconds_count{listener="weida"}"#,
            1.0,
        )
        .await;
        for direction in ["sent", "received"] {
            for family in ["udp_bytes", "udp_datagrams", "udp_ios"] {
                let series = format!("quic_{family}_total{{direction={direction:?}}}");
                assert!(metric_value(state, &series).unwrap() > 0.0, "{series}");
            }
        }
        let bytes = r#"quic_udp_bytes_total{direction="received"}"#;
        let before = metric_value(state, bytes).unwrap();
        peer.close_now().await;
        wait_for_value(
            state,
            r#"listener_closed_total{listener="weida",reason="peer"}"#,
            1.0,
        )
        .await;
        assert!(
            metric_value(state, bytes).unwrap() >= before,
            "closed connections stay in the total"
        );
        second.runtime.close_now().await;
    })
    .await;
}

const FAMILIES: &[(&str, &[names::Metric])] = &[
    ("Gateway", names::ALL),
    ("Cluster", weida_gateway::cluster::METRICS),
    ("weida queues", weida_native::metrics::ALL),
    ("MQTT", weida_mqtt::metrics::ALL),
    ("AMQP", weida_amqp::metrics::ALL),
    ("NATS", weida_nats::metrics::ALL),
    ("ZeroMQ", weida_zmq::bridge::metrics::ALL),
    ("HTTP", weida_http::metrics::ALL),
    ("Kafka", weida_kafka::metrics::ALL),
];

/// A part that has a new counter of lost messages must also count them with `MetricsScope::loss_counter`.
#[test]
fn every_counter_of_losses_is_part_of_the_total() {
    const IN_THE_TOTAL: &str = "messages_lost route_dropped route_expired route_copies_dropped \
        route_dead_letters_removed loop_suppressed queue_expired queue_dropped mqtt_queue_dropped \
        mqtt_expired mqtt_sessions_evicted amqp_copies_dropped nats_slow_consumer \
        nats_no_reply_subject zmq_lost";
    // These count other things than messages, or messages that the gateway never had.
    const NOT_LOSSES: &str = "route_missed route_reports_lost peer_arrivals_lost quic_packets_lost \
        log_suppressed mqtt_bridge_session_lost nats_notices_lost http_requests";

    let metrics = FAMILIES.iter().flat_map(|(_, metrics)| *metrics);
    let counters = metrics.filter(|metric| metric.kind == names::Kind::Counter);
    let suspects = counters.filter(|metric| {
        let text = format!("{} {}", metric.name, metric.help).to_lowercase();
        let words = ["drop", "lost", "expire", "evict", "discard", "make room"];
        words.iter().any(|word| text.contains(word))
    });
    let found =
        suspects.map(|metric| metric.name[names::PREFIX.len()..].trim_end_matches("_total"));
    let known = IN_THE_TOTAL.split(' ').chain(NOT_LOSSES.split(' '));
    assert_eq!(BTreeSet::from_iter(found), BTreeSet::from_iter(known));
}

fn reference() -> String {
    let mut page = String::new();
    for &(title, metrics) in FAMILIES {
        page += &format!("\n## {title}\n\n");
        for metric in metrics {
            let mut series = metric.name.to_owned();
            if !metric.labels.is_empty() {
                series += &format!("{{{}}}", metric.labels.join(", "));
            }
            // The suffix `_total` tells a counter from a gauge.
            let kind = match metric.kind {
                names::Kind::Histogram => " (histogram)",
                names::Kind::Counter | names::Kind::Gauge => "",
            };
            page += &format!("- `{series}`{kind}: {}\n", metric.help);
        }
    }
    page
}

/// `BLESS=1` regenerates the page.
#[test]
fn the_metrics_page_is_up_to_date() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    let text = std::fs::read_to_string(&page).unwrap();
    let marker = "<!-- generated from the list of metrics; regenerate with BLESS=1 -->\n";
    let (head, old) = text.split_once(marker).expect("the page has the marker");
    let expected = reference();
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&page, format!("{head}{marker}{expected}")).unwrap();
    } else {
        assert!(
            old == expected,
            "docs/reference/metrics.md differs from the list of names: run with BLESS=1"
        );
    }
}
