//! Feeds a bucket's current values, and then every change, into a route.
//!
//! The topic is the key, and the header `nats.kv-op` names the change. The last of the initial
//! values has `nats.pending` 0.
//!
//! The destination converges on the bucket. The source sends a value again if the route lost it,
//! all values if the destination asks for them, and a purge for each key that has vanished.

mod forwarded;
mod one_by_one;

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info};
use weida_engine::{
    Ack, AckTag, ConnectionState, DropCause, Outcome, Resent, ResyncRequests, SourceHandle,
    SourceMode, Topic,
};
use weida_net::Disconnect;

pub(super) use self::forwarded::ForwardedKeys;
use self::forwarded::MAX_KEYS;
use super::convert::{ConvertedMessage, Converter};
use super::fetcher::{Fetcher, on_status, room};
use super::losses::ConnectionLosses;
use crate::client::{
    ApiError, BoundConsumer, ConnectionContext, ConnectionHandler, IncomingMessage, JetStreamApi,
    LibraryConnection, RequestError, create_watch_consumer, reason, stored_key_prefix,
};
use crate::codec::{Subject, matches};
use crate::metrics::BrokerMetrics;
use crate::routes::into_disconnect;
use crate::routes::kv::{self, ChangeClock, KeyChange};
use crate::routes::topic::VIA;
use crate::state::{AckSubject, PullTracker};

/// Maximum number of values in flight in the route.
const MAX_IN_FLIGHT: u32 = 256;
/// The interval between checks of the bucket's state.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Added to the interval for each key after the keys were listed, which limits that traffic.
const LISTING_DELAY: Duration = Duration::from_micros(500);
/// The status with which a consumer shows that it is alive.
const IDLE_HEARTBEAT: u16 = 100;

/// The source of a route that watches a bucket.
pub(crate) struct BucketSource {
    bucket: Box<str>,
    stream: Box<str>,
    /// The subject prefix of the bucket's keys.
    prefix: Box<str>,
    keys: Box<str>,
    api_prefix: Box<str>,
    converter: Converter,
    source: SourceHandle,
    acks: Vec<Ack>,
    in_flight: HashMap<AckTag, (Topic, KeyChange)>,
    next_tag: AckTag,
    forwarded: ForwardedKeys,
    /// `None` unless a route also writes to the bucket.
    clock: Option<ChangeClock>,
    /// The creation time of the bucket, which identifies it.
    created: Option<Json>,
    /// The bucket's first sequence and number of keys at the last check of this connection.
    extent: Option<(u64, u64)>,
    /// The newest revision that was sent to the route.
    last_revision: Option<u64>,
    /// The keys whose latest change the route has lost.
    lost: HashSet<Box<str>>,
    /// The lost keys that the current watch sends again.
    resending: HashSet<Box<str>>,
    resync_requests: ResyncRequests,
    /// Whether the current watch is still listing the latest change of each key.
    is_listing: bool,
    /// Whether the current watch repeats all values for the destination to compare.
    is_resyncing: bool,
    /// Whether too many changes were lost to list them, so that the next watch sends all values.
    has_lost_all: bool,
    /// Whether the next check replaces the watch, to send values again.
    must_restart: bool,
    losses: ConnectionLosses,
    /// The revision of the last delivery of any watch.
    last_delivered: u64,
    /// The value of `last_delivered` when a connection last ended in a long download.
    cut_off_after: u64,
}

impl BucketSource {
    pub(super) fn new(
        bucket: &str,
        keys: &str,
        api_prefix: Box<str>,
        is_two_way: bool,
        forwarded: ForwardedKeys,
        converter: Converter,
        source: SourceHandle,
    ) -> Self {
        Self {
            stream: format!("KV_{bucket}").into(),
            prefix: stored_key_prefix(bucket, &Json::Null).into(),
            bucket: bucket.into(),
            keys: keys.into(),
            api_prefix,
            converter,
            resync_requests: source.resync_requests(),
            source,
            acks: Vec::new(),
            in_flight: HashMap::new(),
            next_tag: 0,
            forwarded,
            clock: is_two_way.then(ChangeClock::default),
            created: None,
            extent: None,
            last_revision: None,
            lost: HashSet::new(),
            resending: HashSet::new(),
            is_listing: false,
            is_resyncing: false,
            has_lost_all: false,
            must_restart: false,
            losses: ConnectionLosses::default(),
            last_delivered: 0,
            cut_off_after: 0,
        }
    }

    async fn run(
        &mut self,
        connection: &mut LibraryConnection,
        context: &ConnectionContext,
    ) -> Result<Infallible, Disconnect> {
        let api = JetStreamApi::new(connection.client.clone(), &self.api_prefix);
        if !connection.server_info.has_inbox {
            return Err(reason::NO_INBOX);
        }
        self.forwarded.load().await;
        self.wait_for_retry(connection, context).await?;
        self.extent = None;
        let may_check = match context.drive(connection, self.check(&api)).await? {
            Ok(_) => true,
            Err(ApiError::Request(RequestError::Denied)) => {
                // Nothing shows whether this is still the same bucket.
                self.last_revision = None;
                false
            }
            Err(error) => return Err(error.into()),
        };
        loop {
            let filter = Subject::parse(&format!("{}{}", self.prefix, self.keys));
            let filter = filter
                .map_err(|_| reason::misconfigured("the watch pattern is not a valid subject"))?;
            self.must_restart = false;
            if std::mem::take(&mut self.has_lost_all) {
                self.last_revision = None;
            }
            self.resending.extend(self.lost.drain());
            let can_resume = self.resending.is_empty() && !self.is_resyncing;
            let after = if can_resume { self.last_revision } else { None };
            self.is_listing = after.is_none();
            if self.is_listing
                && let Some(clock) = &mut self.clock
            {
                *clock = ChangeClock::default();
            }
            if self.losses.take_read(Duration::ZERO, Instant::now()) {
                let read = self.read_one_by_one(&api, &filter, after, &context.metrics);
                match context.drive(connection, Box::pin(read)).await? {
                    Ok(()) => continue,
                    Err(error) => debug!(%error, "failed to read the bucket's values one by one"),
                }
            }
            let created = create_watch_consumer(&api, &self.stream, &filter, after);
            let bound = context.drive(connection, created).await??;
            self.watch(&api, &bound, may_check, connection, context)
                .await?;
            let endpoint = format!("CONSUMER.DELETE.{}.{}", bound.stream, bound.name);
            if let Err(error) = context
                .drive(connection, api.request(&endpoint, &json!({})))
                .await?
            {
                debug!(%error, "failed to delete the previous watch, which expires by itself");
            }
        }
    }

    /// Delays the next attempt at a value that is cut off.
    async fn wait_for_retry(
        &mut self,
        connection: &mut LibraryConnection,
        context: &ConnectionContext,
    ) -> Result<(), Disconnect> {
        let Some(retry_at) = self.losses.retry_at() else {
            return Ok(());
        };
        self.source.set_state(self.losses.state(&self.stream));
        tokio::select! {
            () = context.stop.cancelled() => Err(Disconnect::SHUTDOWN),
            waited = context.drive(connection, sleep_until(retry_at)) => waited,
            never = self.idle() => match never {},
        }
    }

    /// Reads a watch until it has to be replaced.
    async fn watch(
        &mut self,
        api: &JetStreamApi,
        bound: &BoundConsumer,
        may_check: bool,
        connection: &mut LibraryConnection,
        context: &ConnectionContext,
    ) -> Result<(), Disconnect> {
        let client = &api.client;
        let mut fetcher = Fetcher::new(api, bound)?;
        let mut reader = fetcher.subscribe(client, client.new_inbox()).await?;
        context.round_trip(connection).await?;
        let mut pull = PullTracker::new(bound.pull_options(MAX_IN_FLIGHT), Instant::now());
        let mut expected_seq = 1;
        let mut next_check = pin!(sleep(CHECK_INTERVAL));
        self.source.set_state(self.losses.state(&self.stream));
        loop {
            self.forwarded.save().await;
            let waiting = u32::try_from(self.source.outstanding()).unwrap_or(u32::MAX);
            let capacity = MAX_IN_FLIGHT.saturating_sub(waiting);
            let mut room = room(&self.source, bound, &connection.server_info);
            if self.is_listing {
                // The server skips an initial value for good if it exceeds a request's `max_bytes`.
                room.max_request_bytes = 0;
            }
            pull.set_room(room);
            fetcher.check_progress(client, &mut pull, &self.source);
            fetcher.request(client, &mut pull, capacity).await?;
            let silent_at = pull.heartbeat_deadline();
            let watchdog = sleep_until(silent_at.unwrap_or_else(Instant::now));
            tokio::select! {
                () = context.stop.cancelled() => return Err(Disconnect::SHUTDOWN),
                event = connection.events.next() => {
                    fetcher.check_permissions(context.handle_event(client, event)?)?;
                }
                () = self.source.acks(&mut self.acks) => self.on_acks(),
                () = self.resync_requests.next() => {
                    self.is_resyncing = true;
                    return Ok(());
                }
                message = reader.next() => {
                    let message = message.ok_or(reason::LOST)?;
                    if let Some((code, text)) = &message.status {
                        on_status(&mut pull, &message, *code, text)?;
                        if *code == IDLE_HEARTBEAT {
                            // The watch has nothing to send, so a value that was cut off is gone.
                            self.end_wait();
                        }
                        continue;
                    }
                    pull.on_bytes(message.size);
                    fetcher.on_message(&mut pull, Instant::now());
                    self.on_message(message, &mut expected_seq, &context.metrics)?;
                }
                () = &mut next_check => {
                    let checked = if may_check {
                        context.drive(connection, self.check(api)).await?
                    } else {
                        Ok(CHECK_INTERVAL)
                    };
                    let interval = match checked {
                        Err(error) if error.is(ErrorCode::STREAM_NOT_FOUND) => return Err(error.into()),
                        checked => checked.unwrap_or(CHECK_INTERVAL),
                    };
                    if self.must_restart {
                        return Ok(());
                    }
                    next_check.as_mut().reset(Instant::now() + interval);
                }
                () = watchdog, if silent_at.is_some() => {
                    fetcher.check_progress(client, &mut pull, &self.source);
                    if pull.is_silent(Instant::now()) {
                        return Err(reason::silent("the bucket watch stopped responding"));
                    }
                }
            }
        }
    }

    /// Detects a recreated bucket and vanished keys. Returns the time until the next check.
    async fn check(&mut self, api: &JetStreamApi) -> Result<Duration, ApiError> {
        let endpoint = format!("STREAM.INFO.{}", self.stream);
        let info = api.request(&endpoint, &json!({})).await?;
        let number = |name: &str| info["state"][name].as_u64().unwrap_or(0);
        let previous = self.created.replace(info["created"].clone());
        let prefix = stored_key_prefix(&self.bucket, &info["config"]);
        let previous_prefix = std::mem::replace(&mut self.prefix, prefix.into());
        if previous != self.created
            || previous_prefix != self.prefix
            || self.last_revision > Some(number("last_seq"))
        {
            self.last_revision = None;
            self.extent = None;
            self.must_restart = true;
        }
        let first_seq = number("first_seq");
        let count = number("num_subjects");
        let forwarded = self.forwarded.iter().len() as u64;
        let is_intact = |(old_first_seq, old_count)| {
            first_seq == old_first_seq && count >= forwarded.max(old_count)
        };
        let mut interval = CHECK_INTERVAL;
        if forwarded > 0 && count <= MAX_KEYS as u64 && !self.extent.is_some_and(is_intact) {
            let query = json!({ "subjects_filter": format!("{}{}", self.prefix, self.keys) });
            self.purge_vanished(&api.request(&endpoint, &query).await?);
            interval += LISTING_DELAY * count as u32;
        }
        self.extent = Some((first_seq, count));
        Ok(interval)
    }

    /// Sends a purge for each forwarded key that `listing` lacks.
    fn purge_vanished(&mut self, listing: &Json) {
        let present = &listing["state"]["subjects"];
        let listed = present
            .as_object()
            .map_or(0, |subjects| subjects.len() as u64);
        if !listing["state"].is_object() || listing["total"].as_u64() > Some(listed) {
            return;
        }
        let busy: HashSet<&str> = self
            .in_flight
            .values()
            .map(|(key, _)| key.as_str())
            .collect();
        let is_vanished = |key: &&str| {
            present.get(format!("{}{key}", self.prefix)).is_none() && !busy.contains(*key)
        };
        let vanished: Vec<Box<str>> = self
            .forwarded
            .iter()
            .filter(is_vanished)
            .map(Box::from)
            .collect();
        if !vanished.is_empty() {
            info!(
                keys = vanished.len(),
                "keys vanished from the bucket without a delete marker"
            );
        }
        for key in vanished {
            if matches(&self.keys, &key) {
                let mut message = self.converter.empty_message(&key, Instant::now());
                kv::add_number(&mut message.envelope, kv::CATCH_UP, 0);
                self.offer(message, KeyChange::Purge);
            } else {
                // The route watched other keys before.
                self.forwarded.set(&key, false);
            }
        }
    }

    fn on_message(
        &mut self,
        message: IncomingMessage,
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
        self.on_change(message, &ack_subject, metrics);
        Ok(())
    }

    fn on_change(
        &mut self,
        mut message: IncomingMessage,
        ack_subject: &AckSubject,
        metrics: &BrokerMetrics,
    ) {
        if let Some(key) = message.subject.strip_prefix(&*self.prefix) {
            message.subject = key.into();
        }
        let revision = Some(ack_subject.stream_seq);
        let is_new =
            self.resending.remove(message.subject.as_str()) || revision > self.last_revision;
        let clock = self.clock.as_mut();
        let time = clock.map(|clock| clock.observe(&message.headers, ack_subject.timestamp));
        // A new copy from the other side of a two-way mirror is filtered as an echo. Only a resent
        // one returns there.
        let is_copy = time.is_some() && message.headers.get(VIA).is_some();
        let change = KeyChange::from_stored(&message.headers);
        let resent = (self.is_resyncing && (!is_new || is_copy)).then(|| message.clone());
        if is_new {
            let converted = self.convert(message, ack_subject, time, metrics);
            self.offer(converted, change);
        }
        if let Some(message) = resent {
            let mut converted = self.convert(message, ack_subject, time, metrics);
            Resent::Value.mark(&mut converted.envelope);
            self.offer(converted, change);
        }
        self.advance(ack_subject);
    }

    fn end_wait(&mut self) {
        if self.losses.end_wait() {
            self.source.set_state(ConnectionState::Connected);
        }
    }

    /// Moves the watch's position past a delivery.
    fn advance(&mut self, ack_subject: &AckSubject) {
        let revision = ack_subject.stream_seq;
        self.last_revision = self.last_revision.max(Some(revision));
        self.last_delivered = revision;
        if revision > self.cut_off_after || ack_subject.pending == 0 {
            self.end_wait();
        }
        if ack_subject.pending == 0 {
            self.resending.clear();
            self.is_listing = false;
            self.is_resyncing = false;
        }
    }

    /// Converts a message of the watch. `time` is its time in a two-way mirror.
    fn convert(
        &mut self,
        message: IncomingMessage,
        ack_subject: &AckSubject,
        time: Option<u64>,
        metrics: &BrokerMetrics,
    ) -> ConvertedMessage {
        let now = Instant::now();
        let mut converted = self
            .converter
            .convert_delivery(message, ack_subject, now, metrics);
        if let Some(time) = time {
            kv::add_number(&mut converted.envelope, kv::TIME, time);
        }
        if self.is_listing {
            kv::add_number(&mut converted.envelope, kv::CATCH_UP, ack_subject.timestamp);
        }
        converted
    }

    fn offer(&mut self, mut message: ConvertedMessage, change: KeyChange) {
        let envelope = &mut message.envelope;
        change.mark(envelope);
        envelope.source_mode = SourceMode::Unacknowledged;
        self.next_tag += 1;
        self.in_flight
            .insert(self.next_tag, (envelope.topic.clone(), change));
        message.offer(&mut self.source, Some(self.next_tag));
    }

    /// Records the outcomes of changes.
    fn on_acks(&mut self) {
        for ack in self.acks.drain(..) {
            let Some((key, change)) = self.in_flight.remove(&ack.tag) else {
                continue;
            };
            let key = key.as_str();
            match ack.outcome {
                Outcome::Unavailable
                | Outcome::Indeterminate
                | Outcome::Dropped(DropCause::Expired) => {
                    self.must_restart = true;
                    self.lost.insert(key.into());
                    if self.lost.len() + self.resending.len() >= MAX_KEYS {
                        (self.lost, self.resending) = Default::default();
                        self.has_lost_all = true;
                    }
                }
                Outcome::Filtered
                | Outcome::Refused(_)
                | Outcome::Dropped(_)
                | Outcome::DeadLettered(_)
                    if change == KeyChange::Put => {}
                _ => {
                    self.lost.remove(key);
                    self.forwarded.set(key, change == KeyChange::Put);
                }
            }
        }
    }
}

impl ConnectionHandler for BucketSource {
    type Connection = LibraryConnection;

    async fn serve(
        &mut self,
        mut connection: LibraryConnection,
        context: &ConnectionContext,
    ) -> Disconnect {
        let disconnect = into_disconnect(self.run(&mut connection, context).await);
        let is_cut_off = connection.client.is_in_long_download();
        if is_cut_off {
            self.cut_off_after = self.last_delivered;
        }
        let disconnect = self.losses.record(disconnect, is_cut_off, Instant::now());
        self.forwarded.save().await;
        disconnect
    }

    async fn idle(&mut self) -> Infallible {
        loop {
            self.source.acks(&mut self.acks).await;
            self.on_acks();
        }
    }

    fn set_state(&self, state: ConnectionState) {
        self.source.set_state(state);
    }
}
