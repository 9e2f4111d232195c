//! Feeds a bucket's current values, and then every change, into a route.
//!
//! The topic is the key. A deleted key has an empty payload and the header `nats.kv-op`. The last
//! of the initial values has `nats.pending` 0.

use std::convert::Infallible;

use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep_until};
use tracing::debug;
use weida_bridge::{Ack, ConnectionState, SourceHandle};
use weida_net::Disconnect;

use super::convert::Converter;
use super::fetcher::{Fetcher, on_status};
use crate::bridge::into_disconnect;
use crate::client::{
    ConnectionContext, ConnectionHandler, IncomingMessage, JetStreamApi, LibraryConnection,
    create_watch_consumer, reason,
};
use crate::codec::Subject;
use crate::metrics::BrokerMetrics;
use crate::state::{AckSubject, PullOptions, PullTracker};

/// Maximum number of values in flight in the route.
const MAX_IN_FLIGHT: u32 = 256;

/// The source of a route that watches a bucket.
pub(crate) struct BucketSource {
    stream: Box<str>,
    /// The subject prefix of the bucket's keys.
    prefix: Box<str>,
    keys: Box<str>,
    domain: Option<Box<str>>,
    converter: Converter,
    source: SourceHandle,
    /// Buffer for the route's acknowledgements, which are discarded. Messages are tagged only to
    /// count those in flight.
    acks: Vec<Ack>,
    /// The newest revision received.
    last_revision: Option<u64>,
}

impl BucketSource {
    pub(super) fn new(
        bucket: &str,
        keys: &str,
        domain: Option<Box<str>>,
        converter: Converter,
        source: SourceHandle,
    ) -> Self {
        Self {
            stream: format!("KV_{bucket}").into(),
            prefix: format!("$KV.{bucket}.").into(),
            keys: keys.into(),
            domain,
            converter,
            source,
            acks: Vec::new(),
            last_revision: None,
        }
    }

    async fn run(
        &mut self,
        connection: &mut LibraryConnection,
        context: &ConnectionContext,
    ) -> Result<Infallible, Disconnect> {
        let client = connection.client.clone();
        let api = JetStreamApi::new(client.clone(), self.domain.as_deref());
        if !connection.server_info.has_inbox {
            return Err(reason::NO_INBOX);
        }
        let filter = Subject::parse(&format!("{}{}", self.prefix, self.keys));
        let filter = filter
            .map_err(|_| reason::misconfigured("the watch pattern is not a valid subject"))?;
        let after = context
            .drive(
                connection,
                resume_position(&api, &self.stream, self.last_revision),
            )
            .await?;
        let created = create_watch_consumer(&api, &self.stream, &filter, after);
        let bound = context.drive(connection, created).await??;
        let mut fetcher = Fetcher::new(&api, &bound)?;
        let mut reader = fetcher.subscribe(&client, client.new_inbox()).await?;
        context.round_trip(connection).await?;
        let mut pull = PullTracker::new(PullOptions::new(MAX_IN_FLIGHT), Instant::now());
        let mut expected_seq = 1;
        self.source.set_state(ConnectionState::Connected);
        loop {
            let waiting = u32::try_from(self.source.outstanding()).unwrap_or(u32::MAX);
            let capacity = MAX_IN_FLIGHT.saturating_sub(waiting);
            while let Some(request) = pull.next_request(capacity, Instant::now()) {
                fetcher
                    .send(&client, request)
                    .await
                    .map_err(|_closed| reason::LOST)?;
            }
            let silent_at = pull.heartbeat_deadline();
            let watchdog = sleep_until(silent_at.unwrap_or_else(Instant::now));
            tokio::select! {
                () = context.stop.cancelled() => return Err(Disconnect::SHUTDOWN),
                event = connection.events.next() => {
                    fetcher.check_permissions(context.handle_event(&client, event)?)?;
                }
                () = self.source.acks(&mut self.acks) => self.acks.clear(),
                message = reader.next() => {
                    let message = message.ok_or(reason::LOST)?;
                    if let Some((code, text)) = &message.status {
                        on_status(&mut pull, &message, *code, text)?;
                        continue;
                    }
                    pull.on_message(Instant::now());
                    self.on_message(message, &mut expected_seq, &context.metrics)?;
                }
                () = watchdog, if silent_at.is_some() => {
                    if pull.is_silent(Instant::now()) {
                        return Err(reason::silent("the bucket watch stopped responding"));
                    }
                }
            }
        }
    }

    fn on_message(
        &mut self,
        mut message: IncomingMessage,
        expected_seq: &mut u64,
        metrics: &BrokerMetrics,
    ) -> Result<(), Disconnect> {
        let Ok(ack_subject) = AckSubject::parse(message.reply.as_deref().unwrap_or_default())
        else {
            metrics.no_ack_subject.inc();
            return Ok(());
        };
        if ack_subject.consumer_seq != *expected_seq {
            debug!(
                expected = expected_seq,
                got = ack_subject.consumer_seq,
                "gap in bucket updates"
            );
            return Err(reason::unavailable(
                "missed a bucket update; restarting the watch",
            ));
        }
        *expected_seq += 1;
        if let Some(key) = message.subject.strip_prefix(&*self.prefix) {
            message.subject = key.into();
        }
        let mut converted =
            self.converter
                .convert_delivery(message, &ack_subject, Instant::now(), metrics);
        let envelope = &mut converted.envelope;
        if let Some(op) = envelope.headers.get("KV-Operation").map(str::to_owned) {
            envelope.headers.retain(|name, _| name != "KV-Operation");
            // The header is informational.
            let _: Result<(), _> = envelope.headers.push("nats.kv-op", op);
        }
        envelope.at_most_once = true;
        converted.offer(&mut self.source, Some(ack_subject.stream_seq));
        self.last_revision = Some(ack_subject.stream_seq);
        Ok(())
    }
}

/// Returns the revision to resume after, or `None` if there is no such revision or the bucket was
/// recreated.
async fn resume_position(
    api: &JetStreamApi,
    stream: &str,
    last_revision: Option<u64>,
) -> Option<u64> {
    let last_revision = last_revision?;
    let info = api
        .request(&format!("STREAM.INFO.{stream}"), &json!({}))
        .await;
    let info = info.ok()?;
    let last = info.get("state").and_then(|state| state.get("last_seq"));
    let last = last.and_then(Json::as_u64)?;
    (last >= last_revision).then_some(last_revision)
}

impl ConnectionHandler for BucketSource {
    type Connection = LibraryConnection;

    async fn serve(
        &mut self,
        mut connection: LibraryConnection,
        context: &ConnectionContext,
    ) -> Disconnect {
        into_disconnect(self.run(&mut connection, context).await)
    }

    async fn idle(&mut self) -> Infallible {
        loop {
            self.source.acks(&mut self.acks).await;
            self.acks.clear();
        }
    }

    fn set_state(&self, state: ConnectionState) {
        self.source.set_state(state);
    }
}
