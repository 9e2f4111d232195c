//! A publisher cannot steer a route into the system or reply subjects of a NATS server.

use futures_util::StreamExt;
use tokio::time::timeout;
use weida_testkit::{Gateway, NatsServer, NatsVersion, TIMEOUT, free_port};

use super::NatsClient;

#[tokio::test(flavor = "multi_thread")]
async fn reserved_subjects_are_published_only_if_the_template_names_them() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let nats = NatsClient::connect(&server).await;
    for (stream, subjects) in [
        ("IN", "in.>"),
        ("CONFIG", "config.>"),
        ("DATA", "data.>"),
        ("ORDERS", "orders.>"),
        ("KV_cfg", "$KV.cfg.>"),
    ] {
        nats.create_stream(stream, &[subjects]).await;
    }
    let mut inbox = nats.0.subscribe("gw.inbox.forged").await.unwrap();
    for subject in [
        "in.$JS.API.STREAM.DELETE.ORDERS",
        "in.$KV.cfg.forged",
        "in.gw.inbox.forged",
        "in.data.1",
        "config.mode",
    ] {
        // The server deletes a stream only if the request has no payload.
        nats.0.request(subject, "".into()).await.unwrap();
    }
    let gateway = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[broker]]
name = "n"
protocol = "nats"
url = "{}"
nats = {{ inbox_prefix = "gw.inbox" }}
[[route]]
name = "data"
from = {{ broker = "n", stream = "IN", consumer = "weida", subject = ["in.>"], provision = "ensure" }}
to = {{ broker = "n", subject = "{{rest}}", expect_stream = "DATA" }}
dead_letter = {{ to = "store" }}
allow_cycle = true
[[route]]
name = "config"
from = {{ broker = "n", stream = "CONFIG", consumer = "weida", subject = ["config.>"], provision = "ensure" }}
to = {{ broker = "n", subject = "$KV.cfg.{{rest}}", expect_stream = "KV_cfg" }}
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        free_port()
    ))
    .await;

    let dead_letters = r#"weida_gateway_route_dead_letters{route="data"}"#;
    gateway.wait_for_metric(dead_letters, 3.0).await;
    nats.wait_for_count("DATA", 1).await;
    nats.wait_for_count("KV_cfg", 1).await;
    assert_eq!(
        nats.read_stream("KV_cfg", 1).await[0].subject.as_str(),
        "$KV.cfg.mode"
    );
    assert_eq!(
        nats.message_count("ORDERS").await,
        0,
        "the stream still exists"
    );
    nats.0
        .publish("gw.inbox.forged", "marker".into())
        .await
        .unwrap();
    let first = timeout(TIMEOUT, inbox.next()).await.unwrap().unwrap();
    assert_eq!(first.payload, "marker");
    gateway.assert_counters_balance().await;
}
