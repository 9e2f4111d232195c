//! The gateway with NATS servers: core subjects, streams, and routes to other protocols.

mod bridges;
mod chain;
mod cluster;
mod defaults;
mod fidelity;
mod kills;
mod loops;
mod mirrors;
mod operations;
mod permissions;
mod poison;
mod python;
mod reloads;
mod reserved;
mod sites;

use std::time::Duration;

use async_nats::{Client, HeaderMap, Request};
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use weida::{ClientTls, Identity, Pusher, Runtime, RuntimeConfig, Trust};
use weida_testkit::{NatsServer, TIMEOUT, eventually_some};

pub(crate) use self::chain::whole_chain_keeps_order_and_headers;

/// An independent client of the server.
struct NatsClient(Client);

impl NatsClient {
    async fn connect(server: &NatsServer) -> Self {
        Self(async_nats::connect(server.url()).await.unwrap())
    }

    /// Sends a JetStream API request, and retries it, because JetStream is briefly unavailable
    /// after a server dies.
    async fn api_request(&self, operation: &str, body: Value) -> Value {
        let until = Instant::now() + TIMEOUT;
        loop {
            let request = self
                .0
                .request(format!("$JS.API.{operation}"), body.to_string().into());
            match request.await {
                Ok(response) => return serde_json::from_slice(&response.payload).unwrap(),
                Err(error) => assert!(Instant::now() < until, "{operation}: {error}"),
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn create_stream(&self, name: &str, subjects: &[&str]) {
        let config = json!({ "name": name, "subjects": subjects, "storage": "file" });
        let created = self
            .api_request(&format!("STREAM.CREATE.{name}"), config)
            .await;
        assert!(created.get("error").is_none(), "{created}");
    }

    /// Returns the number of messages in a stream.
    async fn message_count(&self, stream: &str) -> u64 {
        let info = self
            .api_request(&format!("STREAM.INFO.{stream}"), json!({}))
            .await;
        info["state"]["messages"].as_u64().unwrap()
    }

    async fn wait_for_count(&self, stream: &str, messages: u64) {
        let reached = || async { (self.message_count(stream).await == messages).then_some(()) };
        if eventually_some(reached, TIMEOUT).await.is_none() {
            assert_eq!(self.message_count(stream).await, messages, "in {stream}");
        }
    }

    /// Publishes to a stream, and retries until it is acknowledged. The stream deduplicates the
    /// retries.
    async fn publish_with_retry(&self, subject: &str, payload: &str) {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", payload);
        let publish = || async {
            let request = Request::new()
                .headers(headers.clone())
                .payload(payload.to_owned().into())
                .timeout(Some(Duration::from_secs(1)));
            let response = self.0.send_request(subject.to_owned(), request).await;
            let ack: Value = serde_json::from_slice(&response.ok()?.payload).ok()?;
            ack.get("seq").cloned()
        };
        let sequence = eventually_some(publish, TIMEOUT * 2).await;
        assert!(sequence.is_some(), "the stream accepts no messages");
    }

    /// Returns the messages of a stream, in order.
    async fn read_stream(&self, stream: &str, messages: u64) -> Vec<async_nats::Message> {
        let inbox = self.0.new_inbox();
        let mut reader = self.0.subscribe(inbox.clone()).await.unwrap();
        let config =
            json!({ "deliver_subject": inbox, "ack_policy": "none", "deliver_policy": "all" });
        let request = json!({ "stream_name": stream, "config": config });
        let created = self
            .api_request(&format!("CONSUMER.CREATE.{stream}"), request)
            .await;
        assert!(created.get("error").is_none(), "{created}");
        let mut received = Vec::new();
        while (received.len() as u64) < messages {
            let next = tokio::time::timeout(TIMEOUT, reader.next()).await;
            received.push(next.unwrap().unwrap());
        }
        received
    }
}

/// Connects a weida pusher to `url`.
async fn pusher(runtime: &Runtime, url: &str) -> Result<Pusher, weida::Error> {
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let pusher = runtime.pusher(tls);
    pusher.connect(url).await?;
    Ok(pusher)
}

fn runtime() -> Runtime {
    Runtime::new(RuntimeConfig::default()).unwrap()
}
