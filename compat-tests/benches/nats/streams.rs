//! Messages of streams, each acknowledged.

use std::sync::Arc;
use std::time::Duration;

use async_nats::Client;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use weida_testkit::load::Length;

use super::client::Arrived;
use super::ends::{self, PAYLOAD_BYTES, Receiver, SUBJECT};
use super::gateway::Gateway;

/// Messages in hand at once, the gateway's default.
pub(crate) const IN_FLIGHT: usize = 256;
/// Messages asked for at once, the gateway's default.
const BATCH: usize = 64;
/// More than anybody takes out of a stream in a second.
const A_SECOND: f64 = 120_000.0;

async fn ask(client: &Client, what: &str, body: Value) -> Value {
    let asked = client.request(format!("$JS.API.{what}"), body.to_string().into());
    let answer: Value = serde_json::from_slice(&asked.await.unwrap().payload).unwrap();
    assert!(answer.get("error").is_none(), "{what}: {answer}");
    answer
}

pub(crate) async fn stream(client: &Client) {
    let config = json!({ "name": "BENCH", "subjects": ["bench.>"], "storage": "memory" });
    ask(client, "STREAM.CREATE.BENCH", config).await;
}

pub(crate) async fn last(client: &Client) -> u64 {
    let info = ask(client, "STREAM.INFO.BENCH", json!({})).await;
    info["state"]["last_seq"].as_u64().unwrap()
}

fn payload() -> Bytes {
    Bytes::from(vec![0x77; PAYLOAD_BYTES])
}

/// A stream with more in it than the window can empty.
async fn full_stream(client: &Client, length: Length) -> u64 {
    stream(client).await;
    let count = match length {
        Length::Time(time) => (time.as_secs_f64() * A_SECOND) as u64 + 10_000,
        Length::Operations(all) => all + 10_000,
    };
    let body = payload();
    for at in 1..=count {
        client.publish(SUBJECT, body.clone()).await.unwrap();
        // The server would close the connection of a client that is far ahead of its disk.
        if at % 10_000 == 0 || at == count {
            while last(client).await < at {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }
    count
}

/// A figure of a stream that ran dry is none.
fn unless_dry(rate: Result<f64, String>, arrived: &Arrived, count: u64) -> Result<f64, String> {
    if arrived.get() >= count {
        return Err("the stream was empty before the end".to_owned());
    }
    rate
}

/// From a consumer through the gateway to a weida puller.
pub(crate) async fn into_weida(length: Length) -> Result<f64, String> {
    let server = ends::server().await;
    let count = full_stream(&ends::client(&server).await, length).await;
    let runtime = ends::runtime();
    let (listener, _binding, url) = ends::bind(&runtime).await;
    let receiver = Receiver::pulls(listener.puller("/bench").unwrap());
    let route = format!(
        r#"
from = {{ broker = "n", stream = "BENCH", consumer = "weida", provision = "ensure" }}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "receipt""#
    );
    let gateway = Gateway::start(&ends::joined(&server, &route)).await;
    let rate = ends::growth(async || receiver.arrived.get(), length).await;
    let rate = unless_dry(rate, &receiver.arrived, count);
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// The same consumer, read by a client that does nothing with the messages, or nothing but push them `onward`.
pub(crate) async fn pulled(
    length: Length,
    onward: Option<Arc<weida::Pusher>>,
) -> Result<f64, String> {
    let server = ends::server().await;
    let client = ends::client(&server).await;
    let count = full_stream(&client, length).await;
    let config = json!({
        "durable_name": "bare", "ack_policy": "explicit", "max_ack_pending": 1000,
    });
    let request = json!({ "stream_name": "BENCH", "config": config });
    ask(&client, "CONSUMER.DURABLE.CREATE.BENCH.bare", request).await;
    let arrived = Arc::new(Arrived::default());
    let mut pulling = JoinSet::new();
    for _ in 0..IN_FLIGHT / BATCH {
        pulling.spawn(pull(client.clone(), onward.clone(), arrived.clone()));
    }
    let rate = ends::growth(async || arrived.get(), length).await;
    unless_dry(rate, &arrived, count)
}

/// Takes a batch, has each message acknowledged and the acknowledgement answered, and takes the next one.
async fn pull(client: Client, onward: Option<Arc<weida::Pusher>>, arrived: Arc<Arrived>) {
    let inbox = client.new_inbox();
    let mut messages = client.subscribe(inbox.clone()).await.unwrap();
    let request = Bytes::from(json!({ "batch": BATCH }).to_string());
    loop {
        let next = "$JS.API.CONSUMER.MSG.NEXT.BENCH.bare";
        let asked = client.publish_with_reply(next, inbox.clone(), request.clone());
        asked.await.unwrap();
        let mut acks = FuturesUnordered::new();
        for _ in 0..BATCH {
            let message = messages.next().await.unwrap();
            let ack = client.request(message.reply.unwrap(), "+ACK".into());
            let pushed = onward
                .as_ref()
                .map(|to| Box::pin(push(to, message.payload)));
            acks.push(async {
                if let Some(pushed) = pushed {
                    pushed.await.ok()?;
                }
                ack.await.ok()
            });
        }
        while let Some(answer) = acks.next().await {
            arrived.add(answer.is_some().into());
        }
    }
}

/// Until its receipt.
async fn push(pusher: &weida::Pusher, payload: Bytes) -> Result<(), weida::Error> {
    let mut transfer = pusher.open(weida::TransferMeta::default()).await?;
    transfer.write_chunk(payload).await?;
    let settled = transfer.finish()?.settled().await;
    settled.map_err(|failure| failure.into_error())
}

/// From a weida pusher through the gateway into a stream.
pub(crate) async fn out_of_weida(length: Length) -> Result<f64, String> {
    let server = ends::server().await;
    let client = ends::client(&server).await;
    stream(&client).await;
    let route = r#"
from = { weida = "/bench", pattern = "pull" }
to = { broker = "n", subject = "bench.topic", expect_stream = "BENCH" }
ack_on = "accepted""#;
    let gateway = Gateway::start(&ends::joined(&server, route)).await;
    let runtime = ends::runtime();
    let pusher = runtime.pusher(weida::Trust::by_address());
    pusher.connect(&gateway.weida).await.unwrap();
    let mut pushing = JoinSet::new();
    let body = payload();
    pushing.spawn(async move { while pusher.send(&body).await.is_ok() {} });
    let rate = ends::growth(async || last(&client).await, length).await;
    pushing.shutdown().await;
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// A client that publishes into the same stream.
pub(crate) async fn published(length: Length) -> Result<f64, String> {
    let server = ends::server().await;
    let client = ends::client(&server).await;
    stream(&client).await;
    let publisher = ends::client(&server).await;
    let mut publishing = JoinSet::new();
    publishing.spawn(async move {
        let (publisher, body) = (&publisher, payload());
        let publishes = stream::repeat(body).map(|body| publisher.request(SUBJECT, body));
        let mut answers = std::pin::pin!(publishes.buffer_unordered(IN_FLIGHT));
        while let Some(answer) = answers.next().await {
            answer.unwrap();
        }
    });
    ends::growth(async || last(&client).await, length).await
}
