//! Publishes to a stream or bucket, and turns its acknowledgements into outcomes.

use std::collections::HashSet;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use serde_json::Value;
use tokio::time::Instant;
use weida_engine::engine::Ordering;
use weida_engine::sink::InFlight;
use weida_engine::{DropCause, Outcome, Reason, Refusal};
use weida_net::Disconnect;

use super::SinkSettings;
use super::bucket::BucketMonitor;
use super::inbox::{self, INFO_TOKEN};
use super::lookup::Lookups;
use super::owners::{Permission, SubjectOwners};
use super::writer::{Published, Writer, stored_size};
use crate::client::{
    ApiError, Broker, Connection, ConnectionContext, PubAck, RequestError, parse_pub_ack, reason,
};
use crate::codec::{MessageRef, Subject};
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
const OTHER_STREAM_REMEDY: &str = "Correct the route's `expect_stream` or `subject`.";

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
    /// `None` if the stream is a bucket.
    owners: Option<SubjectOwners>,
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
            owners: matches!(target, Target::Stream { .. })
                .then(|| SubjectOwners::new(&stream, &api)),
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
    /// Whether the stream's subjects may have changed since they were read.
    has_stale_subjects: bool,
    /// Whether the stream had subjects in the last `STREAM.INFO` response.
    lists_subjects: bool,
    /// The capacity to assume if the stream's state cannot be read. It is zero until the stream has
    /// stored a message, because it may still be starting.
    assumed_capacity: Capacity,
    /// The publishes that the stream has stored, or reported as duplicates, since the last `send`.
    stored: u64,
    duplicates: u64,
}

impl StreamSession {
    /// Subscribes to an inbox for the acknowledgements and reads the stream's state.
    pub(super) async fn open(
        options: &StreamOptions,
        writer: &mut Writer,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<Self, Disconnect> {
        let inbox = inbox::subscribe(&options.inbox_prefix, connection, context).await?;
        let mut session = Self {
            options: options.clone(),
            inbox,
            timeout: connection.response_timeout,
            next_token: 1,
            window: PublishWindow::new(connection.response_timeout, Instant::now()),
            may_be_replicated: true,
            silence: None,
            is_missing: false,
            is_api_unavailable: false,
            monitor: BucketMonitor::default(),
            has_stale_subjects: false,
            lists_subjects: false,
            assumed_capacity: Capacity::NONE,
            stored: 0,
            duplicates: 0,
        };
        session.request_info(connection);
        if options.info_subject.is_some() {
            let info = inbox::wait_for_info(connection, context).await?;
            if info == Err(ApiError::Request(RequestError::Denied)) {
                session.options.info_subject = None;
            }
            session.on_info(&info, writer)?;
        }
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
        self.has_stale_subjects = false;
        inbox::request_info(subject, &self.inbox, connection);
    }

    /// Writes unsent messages, skipping those that could overtake an earlier message with the same
    /// ordering key.
    pub(super) fn send(
        &mut self,
        writer: &mut Writer,
        connection: &mut Connection,
        metrics: &BrokerMetrics,
    ) {
        let needs_capacity = self.stored + self.duplicates > 0 && self.window.is_exhausted();
        if needs_capacity || self.has_stale_subjects {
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
        let oldest = writer.driver.in_flight.first();
        let may_pipeline = !oldest.is_some_and(|message| self.window.may_have_lost(message.token));
        let mut next = 0;
        while connection.is_writable()
            && let Some(key) = writer
                .driver
                .unsent()
                .get(next)
                .map(|delivery| delivery.key)
        {
            let is_busy = busy_keys.as_ref().is_some_and(|busy| busy.contains(&key));
            if is_busy || waiting_keys.contains(&key) {
                next += 1;
                continue;
            }
            match self.check(next, writer, connection) {
                Permission::Publish => {}
                Permission::Wait => {
                    waiting_keys.insert(key);
                    next += 1;
                    self.next_token += 1;
                    continue;
                }
                Permission::OtherStream(other) => {
                    let reason = format!("the message's subject belongs to stream {other}");
                    let reason = Reason::from(reason).with_remedy(OTHER_STREAM_REMEDY);
                    if let Some(delivery) = writer.driver.take_unsent(next) {
                        let rejected = Outcome::Refused(Refusal::Rejected);
                        writer.driver.fail(&delivery, rejected, reason);
                    }
                    continue;
                }
            }
            let delivery = &writer.driver.unsent()[next];
            let ordering = delivery.envelope.terms.min_ordering;
            let is_ordered = self.options.is_ordered || ordering != Ordering::None;
            if !may_pipeline
                || (is_ordered && self.may_be_replicated)
                || busy_keys.is_some()
                || !self.window.try_pipeline(stored_size(delivery))
            {
                let in_flight = writer.driver.in_flight.iter();
                let keys = in_flight.map(|message| message.delivery.key);
                if !busy_keys
                    .get_or_insert_with(|| keys.collect())
                    .insert(delivery.key)
                {
                    next += 1;
                    continue;
                }
            }
            if !self.write(next, writer, connection)
                && let Some(busy_keys) = &mut busy_keys
            {
                busy_keys.remove(&key);
            }
        }
    }

    /// Takes out the unsent message at `index`, and returns whether it is now in flight.
    fn write(&mut self, index: usize, writer: &mut Writer, connection: &mut Connection) -> bool {
        let token = self.next_token;
        self.next_token += 1;
        if let Some(mut delivery) = writer.driver.take_unsent(index)
            && let Some(mut published) =
                writer.write(connection, &delivery, Some(&self.inbox), token)
        {
            if let Some(lookups) = &mut self.options.lookups {
                published.is_conditional = lookups.on_written(&mut delivery);
            }
            writer.driver.in_flight.insert(token, delivery, published);
            return true;
        }
        false
    }

    /// Returns whether the unsent message at `index` may be published, and starts its lookup if it
    /// needs one.
    fn check(
        &mut self,
        index: usize,
        writer: &mut Writer,
        connection: &mut Connection,
    ) -> Permission<'_> {
        let reply = (&self.inbox, self.next_token);
        if let Some(lookups) = &mut self.options.lookups
            && lookups.must_wait(index, writer, connection, reply)
        {
            return Permission::Wait;
        }
        // A message without a valid subject is rejected when it is written.
        if let Some(owners) = &mut self.options.owners
            && let Ok(subject) = writer
                .encoder
                .subject(&writer.driver.unsent()[index].envelope)
        {
            return owners.check(subject.as_str(), connection, reply);
        }
        Permission::Publish
    }

    /// Handles a message to the inbox. Fails if it shows that the route cannot use the stream.
    pub(super) fn on_reply(
        &mut self,
        reply: MessageRef<'_>,
        writer: &mut Writer,
    ) -> Result<(), Disconnect> {
        match inbox::token(reply) {
            Some(INFO_TOKEN) => self.on_info(&inbox::parse_info(reply), writer)?,
            Some(token) => self.on_response(token, reply, writer),
            None => {}
        }
        Ok(())
    }

    /// Handles the response to a publish or a lookup.
    fn on_response(&mut self, token: u64, reply: MessageRef<'_>, writer: &mut Writer) {
        if let Some(lookups) = &mut self.options.lookups
            && lookups.on_response(token, reply.payload, writer)
        {
            return;
        }
        let in_flight = &mut writer.driver.in_flight;
        if !in_flight.contains(token) {
            if let Some(owners) = &mut self.options.owners {
                owners.on_response(token, reply.payload);
            }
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
        let is_oldest = in_flight
            .first()
            .is_some_and(|oldest| oldest.token == token);
        if is_oldest {
            self.window.on_progress();
        }
        let Some(message) = in_flight.remove(token) else {
            return;
        };
        if !matches!(result, Err(ApiError::Request(_))) {
            self.silence = None;
            self.is_missing = false;
            self.is_api_unavailable = false;
        }
        match result {
            Ok(ack) => self.on_ack(&message, &ack, is_oldest, writer),
            Err(error) if message.data.is_conditional && is_conflict(&error) => {
                writer.driver.put_back(message.delivery);
            }
            Err(error) => self.on_error(&message, &error, writer),
        }
    }

    fn on_ack(
        &mut self,
        message: &InFlight<Published>,
        ack: &PubAck<'_>,
        is_oldest: bool,
        writer: &mut Writer,
    ) {
        let delivery = &message.delivery;
        let subject = message.data.subject.as_str();
        if let Some(owners) = &mut self.options.owners {
            // A retry would only store the message there again.
            if ack.stream != owners.stream() {
                let reason = format!(
                    "stream {} stored the message for subject {subject}, instead of {}",
                    ack.stream, self.options.name
                );
                let reason = Reason::from(reason).with_remedy(OTHER_STREAM_REMEDY);
                // The next ones are then kept out of that stream.
                self.has_stale_subjects = true;
                let rejected = Outcome::Refused(Refusal::Rejected);
                return writer.driver.fail(delivery, rejected, reason);
            }
            self.has_stale_subjects |= owners.on_stored(subject);
        }
        self.assumed_capacity = Capacity::UNLIMITED;
        if ack.is_duplicate {
            self.duplicates += 1;
        } else {
            self.stored += 1;
        }
        if let Some(resends) = &mut writer.resends
            && resends.on_ack(delivery.key, delivery.envelope.id, ack, is_oldest)
        {
            let stream = &self.options.name;
            let reason =
                format!("{stream} has the message for subject {subject} before an older one");
            return writer.give_up(delivery, reason.into());
        }
        writer.delivered(delivery);
    }

    fn on_error(&mut self, message: &InFlight<Published>, error: &ApiError, writer: &mut Writer) {
        let stream = &self.options.name;
        let subject = message.data.subject.as_str();
        let owners = self.options.owners.as_ref();
        let is_unlisted =
            self.lists_subjects && owners.is_some_and(|owners| owners.is_unlisted(subject));
        let (outcome, reason, remedy) = match error {
            ApiError::Request(_) if is_unlisted => (
                Outcome::Dropped(DropCause::Unroutable),
                format!("no responders for subject {subject}: it is not a subject of {stream}"),
                Some("Add the subject to the stream, or correct the route's `subject`."),
            ),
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
            writer.fail_unanswered(&message.delivery, outcome, reason);
        } else {
            writer.driver.fail(&message.delivery, outcome, reason);
        }
    }

    fn on_info(
        &mut self,
        info: &Result<Value, ApiError>,
        writer: &mut Writer,
    ) -> Result<(), Disconnect> {
        if self.is_bucket() && self.monitor.on_info(info) {
            writer.driver.route().request_resync();
        }
        self.is_api_unavailable = *info == Err(ApiError::Request(RequestError::NoResponders));
        self.is_missing = info
            .as_ref()
            .is_err_and(|error| error.is(ErrorCode::STREAM_NOT_FOUND));
        let info = info.as_ref().ok();
        let config = info.map_or(&Value::Null, |info| &info["config"]);
        // nats-server 2.9 to 2.15 then stores each message without a response, and every retry too.
        if config["no_ack"] == true {
            return Err(reason::NO_ACK.with_detail(&self.options.name));
        }
        if info.is_some() {
            self.may_be_replicated = config["num_replicas"].as_u64() > Some(1);
            writer.encoder.set_bucket_config(config);
        }
        let subjects: Option<Vec<String>> = serde_json::from_value(config["subjects"].clone()).ok();
        self.lists_subjects = subjects.is_some();
        if let Some(owners) = &mut self.options.owners {
            // nats-server 2.9 to 2.15 gives a stream that copies others no default subject.
            let is_copy = config["mirror"].is_object() || config["sources"].is_array();
            let has_no_subjects = self.is_missing || is_copy;
            owners.set_own_subjects(subjects.or_else(|| has_no_subjects.then(Vec::new)));
        }
        let messages = &writer.driver.in_flight;
        let in_flight = Capacity {
            messages: messages.len() as u64,
            bytes: messages
                .iter()
                .map(|sent| stored_size(&sent.delivery))
                .sum(),
        };
        let free = info.map_or(self.assumed_capacity, free_capacity);
        self.window.on_info(free, in_flight, Instant::now());
        Ok(())
    }

    pub(super) fn on_denied(&mut self, subject: &str) {
        if let Some(lookups) = &mut self.options.lookups {
            lookups.on_denied(subject);
        }
        if let Some(owners) = &mut self.options.owners {
            owners.on_denied(subject);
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
    pub(super) fn on_tick(&mut self, writer: &mut Writer, connection: &mut Connection) {
        if let Some(lookups) = &mut self.options.lookups {
            lookups.on_tick(writer, Instant::now());
            if self.monitor.should_poll(Instant::now()) {
                self.request_info(connection);
            }
        }
        if let Some(owners) = &mut self.options.owners {
            owners.on_tick(Instant::now());
        }
        let Some(oldest) = writer.driver.in_flight.first().map(|message| message.token) else {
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
                while let Some(message) = writer.driver.in_flight.pop_below(below) {
                    let reason = format!(
                        "{} did not acknowledge the message for subject {} within {:?}",
                        self.options.name, message.data.subject, self.timeout
                    );
                    writer.give_up(&message.delivery, reason.into());
                }
            }
        }
    }
}

/// Returns whether a conditional write has failed because its key has changed.
fn is_conflict(error: &ApiError) -> bool {
    error.is(ErrorCode::STREAM_WRONG_LAST_SEQUENCE)
        || error.is(ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT)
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
