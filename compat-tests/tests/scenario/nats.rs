//! NATS servers beside the running gateway: core subjects, streams, and routes to other protocols. [nats 19] [gateway 17]

mod bridges;
mod chain;
mod defaults;
mod joined;
mod kills;
mod poison;
mod python;
mod refusals;
mod reloads;
mod reserved;
mod rings;

use std::time::Duration;

use async_nats::{Client, HeaderMap, Request};
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use weida::{ClientTls, Identity, Pusher, Runtime, RuntimeConfig, Trust};
use weida_testkit::NatsServer;

pub(crate) use self::chain::scenario_2_the_whole_chain_keeps_order_and_headers;
use crate::world::PATIENCE;

/// Somebody else at the server.
struct Other(Client);

impl Other {
    async fn at(server: &NatsServer) -> Self {
        Self(async_nats::connect(server.url()).await.unwrap())
    }

    /// Asks JetStream until it answers: after the death of a server nobody does for a while.
    async fn ask(&self, what: &str, body: Value) -> Value {
        let until = Instant::now() + PATIENCE;
        loop {
            let asked = self
                .0
                .request(format!("$JS.API.{what}"), body.to_string().into());
            match asked.await {
                Ok(answer) => return serde_json::from_slice(&answer.payload).unwrap(),
                Err(error) => assert!(Instant::now() < until, "{what}: {error}"),
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn stream(&self, name: &str, subjects: &[&str]) {
        let config = json!({ "name": name, "subjects": subjects, "storage": "file" });
        let made = self.ask(&format!("STREAM.CREATE.{name}"), config).await;
        assert!(made.get("error").is_none(), "{made}");
    }

    /// Messages that the stream has.
    async fn kept(&self, stream: &str) -> u64 {
        let info = self.ask(&format!("STREAM.INFO.{stream}"), json!({})).await;
        info["state"]["messages"].as_u64().unwrap()
    }

    async fn keeps(&self, stream: &str, messages: u64) {
        let until = Instant::now() + PATIENCE;
        loop {
            let kept = self.kept(stream).await;
            if kept == messages {
                return;
            }
            assert!(Instant::now() < until, "{kept} of {messages} in {stream}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Publishes into a stream, as often as it takes; the stream sees that it is one message.
    async fn keep_once(&self, subject: &str, payload: &str) {
        let until = Instant::now() + PATIENCE * 2;
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", payload);
        loop {
            let request = Request::new()
                .headers(headers.clone())
                .payload(payload.to_owned().into())
                .timeout(Some(Duration::from_secs(1)));
            let answer = self.0.send_request(subject.to_owned(), request).await;
            let answer = answer.ok();
            let answer = answer.and_then(|it| serde_json::from_slice::<Value>(&it.payload).ok());
            if answer.is_some_and(|it| it.get("seq").is_some()) {
                return;
            }
            assert!(Instant::now() < until, "the stream accepts no messages");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Every message of a stream in its order.
    async fn all(&self, stream: &str, messages: u64) -> Vec<async_nats::Message> {
        let inbox = self.0.new_inbox();
        let mut reader = self.0.subscribe(inbox.clone()).await.unwrap();
        let config =
            json!({ "deliver_subject": inbox, "ack_policy": "none", "deliver_policy": "all" });
        let request = json!({ "stream_name": stream, "config": config });
        let made = self
            .ask(&format!("CONSUMER.CREATE.{stream}"), request)
            .await;
        assert!(made.get("error").is_none(), "{made}");
        let mut all = Vec::new();
        while (all.len() as u64) < messages {
            let next = tokio::time::timeout(PATIENCE, reader.next()).await;
            all.push(next.unwrap().unwrap());
        }
        all
    }
}

/// A weida peer that pushes to this address.
async fn pusher(runtime: &Runtime, url: &str) -> Result<Pusher, weida::Error> {
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let pusher = runtime.pusher(tls);
    pusher.connect(url).await?;
    Ok(pusher)
}

fn runtime() -> Runtime {
    Runtime::new(RuntimeConfig::default()).unwrap()
}
