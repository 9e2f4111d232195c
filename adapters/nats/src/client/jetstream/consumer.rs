//! Finds or creates a durable consumer, and validates it against the route.
//!
//! A server silently ignores configuration keys that it does not support. Every requested key is
//! therefore compared with the server's response, regardless of who created the consumer.
//!
//! A durable consumer's configuration stays JSON. An update must repeat all of it, and async-nats's
//! type would drop the keys of a newer server.

use std::time::Duration;

use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy};
use async_nats::jetstream::{ErrorCode, consumer, stream};
use serde_json::{Map, Value, json};
use tokio::time::sleep;
use tracing::{debug, info, warn};
use weida_engine::adapter::RouteEndSpec;
use weida_engine::adapter::source_state::{SourceState, default_name};
use weida_engine::engine::Ordering;
use weida_engine::store::key_hash;
use weida_engine::{ConnectionState, GatewayId, Reason, SourceHandle};
use weida_net::Disconnect;

use super::api::{ApiError, JetStreamApi};
use super::limits::{create_stream_within_limits, put_consumer_within_limits, stated_limit};
use super::resume::{ResumePoint, Resumption};
use super::stored::parse_time;
use crate::client::server_details::ServerDetails;
use crate::client::{RequestError, reason};
use crate::codec::{Subject, covers, is_literal, overlap};
use crate::config::{SourceConfig, Start};
use crate::state::{ConsumerState, PullOptions};

/// How often a route checks that no other client has changed the filter of a named consumer.
const FILTER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often a route asks for the lag of its own consumer. Each answer has about 800 bytes.
const LAG_INTERVAL: Duration = Duration::from_secs(15);

/// The durable pull consumer that a route needs.
#[derive(Debug, Clone)]
pub(crate) struct ConsumerSpec {
    pub(crate) config: SourceConfig,
    pub(crate) stream: Box<str>,
    /// The consumer's filter subjects. Empty for the whole stream.
    pub(crate) filters: Vec<Subject>,
    /// Maximum number of unacknowledged messages.
    pub(crate) in_flight: u32,
    /// Whether no other client reads this consumer. If so, the gateway requests immediate
    /// redelivery of unacknowledged messages after a restart, instead of waiting for `ack_wait`.
    pub(crate) exclusive: bool,
    /// Whether the consumer has matched this specification on an earlier connection.
    pub(crate) was_bound: bool,
    name: String,
}

impl ConsumerSpec {
    /// Returns `None` unless the source reads a stream.
    pub(crate) fn new(endpoint: &RouteEndSpec<SourceConfig>, gateway: GatewayId) -> Option<Self> {
        let config = &endpoint.config;
        let route = &endpoint.spec;
        Some(Self {
            stream: config.stream.as_deref()?.into(),
            config: config.clone(),
            filters: config.distinct_subjects(),
            in_flight: match route.settings.ordering {
                // A redelivered message would otherwise arrive after later ones.
                Ordering::Total => 1,
                Ordering::PerKey | Ordering::None => {
                    u32::try_from(route.settings.max_in_flight).unwrap_or(u32::MAX)
                }
            },
            // An ordered route cannot share its consumer with other clients.
            exclusive: config.consumer.is_none() || route.settings.ordering != Ordering::None,
            was_bound: false,
            name: match &config.consumer {
                Some(name) => name.clone(),
                // A consumer's name cannot contain `.`, and a route's ID cannot contain `~`.
                None => default_name(gateway, &route.route.id).replace('.', "~"),
            },
        })
    }

    /// Describes the consumer, if it has a default name and so belongs to the route.
    pub(crate) fn state(&self) -> Option<SourceState> {
        if self.config.consumer.is_some() {
            return None;
        }
        let consumer = format!("consumer {:?} of stream {:?}", self.name, self.stream);
        Some(SourceState::AtBroker(consumer))
    }

    /// Returns whether the consumer `name` may be the route's. The gateway's ID need not be known.
    pub(crate) fn may_own(&self, name: &str) -> bool {
        match &self.config.consumer {
            Some(own) => own == name,
            None => without_gateway_id(name)
                .is_some_and(|route| Some(route) == without_gateway_id(&self.name)),
        }
    }

    /// Returns whether the consumer `name` with this configuration is not the route's, and reads
    /// some of its subjects.
    pub(crate) fn competes_with(&self, name: &str, config: &Value) -> bool {
        let others = filter_subjects(config);
        let is_read = |filter: &Subject| others.iter().any(|other| overlap(other, filter.as_str()));
        // No filter stands for the whole stream.
        !self.may_own(name)
            && (others.is_empty() || self.filters.is_empty() || self.filters.iter().any(is_read))
    }

    /// Returns a hash of the stream, the consumer's name and its filters.
    pub(crate) fn fingerprint(&self) -> [u8; 16] {
        let mut fields =
            Vec::from_iter(self.filters.iter().map(|filter| filter.as_str().as_bytes()));
        fields.sort_unstable();
        fields.extend([self.stream.as_bytes(), self.name.as_bytes()]);
        key_hash(&fields)
    }

    /// Returns whether `config` is that of the route's default consumer from a time when the route
    /// read none of its current subjects.
    fn is_of_other_source(&self, config: &Value) -> bool {
        if self.config.consumer.is_some() || !self.config.manages_consumer() {
            return false;
        }
        let before = filter_subjects(config);
        // No filter stands for the whole stream.
        if before.is_empty() || self.filters.is_empty() {
            return false;
        }
        let was_read = |filter: &Subject| before.iter().any(|old| overlap(old, filter.as_str()));
        !self.filters.iter().any(was_read)
    }

    /// Describes how the filter in a consumer's configuration differs from the route's.
    fn filter_difference(&self, config: &Value) -> Option<String> {
        let actual = filter_subjects(config);
        let mut required: Vec<&str> = self.filters.iter().map(Subject::as_str).collect();
        required.sort_unstable();
        if actual == required {
            return None;
        }
        Some(format!(
            "filter subjects are {actual:?}, expected {required:?}"
        ))
    }

    /// Fails if a consumer that once had the route's filter now has another one.
    fn check_filter_unchanged(&self, config: &Value) -> Result<(), Disconnect> {
        let Some(difference) = self.filter_difference(config) else {
            return Ok(());
        };
        let message = "another client changed the consumer's filter";
        let detail = format!(
            "{difference}; give all routes that read consumer {:?} the same `subject`",
            self.name
        );
        Err(reason::misconfigured(message).with_detail(detail))
    }

    /// Describes the first setting of a consumer's configuration that the route cannot use.
    pub(crate) fn difference(&self, config: &Value) -> Option<String> {
        difference(&required_config(self), config, self)
    }
}

/// A consumer whose configuration matches its route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BoundConsumer {
    pub(crate) stream: Box<str>,
    pub(crate) name: Box<str>,
    /// The shortest time after which the server redelivers an unacknowledged message.
    pub(crate) ack_wait: Duration,
    /// The longest time between two deliveries.
    pub(crate) longest_wait: Duration,
    /// Maximum number of deliveries, or `None` for no limit.
    pub(crate) max_deliver: Option<u64>,
    /// The most unacknowledged messages of all readers, or `None` for no limit.
    pub(crate) max_ack_pending: Option<u64>,
    /// The largest `max_bytes` that a pull request may have. With 0, no request has one.
    pub(crate) max_request_bytes: usize,
    /// The most messages that one pull request may ask for, or can bring.
    max_batch: u32,
    /// The longest time that a pull request may wait.
    max_expires: Duration,
}

impl BoundConsumer {
    /// Returns the options for pull requests of up to `batch` messages, within the consumer's
    /// limits.
    pub(crate) fn pull_options(&self, batch: u32) -> PullOptions {
        let mut options = PullOptions::new(batch.min(self.max_batch));
        options.expires = options.expires.min(self.max_expires);
        options
    }

    /// Builds the acknowledgement subject of a message that was not delivered to this client. The
    /// server finds the message by `seq` and only checks that `consumer_seq` is in range.
    pub(crate) fn ack_subject(&self, delivered: u64, seq: u64, consumer_seq: u64) -> String {
        let Self { stream, name, .. } = self;
        format!("$JS.ACK.{stream}.{name}.{delivered}.{seq}.{consumer_seq}.0.0")
    }
}

/// Fetches the position and counters of a consumer.
pub(crate) async fn consumer_state(
    api: &JetStreamApi,
    bound: &BoundConsumer,
) -> Result<ConsumerState, ApiError> {
    let BoundConsumer { stream, name, .. } = bound;
    let endpoint = format!("CONSUMER.INFO.{stream}.{name}");
    let info = api.request(&endpoint, &json!({})).await?;
    Ok(parse_state(&info))
}

fn parse_state(info: &Value) -> ConsumerState {
    let number = |path| info.pointer(path).and_then(Value::as_u64).unwrap_or(0);
    ConsumerState {
        ack_floor: number("/ack_floor/stream_seq"),
        last_stream_seq: number("/delivered/stream_seq"),
        last_consumer_seq: number("/delivered/consumer_seq"),
        ack_pending: number("/num_ack_pending"),
        undelivered: number("/num_pending"),
        redelivered: number("/num_redelivered"),
        waiting_pulls: number("/num_waiting"),
        created: parse_time(&info["created"]),
    }
}

/// Describes the pause of a consumer, or returns `None` if it is not paused.
fn pause_reason(spec: &ConsumerSpec, info: &Value) -> Option<Reason> {
    let until = info["config"]["pause_until"].as_str()?;
    let ConsumerSpec { stream, name, .. } = spec;
    (info["paused"] == true).then(|| {
        let text = format!("consumer {name} of stream {stream} is paused until {until}");
        let remedy = format!("Wait, or run `nats consumer resume {stream} {name}`.");
        Reason::from(text).with_remedy(remedy)
    })
}

/// Reports the consumer's lag and pauses to `route`. Returns when another client has made the
/// consumer unusable, or has changed the filter of a named one. Cancel safe.
///
/// Calls `on_state` with each state that it reads.
/// If messages wait for a consumer with a filter, calls `on_backlog` with its state and then the
/// stream's last sequence. The next call follows when it has delivered as many messages.
pub(crate) async fn watch_consumer(
    api: JetStreamApi,
    spec: ConsumerSpec,
    route: SourceHandle,
    mut on_state: impl FnMut(&ConsumerState),
    mut on_backlog: impl FnMut(&ConsumerState, u64),
) -> Disconnect {
    let is_named = spec.config.consumer.is_some();
    let interval = if is_named {
        FILTER_CHECK_INTERVAL
    } else {
        LAG_INTERVAL
    };
    let endpoint = format!("CONSUMER.INFO.{}.{}", spec.stream, spec.name);
    let stream_endpoint = format!("STREAM.INFO.{}", spec.stream);
    let mut next_backlog_at = 0;
    let mut was_paused = false;
    loop {
        sleep(interval).await;
        // The pull requests detect a consumer that is missing or does not respond.
        let Ok(info) = api.request(&endpoint, &json!({})).await else {
            continue;
        };
        let state = parse_state(&info);
        on_state(&state);
        route.set_lag(state.undelivered.saturating_add(state.ack_pending));
        if let Some(pause) = pause_reason(&spec, &info) {
            was_paused = true;
            route.set_state(ConnectionState::Reconnecting(pause));
        } else if std::mem::take(&mut was_paused) {
            route.set_state(ConnectionState::Connected);
        }
        if let Some(setting) = unusable_setting(config(&info)) {
            return unsuitable(setting);
        }
        if is_named && let Err(disconnect) = spec.check_filter_unchanged(config(&info)) {
            return disconnect;
        }
        if spec.filters.is_empty()
            || state.undelivered == 0
            || state.last_consumer_seq < next_backlog_at
        {
            continue;
        }
        match api.request(&stream_endpoint, &json!({})).await {
            Ok(stream) => {
                if let Some(last_seq) = stream["state"]["last_seq"].as_u64() {
                    on_backlog(&state, last_seq);
                }
                next_backlog_at = state.last_consumer_seq.saturating_add(state.undelivered);
            }
            Err(ApiError::Request(RequestError::Denied)) => next_backlog_at = u64::MAX,
            Err(_) => {}
        }
    }
}

/// Finds the consumer of a route, and creates or updates it if the route manages it.
///
/// A missing consumer is created at `resume_point`, if that belongs to the stream. `on_missing` is
/// then called with the way in which it continues.
pub(crate) async fn bind_consumer(
    api: &JetStreamApi,
    server_info: &ServerDetails,
    spec: &ConsumerSpec,
    resume_point: Option<ResumePoint>,
    on_missing: impl FnOnce(Option<Resumption>),
) -> Result<BoundConsumer, Disconnect> {
    if spec.filters.len() > 1 && !server_info.is_at_least(2, 10) {
        // Version 2.9.10 accepts the consumer, ignores the filters, and delivers the whole stream.
        let message = "multiple filter subjects require NATS 2.10 or later";
        return Err(reason::misconfigured(message).with_detail(&server_info.version));
    }
    if !spec.config.stream_subjects.is_empty() {
        ensure_stream(api, spec).await?;
    }
    let stream = &*spec.stream;
    let consumer = &*spec.name;
    let required = required_config(spec);
    let info_endpoint = format!("CONSUMER.INFO.{stream}.{consumer}");
    let found = api.request(&info_endpoint, &json!({})).await;
    let (existing, was_created) = match found {
        // Its position is past messages of the new subjects that the route has never received.
        Ok(existing) if spec.is_of_other_source(config(&existing)) => {
            check_replaceable(api, spec, &existing).await?;
            info!(stream, consumer, "replacing consumer of other subjects");
            let endpoint = format!("CONSUMER.DELETE.{stream}.{consumer}");
            api.request(&endpoint, &json!({})).await?;
            let created = create_consumer(api, spec, required.clone(), None).await?;
            (created, true)
        }
        // Workers that restored their filters in turn would each skip the other's messages.
        Ok(existing) if spec.was_bound && spec.config.consumer.is_some() => {
            spec.check_filter_unchanged(config(&existing))?;
            (existing, false)
        }
        Ok(existing) => (existing, false),
        Err(error) if error.is(ErrorCode::CONSUMER_NOT_FOUND) && spec.config.manages_consumer() => {
            let resumption = find_resumption(api, spec, resume_point).await?;
            let start_seq = resumption.and_then(|resumption| resumption.start_seq);
            info!(stream, consumer, start_seq, "creating consumer");
            let created = create_consumer(api, spec, required.clone(), resumption).await?;
            on_missing(resumption);
            (created, true)
        }
        Err(error) => return Err(error.into()),
    };
    let Some(mut difference) = difference(&required, config(&existing), spec) else {
        let pending = config(&existing)["max_ack_pending"].as_i64();
        if was_created || !spec.config.manages_consumer() || is_ack_pending_ok(pending, spec) {
            return to_bound_consumer(stream, consumer, config(&existing));
        }
        // The route works with a low `max_ack_pending`, which may be all that the server allows.
        let raised = updated_config(&existing, &required, spec);
        if let Err(error) = put_consumer(api, stream, consumer, &raised).await {
            debug!(%error, stream, consumer, "failed to raise max_ack_pending");
        }
        let updated = api.request(&info_endpoint, &json!({})).await?;
        return to_bound_consumer(stream, consumer, config(&updated));
    };
    if was_created {
        // Delete the consumer that was just created, so that nothing uses its wrong configuration.
        let endpoint = format!("CONSUMER.DELETE.{stream}.{consumer}");
        if let Err(error) = api.request(&endpoint, &json!({})).await {
            warn!(
                %error,
                stream,
                consumer,
                "failed to delete consumer that was created with the wrong configuration"
            );
        }
    } else if spec.config.manages_consumer() {
        let had_wildcard = filter_subjects(config(&existing))
            .iter()
            .any(|filter| !is_literal(filter));
        let has_wildcard = spec
            .filters
            .iter()
            .any(|filter| !is_literal(filter.as_str()));
        if has_wildcard && !had_wildcard && !server_info.is_at_least(2, 10) {
            // Version 2.9.10 accepts the update, and then delivers no more messages.
            let message = "adding a wildcard to a consumer's filter requires NATS 2.10 or later";
            return Err(reason::misconfigured(message).with_detail(&difference));
        }
        info!(stream, consumer, difference, "updating consumer");
        match put_consumer(
            api,
            stream,
            consumer,
            &updated_config(&existing, &required, spec),
        )
        .await
        {
            Ok(_) => {
                // The reply to an update can still show the previous configuration.
                let updated = api.request(&info_endpoint, &json!({})).await?;
                warn_of_filter_change(spec, &existing, &updated);
                if self::difference(&required, config(&updated), spec).is_none() {
                    return to_bound_consumer(stream, consumer, config(&updated));
                }
            }
            // 503 is a cluster without a leader.
            Err(error @ ApiError::Server { status, .. }) if status != 503 => {
                difference = format!("{difference}; the update failed: {error}");
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(unsuitable(&difference))
}

fn unsuitable(difference: &str) -> Disconnect {
    let message = "the consumer's configuration does not match the route";
    let remedy = "Change that setting of the consumer, or name another one in `from.consumer`.";
    reason::misconfigured(message)
        .with_detail(difference)
        .with_remedy(remedy)
}

/// Logs an update of the filter that can skip messages or affect the consumer's other clients.
fn warn_of_filter_change(spec: &ConsumerSpec, before: &Value, after: &Value) {
    let previous = filter_subjects(config(before));
    let current = filter_subjects(config(after));
    let is_kept = |old: &&str| current.iter().any(|new| covers(new, old));
    // No filter stands for the whole stream.
    let keeps_all = current.is_empty() || (!previous.is_empty() && previous.iter().all(is_kept));
    if previous == current || (keeps_all && spec.config.consumer.is_none()) {
        return;
    }
    let count = |info: &Value, key: &str| info[key].as_u64().unwrap_or(0);
    let pending = count(before, "num_pending");
    // The server reports only totals, so added subjects and new messages lower this number.
    let excluded = pending.saturating_sub(count(after, "num_pending"));
    let unacknowledged = count(before, "num_ack_pending");
    warn!(
        stream = &*spec.stream,
        consumer = &*spec.name,
        ?previous,
        ?current,
        pending,
        excluded,
        unacknowledged,
        "consumer filter changed, all its clients skip messages outside the new filter"
    );
}

/// Fails if the `existing` consumer has a backlog that the route could not read again after the
/// consumer is deleted, even with its previous subjects.
async fn check_replaceable(
    api: &JetStreamApi,
    spec: &ConsumerSpec,
    existing: &Value,
) -> Result<(), Disconnect> {
    let count = |key: &str| existing[key].as_u64().unwrap_or(0);
    let backlog = count("num_pending").saturating_add(count("num_ack_pending"));
    if backlog == 0 {
        return Ok(());
    }
    if spec.config.start == Start::First {
        let endpoint = format!("STREAM.INFO.{}", spec.stream);
        let stream = api.request(&endpoint, &json!({})).await?;
        // An interest stream deletes a message with the last consumer that waits for it.
        if config(&stream)["retention"] != "interest" {
            return Ok(());
        }
    }
    let detail = format!(
        "consumer {:?} has {backlog} messages of {:?}; restore `subject` to deliver them, give \
         the route another `id` to keep them, or delete the consumer",
        spec.name,
        filter_subjects(config(existing))
    );
    let message = "the route's previous subjects have a backlog";
    Err(reason::misconfigured(message).with_detail(detail))
}

fn config(info: &Value) -> &Value {
    info.get("config").unwrap_or(&Value::Null)
}

/// Returns the filter subjects of a consumer's configuration, sorted.
fn filter_subjects(config: &Value) -> Vec<&str> {
    let many = config["filter_subjects"].as_array().into_iter().flatten();
    let all = many
        .chain([&config["filter_subject"]])
        .filter_map(Value::as_str);
    let mut all: Vec<&str> = all.filter(|filter| !filter.is_empty()).collect();
    all.sort_unstable();
    all
}

/// Returns the route's part of a [`default_name`].
fn without_gateway_id(name: &str) -> Option<&str> {
    Some(name.strip_prefix("weida-")?.split_once('-')?.1)
}

/// Returns the configuration keys that the route requires. The start position is only set at
/// creation.
fn required_config(spec: &ConsumerSpec) -> Map<String, Value> {
    let mut required = Map::new();
    let mut set = |key: &str, value: Value| required.insert(key.to_owned(), value);
    set("ack_policy", json!("explicit"));
    let subjects: Vec<&str> = spec.filters.iter().map(Subject::as_str).collect();
    match subjects[..] {
        [] => None,
        [one] => set("filter_subject", json!(one)),
        _ => set("filter_subjects", json!(subjects)),
    };
    if let Some(ack_wait) = spec.config.ack_wait {
        set("ack_wait", nanos(ack_wait.get()));
    }
    if let Some(max_deliver) = spec.config.max_deliver {
        set("max_deliver", json!(max_deliver));
    }
    required
}

fn nanos(time: Duration) -> Value {
    json!(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
}

async fn find_resumption(
    api: &JetStreamApi,
    spec: &ConsumerSpec,
    point: Option<ResumePoint>,
) -> Result<Option<Resumption>, ApiError> {
    let Some(point) = point else {
        return Ok(None);
    };
    let endpoint = format!("STREAM.INFO.{}", spec.stream);
    match api.request(&endpoint, &json!({})).await {
        Ok(info) => Ok(point.resumption(spec.fingerprint(), &info)),
        Err(ApiError::Request(RequestError::Denied)) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn create_consumer(
    api: &JetStreamApi,
    spec: &ConsumerSpec,
    mut config: Map<String, Value>,
    resumption: Option<Resumption>,
) -> Result<Value, ApiError> {
    let name = &*spec.name;
    let start_seq = resumption.map(|resumption| resumption.start_seq);
    let start = match (start_seq, spec.config.start) {
        (Some(Some(seq)), _) => {
            config.insert("opt_start_seq".to_owned(), json!(seq));
            "by_start_sequence"
        }
        (Some(None), _) | (None, Start::First) => "all",
        (None, Start::New) => "new",
    };
    config.insert("durable_name".to_owned(), json!(name));
    config.insert("deliver_policy".to_owned(), json!(start));
    config.insert("max_ack_pending".to_owned(), json!(max_ack_pending(spec)));
    put_consumer(api, &spec.stream, name, &config).await
}

async fn put_consumer(
    api: &JetStreamApi,
    stream: &str,
    consumer: &str,
    config: &Map<String, Value>,
) -> Result<Value, ApiError> {
    let request = json!({ "stream_name": stream, "config": config });
    let endpoint = format!("CONSUMER.DURABLE.CREATE.{stream}.{consumer}");
    put_consumer_within_limits(api, &endpoint, request).await
}

/// Returns the existing configuration with the route's keys applied, because an update must contain
/// the whole configuration.
fn updated_config(
    existing: &Value,
    required: &Map<String, Value>,
    spec: &ConsumerSpec,
) -> Map<String, Value> {
    let mut merged = config(existing).as_object().cloned().unwrap_or_default();
    merged.remove("filter_subject");
    merged.remove("filter_subjects");
    if required.contains_key("ack_wait") {
        // `backoff` would take precedence.
        merged.remove("backoff");
    }
    let pending = merged.get("max_ack_pending").and_then(Value::as_i64);
    if !is_ack_pending_ok(pending, spec) {
        merged.insert("max_ack_pending".to_owned(), json!(max_ack_pending(spec)));
    }
    merged.extend(
        required
            .iter()
            .map(|(key, value)| (key.clone(), value.clone())),
    );
    merged
}

/// Returns whether `max_ack_pending` allows a full batch, or is exactly 1 for a totally ordered
/// route.
fn is_ack_pending_ok(pending: Option<i64>, spec: &ConsumerSpec) -> bool {
    let needed = i64::from(spec.config.batch.as_u32().min(spec.in_flight));
    match pending {
        Some(pending) if spec.in_flight == 1 => pending == 1,
        Some(pending) => pending <= 0 || pending >= needed,
        None => true,
    }
}

/// Returns the `max_ack_pending` to configure, a limit shared by all gateways that read the
/// consumer. It is 1 for a totally ordered route.
fn max_ack_pending(spec: &ConsumerSpec) -> u32 {
    match spec.in_flight {
        1 => 1,
        in_flight => in_flight.saturating_mul(4).max(1000),
    }
}

async fn ensure_stream(api: &JetStreamApi, spec: &ConsumerSpec) -> Result<(), Disconnect> {
    let stream = &spec.stream;
    let subjects: Vec<&str> = spec
        .config
        .stream_subjects
        .iter()
        .map(Subject::as_str)
        .collect();
    let found = api
        .request(&format!("STREAM.INFO.{stream}"), &json!({}))
        .await;
    let existing = match found {
        Ok(existing) => existing,
        Err(error) if error.is(ErrorCode::STREAM_NOT_FOUND) => {
            info!(stream, ?subjects, "creating stream");
            let settings = stream::Config {
                name: stream.to_string(),
                subjects: subjects.iter().map(ToString::to_string).collect(),
                num_replicas: 1,
                ..stream::Config::default()
            };
            create_stream_within_limits(api, stream, json!(settings)).await?
        }
        Err(error) => return Err(error.into()),
    };
    let actual = config(&existing).get("subjects");
    if actual != Some(&json!(subjects)) {
        let message = "the stream's subjects do not match stream_subjects";
        let detail = actual.map_or_else(String::new, ToString::to_string);
        let remedy = "Correct `from.stream_subjects`, or remove it to read the stream as it is.";
        return Err(reason::misconfigured(message)
            .with_detail(&detail)
            .with_remedy(remedy));
    }
    Ok(())
}

/// Describes the first setting that differs from the route's requirements.
fn difference(
    required: &Map<String, Value>,
    actual: &Value,
    spec: &ConsumerSpec,
) -> Option<String> {
    if actual
        .get("deliver_subject")
        .is_some_and(|subject| subject != "")
    {
        return Some("it is a push consumer, but the route needs a pull consumer".to_owned());
    }
    if let Some(difference) = spec.filter_difference(actual) {
        return Some(difference);
    }
    for (key, value) in required {
        let same = key.starts_with("filter_subject") || actual.get(key) == Some(value);
        if !same {
            let actual = actual.get(key).unwrap_or(&Value::Null);
            return Some(format!("{key} is {actual}, expected {value}"));
        }
    }
    let pending = actual.get("max_ack_pending").and_then(Value::as_i64)?;
    (spec.in_flight == 1 && pending != 1)
        .then(|| format!("max_ack_pending is {pending}, but ordered delivery requires 1"))
}

/// Describes a setting of a consumer with which no route can read it.
pub(crate) fn unusable_setting(config: &Value) -> Option<&'static str> {
    let has_groups = config["priority_groups"].get(0).is_some();
    let problem = if config["headers_only"] == true {
        // nats-server 2.9 to 2.15 then delivers empty messages, and a work queue would delete their
        // payloads when the route acknowledges them.
        "it has headers_only, and delivers no payloads"
    } else if has_groups {
        // Since 2.11, nats-server rejects a pull request that names none of them.
        "it has priority_groups, which the gateway does not support"
    } else if redelivery_waits(config).0 < Duration::from_secs(1) {
        // Progress acknowledgements could not be sent often enough.
        "its ack_wait and backoff intervals must be at least 1 s"
    } else {
        return None;
    };
    Some(problem)
}

/// Returns the shortest and the longest time after which a consumer redelivers a message.
fn redelivery_waits(config: &Value) -> (Duration, Duration) {
    let backoff = config.get("backoff").and_then(Value::as_array);
    let waits = backoff.into_iter().flatten().chain(config.get("ack_wait"));
    let waits = waits.filter_map(stated_limit);
    let wait = |nanos: Option<u64>| Duration::from_nanos(nanos.unwrap_or(30_000_000_000));
    (wait(waits.clone().min()), wait(waits.max()))
}

/// Returns the most messages to ask for in one pull request. nats-server 2.9 to 2.15 writes its own
/// `max_request_batch` into each consumer's `max_batch`.
fn max_batch(config: &Value) -> u32 {
    let limits = ["max_batch", "max_ack_pending"].map(|key| stated_limit(&config[key]));
    let lowest = limits.into_iter().flatten().min();
    lowest.map_or(u32::MAX, |limit| u32::try_from(limit).unwrap_or(u32::MAX))
}

fn max_expires(config: &Value) -> Duration {
    stated_limit(&config["max_expires"]).map_or(Duration::MAX, Duration::from_nanos)
}

fn to_bound_consumer(
    stream: &str,
    name: &str,
    actual: &Value,
) -> Result<BoundConsumer, Disconnect> {
    if let Some(setting) = unusable_setting(actual) {
        return Err(unsuitable(setting));
    }
    let (ack_wait, longest_wait) = redelivery_waits(actual);
    let max_deliver = actual.get("max_deliver").and_then(Value::as_u64);
    let max_request_bytes = actual.get("max_bytes").and_then(Value::as_u64);
    let max_request_bytes = max_request_bytes.and_then(|bytes| usize::try_from(bytes).ok());
    // The server skips the last message of a subject for good if it exceeds a request's `max_bytes`.
    let max_request_bytes = if actual["deliver_policy"] == "last_per_subject" {
        0
    } else {
        max_request_bytes
            .filter(|bytes| *bytes > 0)
            .unwrap_or(usize::MAX)
    };
    Ok(BoundConsumer {
        stream: stream.into(),
        name: name.into(),
        ack_wait,
        longest_wait,
        max_deliver: max_deliver.filter(|max_deliver| *max_deliver > 0),
        max_ack_pending: actual.get("max_ack_pending").and_then(Value::as_u64),
        max_request_bytes,
        max_batch: max_batch(actual),
        max_expires: max_expires(actual),
    })
}

/// Creates an ephemeral consumer that delivers the last value of every key, and then each change.
pub(crate) async fn create_watch_consumer(
    api: &JetStreamApi,
    stream: &str,
    filter: &Subject,
    after: Option<u64>,
) -> Result<BoundConsumer, Disconnect> {
    let config = consumer::Config {
        ack_policy: AckPolicy::None,
        deliver_policy: match after {
            None => DeliverPolicy::LastPerSubject,
            Some(revision) => DeliverPolicy::ByStartSequence {
                start_sequence: revision + 1,
            },
        },
        filter_subject: filter.as_str().to_owned(),
        inactive_threshold: Duration::from_secs(60),
        max_deliver: 1,
        memory_storage: true,
        num_replicas: 1,
        ..consumer::Config::default()
    };
    let request = json!({ "stream_name": stream, "config": config });
    let endpoint = format!("CONSUMER.CREATE.{stream}");
    let created = put_consumer_within_limits(api, &endpoint, request).await?;
    let actual = self::config(&created).get("filter_subject");
    if actual.and_then(Value::as_str) != Some(filter.as_str()) {
        return Err(reason::misconfigured(
            "the server did not apply the key filter of the bucket watch",
        ));
    }
    let name = created.get("name").and_then(Value::as_str);
    let name = name.ok_or_else(|| {
        reason::unavailable("the server created a consumer but returned no name for it")
    })?;
    Ok(BoundConsumer {
        stream: stream.into(),
        name: name.into(),
        ack_wait: Duration::from_secs(30),
        longest_wait: Duration::from_secs(30),
        max_deliver: None,
        max_ack_pending: None,
        max_request_bytes: usize::MAX,
        max_batch: max_batch(self::config(&created)),
        max_expires: max_expires(self::config(&created)),
    })
}

#[cfg(test)]
mod tests {
    use weida_engine::config::Time;

    use super::*;

    fn spec_with(change: impl FnOnce(&mut ConsumerSpec)) -> ConsumerSpec {
        let mut spec = ConsumerSpec {
            config: SourceConfig::default(),
            stream: "ORDERS".into(),
            filters: Vec::new(),
            in_flight: 256,
            exclusive: false,
            was_bound: false,
            name: "weida".to_owned(),
        };
        change(&mut spec);
        spec
    }

    fn set_filters(spec: &mut ConsumerSpec, subjects: &[&str]) {
        spec.filters = subjects
            .iter()
            .map(|subject| Subject::parse(subject).unwrap())
            .collect();
    }

    fn mismatch(spec: &ConsumerSpec, actual: Value) -> Option<String> {
        difference(&required_config(spec), &actual, spec)
    }

    #[test]
    fn pause_is_named_until_it_ends() {
        let spec = spec_with(|_| {});
        let mut info = json!({ "config": { "pause_until": "2028-01-01T00:00:00Z" } });
        assert_eq!(pause_reason(&spec, &info), None);
        info["paused"] = json!(true);
        let pause = pause_reason(&spec, &info).unwrap();
        assert!(pause.contains("is paused until 2028-01-01"));
        assert!(pause.remedy().unwrap().contains("resume ORDERS"));
    }

    #[test]
    fn existing_consumer_is_validated_against_the_route() {
        let plain = spec_with(|_| {});
        let good = json!({ "ack_policy": "explicit", "max_ack_pending": 1000 });
        assert_eq!(mismatch(&plain, good), None);
        for (actual, message) in [
            (json!({ "ack_policy": "none" }), "ack_policy"),
            (json!({ "ack_policy": "all" }), "ack_policy"),
            (
                json!({ "ack_policy": "explicit", "filter_subject": "a" }),
                "filter subjects",
            ),
            (
                json!({ "ack_policy": "explicit", "deliver_subject": "d" }),
                "push consumer",
            ),
            (Value::Null, "ack_policy"),
        ] {
            assert!(
                mismatch(&plain, actual.clone()).is_some_and(|text| text.contains(message)),
                "{actual}"
            );
        }
    }

    /// nats-server 2.9.10 omits multiple filters from its response.
    #[test]
    fn ignored_filters_are_detected() {
        let two = spec_with(|spec| set_filters(spec, &["a", "b"]));
        let ignored = json!({ "ack_policy": "explicit" });
        assert!(mismatch(&two, ignored).is_some());
        let applied = json!({ "ack_policy": "explicit", "filter_subjects": ["b", "a"] });
        assert_eq!(mismatch(&two, applied), None);
        let one = spec_with(|spec| set_filters(spec, &["a"]));
        let as_list = json!({ "ack_policy": "explicit", "filter_subjects": ["a"] });
        assert_eq!(mismatch(&one, as_list), None);
    }

    #[test]
    fn only_configured_keys_are_compared() {
        let actual =
            json!({ "ack_policy": "explicit", "ack_wait": 30_000_000_000u64, "max_deliver": -1 });
        assert_eq!(mismatch(&spec_with(|_| {}), actual.clone()), None);
        let wait = spec_with(|spec| spec.config.ack_wait = Some(Time::new(60_000)));
        assert!(
            mismatch(&wait, actual.clone())
                .unwrap()
                .contains("ack_wait")
        );
        let max_deliver = spec_with(|spec| spec.config.max_deliver = Some(20));
        assert!(
            mismatch(&max_deliver, actual.clone())
                .unwrap()
                .contains("max_deliver")
        );
        assert_eq!(
            to_bound_consumer("ORDERS", "weida", &actual)
                .unwrap()
                .ack_wait,
            Duration::from_secs(30)
        );
        let backoff = [5_000_000_000u64, 2_000_000_000];
        let waits = json!({ "ack_wait": backoff[0], "backoff": backoff });
        assert_eq!(
            to_bound_consumer("ORDERS", "weida", &waits)
                .unwrap()
                .ack_wait,
            Duration::from_secs(2)
        );
    }
}
