//! Kills the server and the gateway under load, with numbered messages in both directions.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weida::{
    Acknowledgement, ClientTls, ExtensionItem, ExtensionValue, Identity, Pusher, TransferMeta,
    Trust,
};
use weida_compat_tests::counting_peer::Peer;
use weida_compat_tests::report;
use weida_testkit::{Gateway, NatsServer, NatsVersion, TIMEOUT, eventually, free_port, is_long};

use super::{NatsClient, runtime};
use crate::scenario::outages::wait_for_zero;

/// The number of times that the server and the gateway are each killed.
const KILLS: u32 = 5;

/// Starts a gateway with the data directory of the previous one.
async fn gateway(folder: &Path, server: &NatsServer, peer: &Peer) -> Gateway {
    let text = format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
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
reconnect = {{ min = "10ms", max = "200ms" }}
[[route]]
name = "up"
from = {{ broker = "n", stream = "IN", consumer = "weida", provision = "ensure", ack_wait = "2s" }}
to = {{ weida = "weida://{key}@{address}/readings", pattern = "push" }}
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ broker = "n", subject = "{{topic}}", expect_stream = "OUT", allow_nats_headers = ["Nats-Msg-Id"] }}
ack_on = "accepted"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/down"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
        url = server.url(),
        key = peer.fingerprint,
        address = peer.address,
        admin = free_port(),
    );
    Gateway::run_in(folder.to_owned(), &text).await
}

/// Pushes a number, and returns whether it was reported as accepted.
async fn push_accepted(pusher: &Pusher, number: u32) -> bool {
    let id = number.to_string();
    let id = ["message-id", &id].map(ExtensionItem::Text);
    let meta = TransferMeta::default()
        .with_topic("out.x")
        .with_report([Acknowledgement::Accepted.into()])
        .with_extension(66, &ExtensionValue::List(id.to_vec()));
    let pushed = async {
        let mut transfer = pusher.open(meta.unwrap()).await.ok()?;
        let mut cursors = transfer.cursors()?;
        let body = number.to_string();
        transfer.write_all(body.as_bytes()).await.ok()?;
        transfer.finish().ok()?;
        cursors.changed().await
    };
    matches!(timeout(TIMEOUT, pushed).await, Ok(Some(_)))
}

/// Pushes each number until it is accepted, and moves to the next gateway after a kill.
async fn push_all(numbers: std::ops::Range<u32>, mut gateway_url: watch::Receiver<String>) {
    let runtime = runtime();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let mut remaining: BTreeSet<u32> = numbers.collect();
    while !remaining.is_empty() {
        let url = gateway_url.borrow_and_update().clone();
        let work = async {
            let pusher = runtime.pusher(tls.clone());
            if pusher.connect(&url).await.is_err() {
                return sleep(Duration::from_millis(20)).await;
            }
            let pushes = stream::iter(remaining.clone()).map(async |number| {
                let is_accepted = push_accepted(&pusher, number).await;
                is_accepted.then_some(number)
            });
            let mut pushes = std::pin::pin!(pushes.buffer_unordered(32));
            while let Some(number) = pushes.next().await {
                let Some(number) = number else { return };
                remaining.remove(&number);
            }
        };
        tokio::select! {
            () = work => {}
            // The previous gateway was killed.
            moved = gateway_url.changed() => moved.unwrap(),
        }
    }
}

/// Every message arrives in both directions, and the stream has no duplicates. The peer's
/// duplicates are bounded by the messages in flight at each kill.
#[tokio::test(flavor = "multi_thread")]
async fn kills_lose_nothing_and_the_stream_has_no_duplicates() {
    let messages: u32 = if is_long() { 10_000 } else { 1500 };
    let mut server = NatsServer::start(NatsVersion::Current).await;
    let nats = NatsClient::connect(&server).await;
    nats.create_stream("IN", &["plant.>"]).await;
    nats.create_stream("OUT", &["out.>"]).await;
    let peer = Peer::start().await;
    let folder = tempfile::tempdir().unwrap().keep();
    let mut running = gateway(&folder, &server, &peer).await;
    let down = |gateway: &Gateway| format!("{}/down", gateway.weida);
    let (moved, gateway_url) = watch::channel(down(&running));

    let share = messages / (KILLS + 1);
    let mut start = 0;
    for round in 0..=KILLS {
        let end = if round == KILLS {
            messages
        } else {
            start + share
        };
        let numbers = start..end;
        let publishes = stream::iter(numbers.clone()).for_each_concurrent(32, async |number| {
            nats.publish_with_retry("plant.7.count", &number.to_string())
                .await;
        });
        let pushes = push_all(numbers, gateway_url.clone());
        let kills = async {
            if round == KILLS {
                return;
            }
            sleep(Duration::from_millis(20)).await;
            server.kill_and_restart().await;
            sleep(Duration::from_millis(20)).await;
            running.process.kill().unwrap();
            // The peer reads one message at a time, and would wait for the idle timeout.
            peer.disconnect(&running.fingerprint);
            running = gateway(&folder, &server, &peer).await;
            moved.send(down(&running)).unwrap();
        };
        let round_done = async { tokio::join!(publishes, pushes, kills) };
        timeout(TIMEOUT * 3, round_done).await.unwrap();
        start = end;
    }
    let arrived = || peer.distinct() == messages as usize;
    if !eventually(arrived, TIMEOUT).await {
        let seen = peer.seen();
        let missing = Vec::from_iter((0..messages).filter(|number| !seen.contains_key(number)));
        let stream = nats.api_request("STREAM.INFO.IN", json!({})).await;
        let consumer = nats.api_request("CONSUMER.INFO.IN.weida", json!({})).await;
        let stream = &stream["state"];
        let log = running.process.stderr().join("\n");
        panic!("missing: {missing:?}\n{stream}\n{consumer}\n{log}");
    }
    nats.wait_for_count("OUT", u64::from(messages)).await;
    let duplicates = peer.seen().values().filter(|count| **count > 1).count();
    let max_duplicates = (2 * KILLS * 256) as usize;
    assert!(duplicates <= max_duplicates, "{duplicates} duplicates");
    let unacked = r#"weida_gateway_broker_in_flight{broker="n"}"#;
    wait_for_zero(&running, unacked).await;
    running.assert_counters_balance().await;
    report(
        "NATS: numbered messages each way, server and gateway killed five times each",
        &format!(
            "{messages}: none missing, {duplicates} duplicates at the weida peer, none in the \
             stream"
        ),
    );
}
