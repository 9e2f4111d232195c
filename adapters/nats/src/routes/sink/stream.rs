//! Publishes to a stream or bucket, and turns its acknowledgements into outcomes.

use std::collections::HashSet;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use serde_json::Value;
use tokio::time::Instant;
use weida_engine::engine::Ordering;
use weida_engine::{DropCause, Outcome, Reason, Refusal};
use weida_net::Disconnect;

use super::SinkSettings;
use super::bucket::BucketMonitor;
use super::inbox;
use super::lookup::Lookups;
use super::outbox::{InFlight, Outbox, stored_size};
use crate::client::{
    ApiError, Broker, Connection, ConnectionContext, RequestError, parse_pub_ack, parse_response,
};
use crate::codec::{HeaderList, MessageRef, PublishRef, Subject, matches};
use crate::config::Target;
use crate::metrics::BrokerMetrics;
use crate::state::{Capacity, PublishWindow, StallAction};

/// The errors of a publish that its subject or headers cause.
const BAD_MESSAGE: [ErrorCode; 6] = [
    ErrorCode::STREAM_NOT_MATCH,
    ErrorCode::STREAM_WRONG_LAST_MESSAGE_ID,
    ErrorCode::STREAM_WRONG_LAST_SEQUENCE,
    ErrorCode::STREAM_ROLLUP_FAILED,
    ErrorCode::MESSAGE_TTL_INVALID,
    ErrorCode::MESSAGE_TTL_DISABLED,
];
/// The errors of a publish that the state of the stream, account or server causes. The last two mean
/// that a cluster is still storing an earlier message.
const OUTAGE: [ErrorCode; 13] = [
    ErrorCode::ACCOUNT_RESOURCES_EXCEEDED,
    ErrorCode::CLUSTER_NOT_AVAILABLE,
    ErrorCode::INSUFFICIENT_RESOURCES,
    ErrorCode::MEMORY_RESOURCES_EXCEEDED,
    ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT,
    ErrorCode::STORAGE_RESOURCES_EXCEEDED,
    ErrorCode::STREAM_NOT_FOUND,
    ErrorCode::JETSTREAM_NOT_ENABLED,
    ErrorCode::STREAM_STORE_FAILED,
    ErrorCode::STREAM_SEALED,
    ErrorCode::STREAM_OFFLINE,
    ErrorCode::STREAM_DUPLICATE_MESSAGE_CONFLICT,
    ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT,
];
/// The reply token of `STREAM.INFO` requests. Publishes count from 1.
const INFO_TOKEN: u64 = 0;

/// The stream that a publisher writes to.
#[derive(Debug, Clone)]
pub(super) struct StreamOptions {
    /// The stream's name in error messages.
    name: String,
    /// The subject for `STREAM.INFO` requests, or `None` if publishing to it is not permitted.
    info_subject: Option<Subject>,
    inbox_prefix: Subject,
    /// `None` unless the stream is a bucket.
    lookups: Option<Lookups>,
    is_ordered: bool,
}

impl StreamOptions {
    /// Returns `None` unless the target is a stream or a bucket to write to.
    pub(super) fn new(broker: &Broker, config: &SinkSettings) -> Option<Self> {
        let target = &config.to;
        let stream = match target {
            Target::Stream { stream, .. } => stream.clone(),
            Target::Put { bucket } => format!("KV_{bucket}"),
            Target::Subject | Target::Request(_) | Target::Get { .. } => return None,
        };
        let api = broker.nats.api_prefix();
        Some(Self {
            lookups: match target {
                Target::Put { .. } => Some(Lookups::new(
                    format!("{api}.STREAM.MSG.GET.{stream}").parse().ok(),
                    config.is_two_way,
                )),
                _ => None,
            },
            name: format!("stream {stream}"),
            info_subject: format!("{api}.STREAM.INFO.{stream}").parse().ok(),
            inbox_prefix: broker.nats.inbox_prefix.clone(),
            is_ordered: config.is_ordered,
        })
    }
}

/// The state of publishing to a stream over one connection.
pub(super) struct StreamSession {
    options: StreamOptions,
    inbox: Subject,
    timeout: Duration,
    next_token: u64,
    window: PublishWindow,
    /// Whether the stream may have replicas. An ordered route then has one message of each key in
    /// flight, because the leader can drop a message just before its successor stores the next.
    may_be_replicated: bool,
    /// The times of the first and the last publish that went unanswered since the last response.
    silence: Option<(Instant, Instant)>,
    /// Whether the server has reported that the stream does not exist.
    is_missing: bool,
    /// Whether the last `STREAM.INFO` request had no responders, and no stream has answered since.
    is_api_unavailable: bool,
    monitor: BucketMonitor,
    /// The stream's subjects according to the last `STREAM.INFO` response.
    subjects: Option<Vec<String>>,
    /// The capacity to assume if the stream's state cannot be read. It is zero until the stream has
    /// stored a message, because it may still be starting.
    assumed_capacity: Capacity,
    /// The publishes that the stream has stored, or reported as duplicates, since the last `send`.
    stored: u64,
    duplicates: u64,
}

impl StreamSession {
    /// Subscribes to an inbox for the acknowledgements and requests the stream's state.
    pub(super) async fn open(
        options: &StreamOptions,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<Self, Disconnect> {
        let inbox = inbox::subscribe(&options.inbox_prefix, connection, context).await?;
        let mut session = Self {
            options: options.clone(),
            inbox,
            timeout: connection.response_timeout,
            next_token: INFO_TOKEN + 1,
            window: PublishWindow::new(connection.response_timeout, Instant::now()),
            may_be_replicated: true,
            silence: None,
            is_missing: false,
            is_api_unavailable: false,
            monitor: BucketMonitor::default(),
            subjects: None,
            assumed_capacity: Capacity::NONE,
            stored: 0,
            duplicates: 0,
        };
        session.request_info(connection);
        Ok(session)
    }

    pub(super) const fn is_bucket(&self) -> bool {
        self.options.lookups.is_some()
    }

    /// Returns whether the server has kept reading publishes that the stream does not answer.
    pub(super) fn is_silent(&self) -> bool {
        !self.is_missing && (self.silence).is_some_and(|(first, last)| last >= first + self.timeout)
    }

    fn on_unanswered(&mut self) {
        let now = Instant::now();
        self.silence.get_or_insert((now, now)).1 = now;
    }

    fn request_info(&mut self, connection: &mut Connection) {
        let now = Instant::now();
        if !self.window.should_request_info(now) {
            return;
        }
        let Some(subject) = &self.options.info_subject else {
            return self
                .window
                .on_info(self.assumed_capacity, Capacity::NONE, now);
        };
        let request = PublishRef {
            subject,
            reply: Some((&self.inbox, INFO_TOKEN)),
            headers: &HeaderList::new(),
            payload: b"",
        };
        // An empty message is never too large.
        let _: Result<(), RequestError> = connection.publish(request);
    }

    /// Writes unsent messages, skipping those that could overtake an earlier message with the same
    /// ordering key.
    pub(super) fn send(
        &mut self,
        outbox: &mut Outbox,
        connection: &mut Connection,
        metrics: &BrokerMetrics,
    ) {
        if self.stored + self.duplicates > 0 && self.window.is_exhausted() {
            self.request_info(connection);
        }
        if self.stored + self.duplicates > 0 {
            metrics.published.inc_by(std::mem::take(&mut self.stored));
            metrics
                .duplicates
                .inc_by(std::mem::take(&mut self.duplicates));
        }
        // The ordering keys that have a message in flight. Set once the window allows no more
        // pipelining, after which each key may have only one message in flight.
        let mut busy_keys: Option<HashSet<u64>> = None;
        // The ordering keys that wait for a lookup.
        let mut waiting_keys = HashSet::new();
        let oldest = outbox.in_flight.front();
        let may_pipeline = !oldest.is_some_and(|message| self.window.may_have_lost(message.token));
        let mut next = 0;
        while connection.is_writable()
            && let Some(key) = outbox.unsent.get(next).map(|delivery| delivery.key)
        {
            if let Some(lookups) = &mut self.options.lookups
                && (waiting_keys.contains(&key)
                    || busy_keys.as_ref().is_some_and(|busy| busy.contains(&key))
                    || lookups.must_wait(next, outbox, connection, (&self.inbox, self.next_token)))
            {
                waiting_keys.insert(key);
                next += 1;
                self.next_token += 1;
                continue;
            }
            let delivery = &outbox.unsent[next];
            let prior = delivery.envelope.prior_guarantee.unwrap_or_default();
            let is_ordered = self.options.is_ordered || prior.ordering != Ordering::None;
            if !may_pipeline
                || (is_ordered && self.may_be_replicated)
                || busy_keys.is_some()
                || !self.window.try_pipeline(stored_size(delivery))
            {
                let keys = outbox.in_flight.iter().map(|message| message.key);
                if !busy_keys
                    .get_or_insert_with(|| keys.collect())
                    .insert(delivery.key)
                {
                    next += 1;
                    continue;
                }
            }
            let Some(delivery) = outbox.unsent.remove(next) else {
                break;
            };
            let mut written =
                outbox.write(connection, &delivery, Some(&self.inbox), self.next_token);
            self.next_token += 1;
            if let (None, Some(busy_keys)) = (&written, &mut busy_keys) {
                busy_keys.remove(&delivery.key);
            }
            if let (Some(lookups), Some(written)) = (&mut self.options.lookups, &mut written) {
                written.conditional = lookups.on_written(delivery);
            }
            outbox.in_flight.extend(written);
        }
    }

    /// Handles a message to the inbox.
    pub(super) fn on_reply(&mut self, reply: MessageRef<'_>, outbox: &mut Outbox) {
        let Some(token) = inbox::token(reply) else {
            return;
        };
        if token == INFO_TOKEN {
            self.is_api_unavailable = inbox::has_no_responders(reply);
            return self.on_info(reply.payload, outbox);
        }
        if let Some(lookups) = &mut self.options.lookups
            && lookups.on_response(token, reply.payload, outbox)
        {
            return;
        }
        let result = if inbox::has_no_responders(reply) {
            Err(ApiError::Request(RequestError::NoResponders))
        } else {
            parse_pub_ack(reply.payload)
        };
        // A core subscriber to the subject may also reply. Its reply is not an acknowledgement.
        if result == Err(ApiError::Malformed) {
            return;
        }
        let position = outbox
            .in_flight
            .binary_search_by_key(&token, |message| message.token);
        if position == Ok(0) {
            self.window.on_progress();
        }
        let Some(mut message) = position
            .ok()
            .and_then(|index| outbox.in_flight.remove(index))
        else {
            return;
        };
        if !matches!(result, Err(ApiError::Request(_))) {
            self.silence = None;
            self.is_missing = false;
            self.is_api_unavailable = false;
        }
        match result {
            Ok(is_duplicate) => {
                self.assumed_capacity = Capacity::UNLIMITED;
                if is_duplicate {
                    self.duplicates += 1;
                } else {
                    self.stored += 1;
                }
                outbox.delivered.push(message.id);
            }
            Err(error) => match message.conditional.take() {
                Some(delivery)
                    if error.is(ErrorCode::STREAM_WRONG_LAST_SEQUENCE)
                        || error.is(ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT) =>
                {
                    outbox.unsent.push_front(*delivery);
                }
                _ => self.on_error(&message, &error, outbox),
            },
        }
    }

    fn on_error(&mut self, message: &InFlight, error: &ApiError, outbox: &mut Outbox) {
        let stream = &self.options.name;
        let subject = message.subject.as_str();
        let is_not_captured =
            |subjects: &Vec<String>| !subjects.iter().any(|filter| matches(filter, subject));
        let (outcome, reason, remedy) = match error {
            ApiError::Request(_)
                if !self.is_bucket() && self.subjects.as_ref().is_some_and(is_not_captured) =>
            {
                (
                    Outcome::Dropped(DropCause::Unroutable),
                    format!("no responders for subject {subject}: it is not a subject of {stream}"),
                    Some("Add the subject to the stream, or correct the route's `subject`."),
                )
            }
            ApiError::Request(_) if self.is_api_unavailable => (
                Outcome::Unavailable,
                format!("no responders for subject {subject}: JetStream is unavailable"),
                error.remedy(),
            ),
            ApiError::Request(_) => {
                let (causes, remedy) = no_responders(self.is_bucket());
                let reason = format!("no responders for subject {subject}: {stream} {causes}");
                (Outcome::Unavailable, reason, Some(remedy))
            }
            ApiError::Server { .. } | ApiError::Malformed => (
                classify(error),
                format!("{stream} refused the message for subject {subject}: {error}"),
                error.remedy(),
            ),
        };
        let reason = Reason::from(reason).or_remedy(remedy);
        if matches!(outcome, Outcome::Unavailable | Outcome::Uncertain) {
            if matches!(error, ApiError::Request(_)) {
                self.on_unanswered();
            }
            self.window.on_unavailable();
            outbox.return_to_route(message, outcome, &reason);
        } else {
            outbox.sink.fail(message.id, outcome, reason);
        }
    }

    fn on_info(&mut self, payload: &[u8], outbox: &Outbox) {
        let info = parse_response(payload);
        if self.is_bucket() && self.monitor.on_info(&info) {
            outbox.sink.request_resync();
        }
        self.is_missing = info
            .as_ref()
            .is_err_and(|error| error.is(ErrorCode::STREAM_NOT_FOUND));
        let info = info.ok();
        if let Some(info) = &info {
            self.may_be_replicated = info["config"]["num_replicas"].as_u64() > Some(1);
        }
        self.subjects = info.as_ref().and_then(|info| {
            serde_json::from_value(info.pointer("/config/subjects")?.clone()).ok()
        });
        let in_flight = Capacity {
            messages: outbox.in_flight.len() as u64,
            bytes: outbox
                .in_flight
                .iter()
                .map(|message| message.stored_size)
                .sum(),
        };
        let free = info.as_ref().map_or(self.assumed_capacity, free_capacity);
        self.window.on_info(free, in_flight, Instant::now());
    }

    pub(super) fn on_denied(&mut self, subject: &str) {
        if let Some(lookups) = &mut self.options.lookups {
            lookups.on_denied(subject);
        }
        let info_subject = &mut self.options.info_subject;
        if info_subject
            .take_if(|info| info.as_str() == subject)
            .is_some()
        {
            self.window
                .on_info(self.assumed_capacity, Capacity::NONE, Instant::now());
        }
    }

    pub(super) fn on_pong(&mut self, pong: u64) {
        self.window.on_pong(pong, Instant::now());
    }

    /// Checks for publishes that the server has read but not acknowledged in time, and returns them
    /// to the route for a retry. Also polls the state of a bucket.
    pub(super) fn on_tick(&mut self, outbox: &mut Outbox, connection: &mut Connection) {
        if let Some(lookups) = &mut self.options.lookups {
            lookups.on_tick(outbox, Instant::now());
            if self.monitor.should_poll(Instant::now()) {
                self.request_info(connection);
            }
        }
        let Some(oldest) = outbox.in_flight.front().map(|message| message.token) else {
            return;
        };
        let next_ping = connection.next_ping();
        let now = Instant::now();
        match self.window.on_tick(oldest, self.next_token, next_ping, now) {
            None => {}
            Some(StallAction::Ping) => {
                connection.ping();
            }
            Some(StallAction::Resend { below }) => {
                self.window.on_unavailable();
                self.on_unanswered();
                let unacked = outbox
                    .in_flight
                    .partition_point(|message| message.token < below);
                let unacked: Vec<_> = outbox.in_flight.drain(..unacked).collect();
                for message in unacked {
                    let reason = format!(
                        "{} did not acknowledge the message for subject {} within {:?}",
                        self.options.name, message.subject, self.timeout
                    );
                    outbox.return_to_route(&message, message.timeout_outcome(), &reason.into());
                }
            }
        }
    }
}

/// Returns the possible causes of "no responders", and their remedies. A stream's subjects may have
/// changed since they were read.
const fn no_responders(is_bucket: bool) -> (&'static str, &'static str) {
    if is_bucket {
        (
            "does not exist or has no leader",
            "Create the bucket if it is missing. In a cluster, start the missing servers.",
        )
    } else {
        (
            "does not exist, does not cover the subject, or has no leader",
            "Check with `nats stream info` that the stream exists and that its subjects cover this \
             one. In a cluster, start the missing servers.",
        )
    }
}

/// Maps a publish error to an outcome: `Refused` if the message is at fault, `Unavailable` if the
/// stream is, and `Uncertain` if the error code is not known.
fn classify(error: &ApiError) -> Outcome {
    let ApiError::Server {
        status,
        err_code: number,
        description,
    } = error
    else {
        return Outcome::Unavailable;
    };
    match *number {
        ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM | ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM => {
            Outcome::Refused(Refusal::TooLarge)
        }
        // The store reports this under its general error code, as "message to large" in 2.9.
        _ if description.starts_with("message to") => Outcome::Refused(Refusal::TooLarge),
        _ if BAD_MESSAGE.contains(number) => Outcome::Refused(Refusal::Rejected),
        _ if OUTAGE.contains(number) || *status == 429 => Outcome::Unavailable,
        _ => Outcome::Uncertain,
    }
}

/// Returns how much a stream can accept before it rejects messages.
fn free_capacity(info: &Value) -> Capacity {
    let config = &info["config"];
    let state = &info["state"];
    if config["discard"] != "new" {
        return Capacity::UNLIMITED;
    }
    if config["discard_new_per_subject"] == true {
        return Capacity::NONE;
    }
    let free = |limit: &str, used: &str| match config[limit].as_u64() {
        Some(limit @ 1..) => limit.saturating_sub(state[used].as_u64().unwrap_or(0)),
        _ => u64::MAX,
    };
    Capacity {
        messages: free("max_msgs", "messages"),
        bytes: free("max_bytes", "bytes"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_responders_suspects_the_subjects_of_a_stream_only() {
        for is_bucket in [false, true] {
            let (causes, remedy) = no_responders(is_bucket);
            assert_eq!(causes.contains("subject"), !is_bucket);
            assert_eq!(remedy.contains("subject"), !is_bucket);
        }
    }

    #[test]
    fn only_errors_about_the_message_reject_it() {
        let rejected = Refusal::Rejected;
        let too_large = Refusal::TooLarge;
        for (status, number, description, refusal) in [
            (503, 10077, "maximum messages exceeded", None),
            (503, 10023, "insufficient resources", None),
            (400, 10002, "resource limits exceeded for account", None),
            (400, 10109, "invalid operation on sealed stream", None),
            (409, 10158, "duplicate message id is in process", None),
            (429, 10167, "too many requests", None),
            (
                400,
                10060,
                "expected stream does not match",
                Some(rejected.clone()),
            ),
            (500, 10111, "rollup not permitted", Some(rejected)),
            (
                400,
                10054,
                "message size exceeds maximum allowed",
                Some(too_large.clone()),
            ),
            (503, 10077, "message to large", Some(too_large)),
        ] {
            let error = ApiError::Server {
                status,
                err_code: ErrorCode(number),
                description: description.into(),
            };
            let expected = refusal.map_or(Outcome::Unavailable, Outcome::Refused);
            assert_eq!(classify(&error), expected, "{description}");
        }
    }

    #[test]
    fn only_a_stream_that_discards_new_messages_can_fill_up() {
        let capacity = |discard| {
            free_capacity(&json!({
                "config": { "discard": discard, "max_msgs": 10, "max_bytes": -1 },
                "state": { "messages": 4, "bytes": 400 },
            }))
        };
        assert_eq!(capacity("old"), Capacity::UNLIMITED);
        assert_eq!(
            capacity("new"),
            Capacity {
                messages: 6,
                bytes: u64::MAX
            }
        );
    }
}
