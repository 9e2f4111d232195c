//! The log of a cluster of gateways, as a JetStream stream.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::{HeaderMap, Request};
use bytes::Bytes;
use futures_util::future::select_all;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use weida_engine::BoxFuture;
use weida_engine::adapter::status::BrokerStatus;
use weida_engine::cluster::{LogError, LogPart, LogSpec, MAX_RECORD_BYTES, ReplicatedLog};
use weida_engine::metrics::MetricsScope;
use weida_net::Disconnect;

use crate::client::{
    ApiError, Broker, ConnectionEvent, JetStreamApi, LibraryConnection, RequestError, ServerNotice,
    parse_response,
};
use crate::metrics::BrokerMetrics;

/// The time limit of one operation. After it, the next server is tried.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The time limit for connecting and creating the stream.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The most records, and about the most bytes, that one read returns.
const READ_LIMITS: (usize, usize) = (1000, 1 << 20);

/// The delays in milliseconds after which a read without a response is sent again. A server passes
/// each read to a random replica, even to one that has been cut off or paused.
const READ_DELAYS: [u64; 6] = [0, 200, 400, 700, 1000, 1400];

/// How long a leader may be out of contact with its followers. They elect another one after 4 s.
const MAX_LEADER_SILENCE: Duration = Duration::from_secs(3);

/// The most servers that are tried before an operation fails.
const MAX_ATTEMPTS: usize = 5;

/// A stream that holds the records of one cluster.
pub(crate) struct ClusterLog {
    broker: Broker,
    spec: LogSpec,
    stream: String,
    subject: String,
    metrics: Arc<BrokerMetrics>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of attempts to connect, which selects the next server.
    attempts: usize,
    connection: Option<LibraryConnection>,
}

impl ClusterLog {
    pub(crate) fn new(broker: Broker, spec: &LogSpec) -> Self {
        let metrics = BrokerMetrics::new(&MetricsScope::default(), BrokerStatus::default());
        let name = &spec.name;
        let (stream, leaf) = match spec.part {
            LogPart::Members => (format!("WEIDA_MEMBERS_{name}"), "members"),
            LogPart::Store => (format!("WEIDA_CLUSTER_{name}"), "log"),
        };
        Self {
            stream,
            subject: format!("$WEIDA.cluster.{name}.{leaf}"),
            spec: spec.clone(),
            metrics: Arc::new(metrics),
            state: Mutex::default(),
            broker,
        }
    }

    /// Runs one operation. A failed one closes the connection, because its server may be cut off
    /// from the others.
    async fn run<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        operation: impl FnOnce(JetStreamApi) -> F,
    ) -> Result<T, LogError> {
        let mut state = self.state.lock().await;
        let mut connection = match state.connection.take() {
            Some(connection) => connection,
            None => Box::pin(self.connect(&mut state.attempts)).await?,
        };
        let api = self.api(&connection);
        let result = drive(&mut connection, TIMEOUT, operation(api)).await?;
        state.connection = Some(connection);
        Ok(result)
    }

    fn api(&self, connection: &LibraryConnection) -> JetStreamApi {
        JetStreamApi::new(connection.client.clone(), &self.broker.nats.api_prefix())
    }

    /// Connects to the next server that accepts, so that one that is down does not hide the state
    /// of the others.
    async fn connect(&self, attempts: &mut usize) -> Result<LibraryConnection, LogError> {
        let servers = self.broker.pool.urls();
        let first = *attempts;
        let (url, mut connection) = loop {
            let url = &servers[*attempts % servers.len()];
            *attempts += 1;
            let connect = self.broker.connect::<LibraryConnection>(url, &self.metrics);
            match (timeout(TIMEOUT, connect).await).unwrap_or(Err(Disconnect::TIMED_OUT)) {
                Ok(connection) => break (url, connection),
                Err(_) if *attempts - first < servers.len().min(MAX_ATTEMPTS) => {}
                Err(error) => {
                    let problem = format!("cannot connect to NATS: {error}");
                    return Err(LogError::Unavailable(problem));
                }
            }
        };
        let server = &connection.server_info;
        if !server.is_at_least(2, 11) || server.max_payload < 2 * MAX_RECORD_BYTES {
            return Err(LogError::Incompatible(format!(
                "a cluster needs nats-server 2.11 or later with a `max_payload` of at least \
                 512 KiB, but {url} is version {} with {} bytes",
                server.version, server.max_payload
            )));
        }
        let api = self.api(&connection);
        let info = drive(&mut connection, CONNECT_TIMEOUT, self.ensure_stream(&api)).await?;
        self.check_stream(&info["config"])?;
        Ok(connection)
    }

    /// Returns the settings of the stream on which safety depends.
    fn required_settings(&self) -> Value {
        json!({
            "subjects": [self.subject],
            "num_replicas": self.spec.replicas,
            "storage": "file",
            "retention": "limits",
            "discard": "new",
            "max_age": 0,
            "max_msgs_per_subject": -1,
            "allow_direct": true,
        })
    }

    async fn ensure_stream(&self, api: &JetStreamApi) -> Result<Value, ApiError> {
        match self.info(api).await {
            Err(error) if error.is(ErrorCode::STREAM_NOT_FOUND) => {
                let mut config = self.required_settings();
                config["name"] = self.stream.as_str().into();
                config["deny_delete"] = true.into();
                let endpoint = format!("STREAM.CREATE.{}", self.stream);
                api.request(&endpoint, &config).await
            }
            result => result,
        }
    }

    fn check_stream(&self, config: &Value) -> Result<(), LogError> {
        let required = self.required_settings();
        let mut required = required.as_object().into_iter().flatten();
        match required.find(|(key, value)| config[key] != **value) {
            None => Ok(()),
            Some((key, value)) => Err(LogError::Incompatible(format!(
                "`{key}` of the stream {} is {}, but this gateway needs {value}; edit the stream \
                 or `[cluster]`",
                self.stream, config[key]
            ))),
        }
    }

    async fn info(&self, api: &JetStreamApi) -> Result<Value, ApiError> {
        let endpoint = format!("STREAM.INFO.{}", self.stream);
        api.request(&endpoint, &json!({})).await
    }

    /// Reads a batch with a direct get, which any replica may answer.
    async fn read_batch(
        &self,
        api: &JetStreamApi,
        from: u64,
    ) -> Result<Vec<(u64, Bytes)>, ApiError> {
        let subject = api.subject(&format!("DIRECT.GET.{}", self.stream))?;
        // Without `next_by_subj`, nats-server 2.11.0 finds nothing if `from` has been purged.
        let request = json!({
            "seq": from,
            "next_by_subj": self.subject,
            "batch": READ_LIMITS.0,
            "max_bytes": READ_LIMITS.1,
        });
        let client = &api.client;
        let subject = &subject;
        let request = &request;
        let attempt = |delay| {
            Box::pin(async move {
                if delay > 0 {
                    sleep(Duration::from_millis(delay)).await;
                }
                let inbox = client.new_inbox();
                let mut replies = client.subscribe(&inbox, None).await?;
                let sent = client.publish_plain(subject, request.to_string().into(), Some(inbox));
                sent.await?;
                Ok::<_, ApiError>((replies.next().await, replies))
            })
        };
        let (mut next, mut replies) = select_all(READ_DELAYS.map(attempt)).await.0?;
        let mut records = Vec::new();
        while records.len() <= READ_LIMITS.0 {
            let reply = next.ok_or(RequestError::Closed)?;
            match reply.status {
                // The end of the batch, or no such message.
                Some((204 | 404, _)) => return Ok(records),
                Some((503, _)) => return Err(RequestError::NoResponders.into()),
                Some(_) => break,
                None => {}
            }
            let sequence = reply.headers.get("Nats-Sequence");
            let sequence = sequence.and_then(|text| text.parse().ok());
            records.push((sequence.ok_or(ApiError::Malformed)?, reply.payload));
            next = replies.next().await;
        }
        Err(ApiError::Malformed)
    }
}

/// Returns whether a stream's state comes from a leader with a majority. Otherwise it may be behind:
/// any replica responds while there is no leader, and a leader that is cut off keeps responding.
fn is_from_leader(cluster: &Value, replicas: usize) -> bool {
    let is_in_contact = |follower: &&Value| match follower["active"].as_u64().unwrap_or(0) {
        0 => follower["current"] == true,
        silence => Duration::from_nanos(silence) < MAX_LEADER_SILENCE,
    };
    let followers = cluster["replicas"].as_array().into_iter().flatten();
    cluster["leader"]
        .as_str()
        .is_some_and(|name| !name.is_empty())
        && followers.filter(is_in_contact).count() >= replicas / 2
}

/// Runs an operation until it completes or times out, or the server rejects it.
async fn drive<T>(
    connection: &mut LibraryConnection,
    limit: Duration,
    operation: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, LogError> {
    let interruption = async {
        loop {
            match connection.events.next().await {
                ConnectionEvent::Closed | ConnectionEvent::Silent => {
                    return "the connection to NATS was lost".to_owned();
                }
                ConnectionEvent::Notice(ServerNotice::PublishDenied(subject)) => {
                    return format!("no permission to publish to {subject}");
                }
                _ => {}
            }
        }
    };
    Err(LogError::Unavailable(tokio::select! {
        result = timeout(limit, operation) => match result {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(ApiError::Request(RequestError::NoResponders))) | Err(_) => {
                // A server that runs out of space shuts JetStream down.
                "JetStream does not respond; check that it is enabled, has a quorum and is not full"
                    .to_owned()
            }
            Ok(Err(error)) if error.is(ErrorCode::CLUSTER_NO_PEERS) => format!(
                "JetStream failed: {error}; start as many servers as `cluster.replicas`, or lower it"
            ),
            Ok(Err(error)) => format!("JetStream failed: {error}"),
        },
        problem = interruption => problem,
    }))
}

impl ReplicatedLog for ClusterLog {
    fn append(&self, sequence: u64, record: Bytes) -> BoxFuture<'_, Result<bool, LogError>> {
        Box::pin(self.run(move |api| async move {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Expected-Last-Sequence", (sequence - 1).to_string());
            let request = Request::new().headers(headers).payload(record);
            let ack = api.client.send_request(&self.subject, request).await?;
            match parse_response(&ack.payload) {
                Ok(ack) => Ok(ack["seq"] == sequence && ack["stream"] == *self.stream),
                Err(error) if error.is(ErrorCode::STREAM_WRONG_LAST_SEQUENCE) => Ok(false),
                Err(error) if error.is(ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT) => Ok(false),
                Err(error) => Err(error),
            }
        }))
    }

    fn read(&self, from: u64) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        Box::pin(self.run(move |api| async move { self.read_batch(&api, from).await }))
    }

    fn bounds(&self) -> BoxFuture<'_, Result<Range<u64>, LogError>> {
        Box::pin(self.run(move |api| async move {
            let info = self.info(&api).await?;
            if self.spec.replicas > 1 && !is_from_leader(&info["cluster"], self.spec.replicas) {
                return Err(RequestError::NoResponders.into());
            }
            let number = |key: &str| info["state"][key].as_u64().ok_or(ApiError::Malformed);
            Ok(number("first_seq")?.max(1)..number("last_seq")?.saturating_add(1))
        }))
    }

    fn purge(&self, before: u64) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(self.run(move |api| async move {
            // The server reads a sequence of 0 or 1 as a request to purge everything.
            if before > 1 {
                let endpoint = format!("STREAM.PURGE.{}", self.stream);
                api.request(&endpoint, &json!({ "seq": before })).await?;
            }
            Ok(())
        }))
    }

    fn check_syncs(&self) -> Result<(), &'static str> {
        self.broker.nats.sync_always.then_some(()).ok_or(
            "set `sync_interval: always` in the `jetstream` block of the servers, and \
             `nats.sync_always = true` in their `[[broker]]`",
        )
    }
}

impl fmt::Debug for ClusterLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClusterLog").field(&self.stream).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_of_a_leader_that_is_cut_off_is_not_trusted() {
        let is_trusted = |leader, seconds: [u64; 2]| {
            let followers = seconds.map(|seconds| json!({ "active": seconds * 1_000_000_000 }));
            is_from_leader(&json!({ "leader": leader, "replicas": followers }), 3)
        };
        assert!(is_trusted("a", [1, 60]));
        assert!(!is_trusted("a", [5, 5]) && !is_trusted("a", [0, 5]) && !is_trusted("", [1, 1]));
    }
}
