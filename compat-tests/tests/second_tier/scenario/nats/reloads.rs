//! Configuration reloads with a connected NATS server.

use futures_util::StreamExt as _;
use weida::TransferMeta;
use weida_testkit::gateway::GENERATION;
use weida_testkit::{Gateway, NatsServer, NatsVersion, TIMEOUT, eventually_some, free_port};

use super::{NatsClient, pusher, runtime};

/// The connection settings, the route's limits and other routes change while messages flow into a
/// stream. Each message arrives once.
#[tokio::test(flavor = "multi_thread")]
async fn reloads_under_load_lose_and_duplicate_nothing() {
    const MESSAGES: u64 = 1200;
    let server = NatsServer::start(NatsVersion::Current).await;
    let admin = free_port();
    let nats = NatsClient::connect(&server).await;
    nats.create_stream("JOBS", &["jobs.>"]).await;
    let configuration = |min: u32, in_flight: u32, extra: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[store]
min_free_disk = "0B"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "n"
protocol = "nats"
url = "{url}"
reconnect = {{ min = "{min}ms" }}
[[route]]
name = "jobs"
from = {{ weida = "/jobs", pattern = "pull" }}
to = {{ broker = "n", subject = "jobs.{{topic}}", expect_stream = "JOBS", dedup = true }}
ack_on = "accepted"
max_in_flight = {in_flight}
{extra}
[[acl]]
principals = ["peer:*"]
publish = ["/jobs"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
            url = server.url(),
        )
    };
    let folder = tempfile::tempdir().unwrap();
    let first = configuration(100, 32, "");
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &first).await;
    let runtime = runtime();
    let url = format!("{}/jobs", gateway.weida);
    let pusher = pusher(&runtime, &url).await.unwrap();
    let extra = "[[route]]\nname = \"more\"\nfrom = { broker = \"n\", subject = \"more.>\" }\n\
                 to = { weida = \"/more\", pattern = \"publish\" }\ndelivery = \"at-most-once\"\n\
                 overflow = \"drop-newest\"";
    let reloads = [
        configuration(200, 32, ""),
        configuration(200, 8, ""),
        configuration(200, 8, extra),
        configuration(200, 8, ""),
    ];
    let share = MESSAGES / (reloads.len() as u64 + 1);
    for number in 0..MESSAGES {
        if number % share == share - 1
            && let Ok(round) = usize::try_from(number / share)
            && let Some(next) = reloads.get(round)
        {
            gateway.reload(next);
            let generation = f64::from(u32::try_from(round + 2).unwrap());
            gateway.wait_for_metric(GENERATION, generation).await;
        }
        let meta = TransferMeta::default().with_topic("x");
        let payload = number.to_string();
        pusher.send_with(meta, payload.as_bytes()).await.unwrap();
    }
    let delivered = r#"weida_gateway_route_delivered_total{route="jobs"}"#;
    let total = f64::from(u32::try_from(MESSAGES).unwrap());
    gateway.wait_for_metric(delivered, total).await;
    assert_eq!(nats.message_count("JOBS").await, MESSAGES);
    let connects = r#"weida_gateway_broker_connects_total{broker="n"}"#;
    let connects = gateway.metric(connects).await;
    println!("all of {MESSAGES} over {connects:?} connections");
    // A client that is replaced quickly may never connect, so the exact count varies.
    assert!(
        connects > Some(1.0),
        "the counter survives reloads: {connects:?}"
    );
    gateway.assert_counters_balance().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_broker_keeps_the_announced_servers_while_the_configured_one_is_down() {
    let mut servers =
        NatsServer::start_cluster(NatsVersion::Current, 2, "jetstream: disabled").await;
    let configured = &servers[0];
    let announces_both = || async {
        let client = NatsClient::connect(configured).await;
        (client.0.server_info().connect_urls.len() == 2).then_some(())
    };
    assert!(eventually_some(announces_both, TIMEOUT).await.is_some());
    let gateway = Gateway::run(&format!(
        "gateway.data_dir = 'data'
         admin.bind = '127.0.0.1:0'
         [[broker]]
         name = 'n'
         url = '{}'
         reconnect.max = '1s'
         [[route]]
         name = 'copy'
         from = {{ broker = 'n', subject = 'in' }}
         to = {{ broker = 'n', subject = 'before' }}",
        configured.url()
    ))
    .await;
    let nats = NatsClient::connect(&servers[1]).await;
    expect_copy(&nats, "before").await;

    servers[0].process.kill().unwrap();
    gateway.edit("'before'", "'after'");
    gateway.reload_with("max = '1s'", "max = '2s'").await;
    expect_copy(&nats, "after").await;
}

/// Publishes to `in` until a message arrives at `subject`. Core NATS keeps none for a later route.
async fn expect_copy(nats: &NatsClient, subject: &'static str) {
    let mut copies = nats.0.subscribe(subject).await.unwrap();
    let publish = || async {
        nats.0.publish("in", "x".into()).await.unwrap();
        None::<()>
    };
    tokio::select! {
        copy = copies.next() => assert!(copy.is_some()),
        _ = eventually_some(publish, TIMEOUT) => panic!("no message at {subject}"),
    }
}
