//! A durable consumer: found or made, and compared with what was asked for. [nats 7] [nats rule 5]
//!
//! A server that does not know a key leaves it out without a word, and delivers what it likes. So every key that was asked
//! for is compared with the answer, whoever made the consumer.

use std::time::Duration;

use serde_json::{Map, Value, json};
use tracing::{info, warn};
use weida_bridge::GatewayId;
use weida_bridge::adapter::RouteEndSpec;
use weida_bridge::engine::Ordering;
use weida_net::Disconnect;

use super::api::{Api, ApiError, code};
use super::default_consumer::{self, DefaultConsumer};
use crate::client::reason;
use crate::client::wire::Facts;
use crate::codec::{Subject, is_literal};
use crate::config::{SourceConfig, Start, StreamReader};
use crate::state::ConsumerState;

/// The durable pull consumer that a route needs.
#[derive(Debug, Clone)]
pub(crate) struct StreamOrigin {
    pub(crate) config: SourceConfig,
    pub(crate) stream: Box<str>,
    /// The consumer's filter subjects. Empty for the whole stream.
    pub(crate) filters: Vec<Subject>,
    /// The most unacknowledged messages.
    pub(crate) in_flight: u32,
    /// Whether no other client reads this consumer. If so, a new process has the messages that its
    /// predecessor left unacknowledged redelivered at once, instead of after `ack_wait`.
    pub(crate) exclusive: bool,
    consumer: ConsumerName,
}

/// How a route finds its consumer.
#[derive(Debug, Clone)]
enum ConsumerName {
    Configured(String),
    Default(DefaultConsumer),
}

impl StreamOrigin {
    /// Returns `None` unless the source reads a stream.
    pub(crate) fn new(end: &RouteEndSpec<SourceConfig>, gateway: GatewayId) -> Option<Self> {
        let (config, route) = (&end.config, &end.spec);
        Some(Self {
            stream: config.stream.as_deref()?.into(),
            config: config.clone(),
            filters: config.distinct_subjects(),
            in_flight: match route.ordering {
                // A redelivered message would otherwise arrive after later ones.
                Ordering::Total => 1,
                Ordering::PerKey | Ordering::None => {
                    u32::try_from(route.max_in_flight).unwrap_or(u32::MAX)
                }
            },
            // Clients that share a consumer cannot keep an order.
            exclusive: config.consumer.is_none() || route.ordering != Ordering::None,
            consumer: match &config.consumer {
                Some(name) => ConsumerName::Configured(name.clone()),
                None => ConsumerName::Default(DefaultConsumer {
                    prefix: format!("weida-{gateway}-"),
                    reader: StreamReader::new(end),
                    others: {
                        let (own, all) = (StreamReader::new(end), config.stream_readers.iter());
                        all.filter(|reader| **reader != own).cloned().collect()
                    },
                }),
            },
        })
    }

    /// Describes the first setting of a consumer's configuration that the route cannot use.
    pub(crate) fn difference(&self, config: &Value) -> Option<String> {
        difference(&wanted(self), config, self)
    }
}

/// A consumer that is as the route asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Bound {
    pub(crate) stream: Box<str>,
    pub(crate) name: Box<str>,
    /// The server sends a message again when it hears nothing of it for so long.
    pub(crate) ack_wait: Duration,
    /// Its longest wait between two deliveries.
    pub(crate) longest_wait: Duration,
    /// How often it sends a message; none: for ever.
    pub(crate) max_deliver: Option<u64>,
}

impl Bound {
    /// Builds the acknowledgement subject of a message that was not delivered to this client. The
    /// server finds the message by `seq` and only checks that `consumer_seq` is in range.
    pub(crate) fn ack_subject(&self, delivered: u64, seq: u64, consumer_seq: u64) -> String {
        let Self { stream, name, .. } = self;
        format!("$JS.ACK.{stream}.{name}.{delivered}.{seq}.{consumer_seq}.0.0")
    }
}

/// Fetches the position and counters of a consumer.
pub(crate) async fn consumer_state(api: &Api, bound: &Bound) -> Result<ConsumerState, ApiError> {
    let Bound { stream, name, .. } = bound;
    let what = format!("CONSUMER.INFO.{stream}.{name}");
    let info = api.ask(&what, &json!({})).await?;
    let number = |path| info.pointer(path).and_then(Value::as_u64).unwrap_or(0);
    Ok(ConsumerState {
        ack_floor: number("/ack_floor/stream_seq"),
        last_stream_seq: number("/delivered/stream_seq"),
        last_consumer_seq: number("/delivered/consumer_seq"),
        ack_pending: number("/num_ack_pending"),
        redelivered: number("/num_redelivered"),
        waiting_pulls: number("/num_waiting"),
    })
}

/// Finds the consumer of a route, or makes it where the route says so.
pub(crate) async fn bind(
    api: &Api,
    facts: &Facts,
    origin: &StreamOrigin,
) -> Result<Bound, Disconnect> {
    if origin.filters.len() > 1 && !facts.is_at_least(2, 10) {
        // Measured with 2.9.10: it takes the consumer, forgets the filters, and delivers the whole stream.
        let why = "multiple filter subjects require NATS 2.10 or later";
        return Err(reason::misconfigured(why).with_detail(&facts.version));
    }
    if !origin.config.stream_subjects.is_empty() {
        ensure_stream(api, origin).await?;
    }
    let stream = &*origin.stream;
    let consumer = &*match &origin.consumer {
        ConsumerName::Configured(name) => name.clone(),
        ConsumerName::Default(default) => default_consumer::resolve(api, stream, default).await?,
    };
    let wanted = wanted(origin);
    let found = api
        .ask(&format!("CONSUMER.INFO.{stream}.{consumer}"), &json!({}))
        .await;
    let (there, made) = match found {
        Ok(there) => (there, false),
        Err(error) if error.is(code::NO_CONSUMER) && origin.config.manages_consumer() => {
            info!(stream, consumer, "creating consumer");
            (create(api, origin, consumer, wanted.clone()).await?, true)
        }
        Err(error) => return Err(error.into()),
    };
    let Some(mut difference) = difference(&wanted, config(&there), origin) else {
        return bound(origin, consumer, config(&there));
    };
    if made {
        // Ours, seconds old, and wrong: whoever used it would get what nobody asked for.
        let what = format!("CONSUMER.DELETE.{stream}.{consumer}");
        if let Err(error) = api.ask(&what, &json!({})).await {
            warn!(%error, stream, consumer, "failed to delete consumer that was created with the wrong configuration");
        }
    } else if origin.config.manages_consumer() {
        let had_wildcard = filter_subjects(config(&there))
            .iter()
            .any(|filter| !is_literal(filter));
        let has_wildcard = origin
            .filters
            .iter()
            .any(|filter| !is_literal(filter.as_str()));
        if has_wildcard && !had_wildcard && !facts.is_at_least(2, 10) {
            // Version 2.9.10 accepts the update, and then delivers no more messages.
            let why = "adding a wildcard to a consumer's filter requires NATS 2.10 or later";
            return Err(reason::misconfigured(why).with_detail(&difference));
        }
        info!(stream, consumer, difference, "updating consumer");
        match put(api, stream, consumer, &changed(&there, &wanted, origin)).await {
            Ok(updated) if self::difference(&wanted, config(&updated), origin).is_none() => {
                return bound(origin, consumer, config(&updated));
            }
            Ok(_) => {}
            // 503 is a cluster without a leader.
            Err(error @ ApiError::Refused { status, .. }) if status != 503 => {
                difference = format!("{difference}; the update failed: {error}");
            }
            Err(error) => return Err(error.into()),
        }
    }
    let why = "the consumer's configuration does not match the route";
    Err(reason::misconfigured(why).with_detail(&difference))
}

fn config(info: &Value) -> &Value {
    info.get("config").unwrap_or(&Value::Null)
}

/// Returns the filter subjects of a consumer's configuration, sorted.
pub(super) fn filter_subjects(config: &Value) -> Vec<&str> {
    let many = config["filter_subjects"].as_array().into_iter().flatten();
    let all = many
        .chain([&config["filter_subject"]])
        .filter_map(Value::as_str);
    let mut all: Vec<&str> = all.filter(|filter| !filter.is_empty()).collect();
    all.sort_unstable();
    all
}

/// Every key that the route asks for. Where it begins is only said to a new one.
fn wanted(origin: &StreamOrigin) -> Map<String, Value> {
    let mut wanted = Map::new();
    let mut want = |key: &str, value: Value| wanted.insert(key.to_owned(), value);
    want("ack_policy", json!("explicit"));
    if let ConsumerName::Default(default) = &origin.consumer {
        want(
            "description",
            json!(default_consumer::description(&default.reader)),
        );
    }
    let subjects: Vec<&str> = origin.filters.iter().map(Subject::as_str).collect();
    match subjects[..] {
        [] => None,
        [one] => want("filter_subject", json!(one)),
        _ => want("filter_subjects", json!(subjects)),
    };
    match (origin.config.backoff.is_empty(), origin.config.ack_wait) {
        (true, Some(ack_wait)) => want("ack_wait", nanos(ack_wait.get())),
        (true, None) => None,
        // The first of them is the wait of the first delivery.
        (false, _) => want(
            "backoff",
            origin
                .config
                .backoff
                .iter()
                .map(|delay| nanos(delay.get()))
                .collect(),
        ),
    };
    if let Some(times) = origin.config.max_deliver {
        want("max_deliver", json!(times));
    }
    wanted
}

fn nanos(time: Duration) -> Value {
    json!(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
}

async fn create(
    api: &Api,
    origin: &StreamOrigin,
    name: &str,
    mut config: Map<String, Value>,
) -> Result<Value, ApiError> {
    let start = match origin.config.start {
        Start::First => "all",
        Start::New => "new",
    };
    config.insert("durable_name".to_owned(), json!(name));
    config.insert("deliver_policy".to_owned(), json!(start));
    config.insert("max_ack_pending".to_owned(), json!(room(origin)));
    put(api, &origin.stream, name, &config).await
}

async fn put(
    api: &Api,
    stream: &str,
    consumer: &str,
    config: &Map<String, Value>,
) -> Result<Value, ApiError> {
    let request = json!({ "stream_name": stream, "config": config });
    let what = format!("CONSUMER.DURABLE.CREATE.{stream}.{consumer}");
    api.ask(&what, &request).await
}

/// A consumer as it is, with what the route names put over it: the server takes a change as the whole configuration.
fn changed(
    there: &Value,
    wanted: &Map<String, Value>,
    origin: &StreamOrigin,
) -> Map<String, Value> {
    let mut whole = config(there).as_object().cloned().unwrap_or_default();
    whole.remove("filter_subject");
    whole.remove("filter_subjects");
    if wanted.contains_key("ack_wait") {
        // It would go before.
        whole.remove("backoff");
    }
    let pending = whole.get("max_ack_pending").and_then(Value::as_i64);
    if !has_room(pending, origin) {
        whole.insert("max_ack_pending".to_owned(), json!(room(origin)));
    }
    whole.extend(
        wanted
            .iter()
            .map(|(key, value)| (key.clone(), value.clone())),
    );
    whole
}

/// Whether a consumer lets as many messages go at once as the route takes, and no more than one where their order is to be kept.
fn has_room(pending: Option<i64>, origin: &StreamOrigin) -> bool {
    let needs = i64::from(origin.config.batch.as_u32().min(origin.in_flight));
    match pending {
        Some(pending) if origin.in_flight == 1 => pending == 1,
        Some(pending) => pending <= 0 || pending >= needs,
        None => true,
    }
}

/// Unacknowledged messages of all gateways together; one where the stream's order is to be kept.
fn room(origin: &StreamOrigin) -> u32 {
    match origin.in_flight {
        1 => 1,
        ours => ours.saturating_mul(4).max(1000),
    }
}

async fn ensure_stream(api: &Api, origin: &StreamOrigin) -> Result<(), Disconnect> {
    let stream = &origin.stream;
    let subjects: Vec<&str> = origin
        .config
        .stream_subjects
        .iter()
        .map(Subject::as_str)
        .collect();
    let found = api.ask(&format!("STREAM.INFO.{stream}"), &json!({})).await;
    let there = match found {
        Ok(there) => there,
        Err(error) if error.is(code::NO_STREAM) => {
            info!(stream, ?subjects, "creating stream");
            let request = json!({
                "name": stream,
                "subjects": subjects,
                "storage": "file",
                "retention": "limits",
                "num_replicas": 1,
            });
            api.ask(&format!("STREAM.CREATE.{stream}"), &request)
                .await?
        }
        Err(error) => return Err(error.into()),
    };
    let has = config(&there).get("subjects");
    if has != Some(&json!(subjects)) {
        let why = "the stream's subjects do not match stream_subjects";
        let detail = has.map_or_else(String::new, ToString::to_string);
        return Err(reason::misconfigured(why).with_detail(&detail));
    }
    Ok(())
}

/// The first thing that is not as asked for, in words.
fn difference(wanted: &Map<String, Value>, has: &Value, origin: &StreamOrigin) -> Option<String> {
    if has
        .get("deliver_subject")
        .is_some_and(|subject| subject != "")
    {
        return Some("it is a push consumer, but the route needs a pull consumer".to_owned());
    }
    let has_filters = filter_subjects(has);
    let mut wants_filters: Vec<&str> = origin.filters.iter().map(Subject::as_str).collect();
    wants_filters.sort_unstable();
    if has_filters != wants_filters {
        return Some(format!(
            "filter subjects are {has_filters:?}, expected {wants_filters:?}"
        ));
    }
    for (key, value) in wanted {
        let same = key.starts_with("filter_subject") || has.get(key) == Some(value);
        if !same {
            let has = has.get(key).unwrap_or(&Value::Null);
            return Some(format!("{key} is {has}, expected {value}"));
        }
    }
    let pending = has.get("max_ack_pending").and_then(Value::as_i64);
    if has_room(pending, origin) {
        return None;
    }
    let (pending, needs) = (
        pending.unwrap_or(0),
        origin.config.batch.as_u32().min(origin.in_flight),
    );
    Some(match origin.in_flight {
        1 => format!("max_ack_pending is {pending}, but ordered delivery requires 1"),
        _ => format!("max_ack_pending is {pending}, below the batch size of {needs}"),
    })
}

fn bound(origin: &StreamOrigin, name: &str, has: &Value) -> Result<Bound, Disconnect> {
    let backoff = has.get("backoff").and_then(Value::as_array);
    let waits = backoff.into_iter().flatten().chain(has.get("ack_wait"));
    let waits = waits.filter_map(Value::as_u64).filter(|wait| *wait > 0);
    let wait = |nanos: Option<u64>| Duration::from_nanos(nanos.unwrap_or(30_000_000_000));
    let (ack_wait, longest_wait) = (wait(waits.clone().min()), wait(waits.max()));
    if ack_wait < Duration::from_secs(1) {
        // We could not say often enough that we are still at it.
        let why = "the consumer's ack_wait and backoff intervals must be at least 1 s";
        return Err(reason::misconfigured(why));
    }
    let max_deliver = has.get("max_deliver").and_then(Value::as_u64);
    Ok(Bound {
        stream: origin.stream.clone(),
        name: name.into(),
        ack_wait,
        longest_wait,
        max_deliver: max_deliver.filter(|times| *times > 0),
    })
}

/// Makes a consumer that lives as long as somebody reads it: the last value of every key, then each change.
pub(crate) async fn watch(
    api: &Api,
    stream: &str,
    filter: &Subject,
    after: Option<u64>,
) -> Result<Bound, Disconnect> {
    let mut config = json!({
        "ack_policy": "none",
        "filter_subject": filter.as_str(),
        "inactive_threshold": nanos(Duration::from_secs(60)),
        "max_deliver": 1,
        "mem_storage": true,
        "num_replicas": 1,
    });
    match after {
        None => config["deliver_policy"] = json!("last_per_subject"),
        Some(seen) => {
            config["deliver_policy"] = json!("by_start_sequence");
            config["opt_start_seq"] = json!(seen + 1);
        }
    }
    let request = json!({ "stream_name": stream, "config": config });
    let made = api
        .ask(&format!("CONSUMER.CREATE.{stream}"), &request)
        .await?;
    let has = self::config(&made).get("filter_subject");
    if has.and_then(Value::as_str) != Some(filter.as_str()) {
        return Err(reason::misconfigured(
            "the server did not apply the key filter of the bucket watch",
        ));
    }
    let name = made.get("name").and_then(Value::as_str);
    let name = name.ok_or_else(|| {
        reason::unavailable("the server created a consumer but returned no name for it")
    })?;
    Ok(Bound {
        stream: stream.into(),
        name: name.into(),
        ack_wait: Duration::from_secs(30),
        longest_wait: Duration::from_secs(30),
        max_deliver: None,
    })
}

#[cfg(test)]
mod tests {
    use weida_bridge::config::Time;

    use super::*;

    fn origin(change: impl FnOnce(&mut StreamOrigin)) -> StreamOrigin {
        let mut origin = StreamOrigin {
            config: SourceConfig::default(),
            stream: "ORDERS".into(),
            filters: Vec::new(),
            in_flight: 256,
            exclusive: false,
            consumer: ConsumerName::Configured("weida".to_owned()),
        };
        change(&mut origin);
        origin
    }

    fn filters(origin: &mut StreamOrigin, subjects: &[&str]) {
        origin.filters = subjects
            .iter()
            .map(|it| Subject::parse(it).unwrap())
            .collect();
    }

    fn differs(origin: &StreamOrigin, has: Value) -> Option<String> {
        difference(&wanted(origin), &has, origin)
    }

    /// [nats rule 5] [nats 18.13]
    #[test]
    fn nats_18_13_a_consumer_made_elsewhere_is_compared_with_the_route() {
        let plain = origin(|_| {});
        let good = json!({ "ack_policy": "explicit", "max_ack_pending": 1000 });
        assert_eq!(differs(&plain, good), None);
        for (has, why) in [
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
            (
                json!({ "ack_policy": "explicit", "max_ack_pending": 10 }),
                "below the batch",
            ),
            (Value::Null, "ack_policy"),
        ] {
            assert!(
                differs(&plain, has.clone()).is_some_and(|it| it.contains(why)),
                "{has}"
            );
        }
    }

    /// What nats-server 2.9.10 answers to two filters: nothing about them.
    #[test]
    fn nats_rule_5_ignored_filters_are_seen_in_the_answer() {
        let two = origin(|it| filters(it, &["a", "b"]));
        let ignored = json!({ "ack_policy": "explicit" });
        assert!(differs(&two, ignored).is_some());
        let kept = json!({ "ack_policy": "explicit", "filter_subjects": ["b", "a"] });
        assert_eq!(differs(&two, kept), None);
        let one = origin(|it| filters(it, &["a"]));
        let as_list = json!({ "ack_policy": "explicit", "filter_subjects": ["a"] });
        assert_eq!(differs(&one, as_list), None);
    }

    #[test]
    fn only_what_is_spelled_out_is_compared() {
        let has =
            json!({ "ack_policy": "explicit", "ack_wait": 30_000_000_000u64, "max_deliver": -1 });
        assert_eq!(differs(&origin(|_| {}), has.clone()), None);
        let wait = origin(|origin| origin.config.ack_wait = Some(Time::new(60_000)));
        assert!(differs(&wait, has.clone()).unwrap().contains("ack_wait"));
        let times = origin(|origin| origin.config.max_deliver = Some(20));
        assert!(
            differs(&times, has.clone())
                .unwrap()
                .contains("max_deliver")
        );
        assert_eq!(
            bound(&times, "weida", &has).unwrap().ack_wait,
            Duration::from_secs(30)
        );
        let waits = json!({ "ack_wait": 5_000_000_000u64, "backoff": [5_000_000_000u64, 2_000_000_000u64] });
        assert_eq!(
            bound(&times, "weida", &waits).unwrap().ack_wait,
            Duration::from_secs(2)
        );
    }
}
