//! The server and the gateway are killed under load, with numbered messages both ways. [nats 19: N-05 to N-07] [nats 18.5, 18.7, 18.11]

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weida::{
    Acknowledgement, ClientTls, ExtensionItem, ExtensionValue, Identity, Pusher, TransferMeta,
    Trust,
};
use weida_testkit::{NatsServer, NatsVersion, eventually, free_port};

use super::{Other, runtime};
use crate::counting_peer::Peer;
use crate::world::{Gateway, PATIENCE, is_long, report};

/// Of the server, and of the gateway.
const KILLS: u32 = 5;

/// The gateway on what the last one left.
async fn gateway(folder: &Path, server: &NatsServer, peer: &Peer) -> Gateway {
    let text = format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[store]
min_free_disk = "0B"
[[listen]]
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
[[grant]]
who = ["peer:*"]
listen = "weida"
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

/// Pushes a number and waits to be told that the stream has it.
async fn told(pusher: &Pusher, number: u32) -> bool {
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
    matches!(timeout(PATIENCE, pushed).await, Ok(Some(_)))
}

/// As a weida peer does that hears of no success: the same number again, at the next gateway if need be.
async fn push_all(numbers: std::ops::Range<u32>, mut at: watch::Receiver<String>) {
    let runtime = runtime();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let mut left: BTreeSet<u32> = numbers.collect();
    while !left.is_empty() {
        let url = at.borrow_and_update().clone();
        let work = async {
            let pusher = runtime.pusher(tls.clone());
            if pusher.connect(&url).await.is_err() {
                return sleep(Duration::from_millis(20)).await;
            }
            let pushes = stream::iter(left.clone()).map(async |number| {
                let told = told(&pusher, number).await;
                told.then_some(number)
            });
            let mut pushes = std::pin::pin!(pushes.buffer_unordered(32));
            while let Some(number) = pushes.next().await {
                let Some(number) = number else { return };
                left.remove(&number);
            }
        };
        tokio::select! {
            () = work => {}
            // The one before was killed.
            moved = at.changed() => moved.unwrap(),
        }
    }
}

/// Each arrives in each direction, and the stream has each of them once. What the peer got twice was in hand at a kill.
#[tokio::test(flavor = "multi_thread")]
async fn nats_19_n05_nats_19_n06_nats_19_n07_kills_lose_and_double_nothing() {
    let messages: u32 = if is_long() { 10_000 } else { 1500 };
    let mut server = NatsServer::start(NatsVersion::Current).await;
    let other = Other::at(&server).await;
    other.stream("IN", &["plant.>"]).await;
    other.stream("OUT", &["out.>"]).await;
    let peer = Peer::start().await;
    let folder = tempfile::tempdir().unwrap().keep();
    let mut running = gateway(&folder, &server, &peer).await;
    let down = |gateway: &Gateway| format!("{}/down", gateway.weida);
    let (moved, at) = watch::channel(down(&running));

    let share = messages / (KILLS + 1);
    let mut begun = 0;
    for round in 0..=KILLS {
        let end = if round == KILLS {
            messages
        } else {
            begun + share
        };
        let numbers = begun..end;
        let publishes = stream::iter(numbers.clone()).for_each_concurrent(32, async |number| {
            other.keep_once("plant.7.count", &number.to_string()).await;
        });
        let pushes = push_all(numbers, at.clone());
        let kills = async {
            if round == KILLS {
                return;
            }
            sleep(Duration::from_millis(20)).await;
            server.kill_and_start_again().await;
            sleep(Duration::from_millis(20)).await;
            running.process.kill().unwrap();
            running = gateway(&folder, &server, &peer).await;
            moved.send(down(&running)).unwrap();
        };
        let all = async { tokio::join!(publishes, pushes, kills) };
        timeout(PATIENCE * 3, all).await.unwrap();
        begun = end;
    }
    let arrived = || peer.distinct() == messages as usize;
    assert!(eventually(arrived, PATIENCE).await, "{}", peer.distinct());
    other.keeps("OUT", u64::from(messages)).await;
    let twice = peer.seen().values().filter(|times| **times > 1).count();
    let in_hand = (2 * KILLS * 256) as usize;
    assert!(twice <= in_hand, "{twice} duplicates");
    let unacked = r#"weida_gateway_broker_in_flight{broker="n"}"#;
    assert_eq!(running.metric(unacked).await, Some(0.0));
    running.law_holds().await;
    report(
        "NATS: numbered messages each way, server and gateway killed five times each",
        &format!(
            "{messages}: none missing, {twice} duplicates at the weida peer, none in the stream"
        ),
    );
}
