//! The test's own access to a JetStream cluster in which servers fail.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_nats::{Client, ConnectOptions, Request};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// One connection to each server. Its methods retry without a limit, so callers set a timeout.
#[derive(Clone)]
pub(super) struct JetStream {
    clients: Vec<Client>,
    /// Selects the connection. It advances when a request fails.
    current: Arc<AtomicUsize>,
}

impl JetStream {
    pub(super) async fn connect(servers: impl Iterator<Item = Ipv4Addr>) -> Self {
        let mut clients = Vec::new();
        for address in servers {
            let options = ConnectOptions::new()
                .retry_on_initial_connect()
                .ignore_discovered_servers()
                .reconnect_delay_callback(|_| RETRY_INTERVAL);
            clients.push(options.connect(format!("nats://{address}")).await.unwrap());
        }
        Self {
            clients,
            current: Arc::default(),
        }
    }

    /// Sends a request to one server, and returns the response unless it is an error.
    async fn request_at(&self, server: usize, subject: &str, body: &str) -> Option<Value> {
        let request = Request::new().payload(body.to_owned().into());
        let response = self.clients[server].send_request(subject.to_owned(), request);
        let response = timeout(REQUEST_TIMEOUT, response).await.ok()?.ok()?;
        let response: Value = serde_json::from_slice(&response.payload).ok()?;
        response.get("error").is_none().then_some(response)
    }

    /// Repeats a request, or a publish to a stream, until it succeeds.
    pub(super) async fn request(&self, subject: &str, body: &str) -> Value {
        loop {
            let server = self.current.load(Ordering::Relaxed);
            if let Some(response) = self.request_at(server, subject, body).await {
                return response;
            }
            self.current
                .store((server + 1) % self.clients.len(), Ordering::Relaxed);
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn api(&self, operation: &str, body: Value) -> Value {
        self.request(&format!("$JS.API.{operation}"), &body.to_string())
            .await
    }

    /// Creates the streams and the consumer of the routes.
    pub(super) async fn provision(&self, ack_wait: Duration) {
        for (name, subject) in [("READINGS", "plant.>"), ("JOBS", "jobs.>")] {
            let config = json!({ "name": name, "subjects": [subject], "num_replicas": 3 });
            self.api(&format!("STREAM.CREATE.{name}"), config).await;
        }
        let ack_wait = ack_wait.as_nanos() as u64;
        let config =
            json!({ "durable_name": "workers", "ack_policy": "explicit", "ack_wait": ack_wait });
        let request = json!({ "stream_name": "JOBS", "config": config });
        self.api("CONSUMER.CREATE.JOBS.workers", request).await;
    }

    /// Returns whether the leader of every stream reports both other replicas as current.
    pub(super) async fn is_replicated(&self) -> bool {
        let list = self.api("STREAM.LIST", json!({})).await;
        let is_current =
            |replica: &&Value| replica["current"] == true && replica["offline"] != true;
        let has_replicas = |stream: &Value| {
            let replicas = stream["cluster"]["replicas"]
                .as_array()
                .into_iter()
                .flatten();
            stream["cluster"]["leader"].is_string() && replicas.filter(is_current).count() == 2
        };
        let streams = list["streams"].as_array().into_iter().flatten();
        list["missing"].is_null()
            && streams.clone().count() > 2
            && streams.into_iter().all(has_replicas)
    }

    /// Passes the payloads of `READINGS` after the sequence number `last` to `record`, and advances
    /// `last`. Only the stream's leader responds to these requests, unlike those of a consumer.
    pub(super) async fn read_readings(&self, last: &mut u64, mut record: impl FnMut(&[u8])) {
        let info = self.api("STREAM.INFO.READINGS", json!({})).await;
        let end = info["state"]["last_seq"].as_u64().unwrap();
        let get = |sequence| self.api("STREAM.MSG.GET.READINGS", json!({ "seq": sequence }));
        let mut responses = stream::iter(*last + 1..=end).map(get).buffered(64);
        while let Some(response) = responses.next().await {
            let data = response["message"]["data"].as_str().unwrap();
            record(&BASE64_STANDARD.decode(data).unwrap());
            *last += 1;
        }
    }
}
