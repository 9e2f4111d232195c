//! Implements `check --connect`: verifies a broker's login and the streams, consumers and buckets
//! that its routes use. It changes nothing on the server.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::status::BrokerStatus;
use weida_engine::adapter::{ComponentError, ComponentSpec, ProbeResult, RouteEndSpec, RouteSpec};
use weida_engine::config::format_size;
use weida_engine::metrics::MetricsScope;
use weida_engine::{GatewayId, Route, Template};
use weida_net::{Disconnect, DisconnectKind};

use crate::client::{
    ApiError, ConnectionContext, ConsumerSpec, JetStreamApi, LibraryConnection, MirrorOrigin,
    RequestError, ServerDetails, is_at_stream_limit, reason, stated_limit, unusable_setting,
};
use crate::codec::{Subject, overlap};
use crate::config::{SinkConfig, SourceConfig, Start, Target};
use crate::metrics::BrokerMetrics;
use crate::{NATS, NatsAdapter};

type CheckResult = Result<String, ComponentError>;

/// Returns the result for the connection, followed by those of the routes.
pub(super) async fn probe(spec: &ComponentSpec<NatsAdapter>) -> Vec<ProbeResult> {
    let metrics = BrokerMetrics::new(&MetricsScope::default(), BrokerStatus::default());
    let context = ConnectionContext {
        metrics: Arc::new(metrics),
        stop: CancellationToken::new(),
        drain: Duration::ZERO,
        is_only_server: true,
    };
    let route = None;
    let (mut connection, found) = match connect(spec, &context).await {
        Ok(connected) => connected,
        Err(error) => {
            return vec![ProbeResult {
                route,
                result: Err(error),
            }];
        }
    };
    let mut results = vec![ProbeResult {
        route,
        result: Ok(found),
    }];
    let prefix = spec.instance().options.nats.api_prefix();
    let server = ServerChecker {
        api: JetStreamApi::new(connection.client.clone(), &prefix),
        server_info: connection.server_info.clone(),
    };
    let mut report = |route: &RouteSpec, found: Result<Option<CheckResult>, Disconnect>| {
        let found = found.unwrap_or_else(|disconnect| {
            Some(Err(ComponentError::from_reason(&disconnect.to_reason())))
        });
        let route = Some(route.route.name.clone());
        results.extend(found.map(|result| ProbeResult { route, result }));
    };
    for endpoint in &spec.sources {
        report(
            &endpoint.spec,
            context
                .drive(&mut connection, server.check_source(endpoint))
                .await,
        );
    }
    for endpoint in &spec.sinks {
        report(
            &endpoint.spec,
            context
                .drive(&mut connection, server.check_sink(endpoint))
                .await,
        );
        report(
            &endpoint.spec,
            Ok(server.check_payload_limit(&endpoint.spec)),
        );
    }
    results
}

/// Tries the configured servers in order, until one accepts or rejects the login.
async fn connect(
    spec: &ComponentSpec<NatsAdapter>,
    context: &ConnectionContext,
) -> Result<(LibraryConnection, String), ComponentError> {
    let broker = super::broker(spec)?;
    let mut failure = ComponentError::from(reason::UNREACHABLE);
    for url in &broker.urls {
        let disconnect = match broker
            .connect::<LibraryConnection>(url, &context.metrics)
            .await
        {
            Ok(connection) => {
                let found = format!("connected, NATS {}", connection.server_info.version);
                return Ok((connection, found));
            }
            Err(disconnect) => disconnect,
        };
        let disconnect = disconnect
            .diagnose(url, Some(broker.expected_server()))
            .await;
        failure = disconnect.probe_error(url);
        if disconnect.kind == DisconnectKind::Refused {
            break;
        }
    }
    Err(failure)
}

/// Runs the checks against a connected server.
struct ServerChecker {
    api: JetStreamApi,
    server_info: ServerDetails,
}

impl ServerChecker {
    async fn check_source(&self, endpoint: &RouteEndSpec<SourceConfig>) -> Option<CheckResult> {
        if let Some(bucket) = &endpoint.config.bucket {
            return Some(self.check_bucket(bucket).await.unwrap_or_else(api_failure));
        }
        // The ID only names a default consumer, which is not looked up.
        let spec = ConsumerSpec::new(endpoint, GatewayId::default())?;
        Some(self.check_consumer(&spec).await.unwrap_or_else(api_failure))
    }

    async fn check_sink(&self, endpoint: &RouteEndSpec<SinkConfig>) -> Option<CheckResult> {
        let (object, found) = match endpoint.config.target(endpoint.spec.route.is_request) {
            Target::Subject | Target::Request(_) => return None,
            Target::Get { bucket } => {
                return Some(self.check_bucket(&bucket).await.unwrap_or_else(api_failure));
            }
            Target::Put { bucket } => (
                format!("bucket `{bucket}`"),
                self.check_writable_bucket(&bucket).await,
            ),
            Target::Stream { stream, .. } => {
                let found = self.check_sink_stream(&stream, &endpoint.spec.route).await;
                (format!("stream `{stream}`"), found)
            }
        };
        Some(match found {
            // Publishing does not need this permission.
            Err(ApiError::Request(RequestError::Denied)) if self.server_info.has_inbox => Ok(
                format!("not tried: {object}, because the user may not use the JetStream API"),
            ),
            found => found.unwrap_or_else(api_failure),
        })
    }

    /// Reports a route that is configured for larger messages than the server accepts.
    fn check_payload_limit(&self, route: &RouteSpec) -> Option<CheckResult> {
        let needed = route.route.max_message_bytes;
        let limit = self.server_info.max_payload;
        (route.checks_message_size && needed > limit).then(|| {
            let configured = format_size(needed as u64);
            let limit = format_size(limit as u64);
            check_failure(
                format!(
                    "the route allows messages of {configured}, but the server accepts {limit}"
                ),
                format!(
                    "set `max_message_bytes = \"{limit}\"` in the route, or \
                     `max_payload: {needed}` in the server's configuration"
                ),
            )
        })
    }

    /// Returns the configuration of a stream or consumer, or `None` if the server responds with the
    /// error code `not_found_code`.
    async fn config(
        &self,
        request: String,
        not_found_code: ErrorCode,
    ) -> Result<Option<Value>, ApiError> {
        if !self.server_info.has_inbox {
            return Err(RequestError::Denied.into());
        }
        match self.api.request(&request, &json!({})).await {
            Ok(info) => Ok(Some(info["config"].clone())),
            Err(error) if error.is(not_found_code) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn stream_config(&self, name: &str) -> Result<Option<Value>, ApiError> {
        self.config(format!("STREAM.INFO.{name}"), ErrorCode::STREAM_NOT_FOUND)
            .await
    }

    async fn check_bucket(&self, name: &str) -> Result<CheckResult, ApiError> {
        Ok(match self.stream_config(&format!("KV_{name}")).await? {
            Some(_) => Ok(format!("bucket `{name}` exists")),
            None => missing_bucket(name),
        })
    }

    /// Checks the bucket that stores a write, which for a mirror is its origin.
    async fn check_writable_bucket(&self, name: &str) -> Result<CheckResult, ApiError> {
        let Some(config) = self.stream_config(&format!("KV_{name}")).await? else {
            return Ok(missing_bucket(name));
        };
        let object = format!("bucket `{name}`");
        let Some(origin) = MirrorOrigin::of(&config) else {
            return Ok(check_writable(&object, &config));
        };
        let api = match origin.api_prefix {
            Some(prefix) => JetStreamApi::new(self.api.client.clone(), prefix),
            None => self.api.clone(),
        };
        let object = format!("bucket `{}`, the origin of {object},", origin.bucket());
        let endpoint = format!("STREAM.INFO.{}", origin.stream);
        match api.request(&endpoint, &json!({})).await {
            Ok(info) => Ok(check_writable(&object, &info["config"])),
            Err(error @ ApiError::Request(RequestError::Denied)) => Err(error),
            Err(error) => Ok(check_failure(
                format!("{object} cannot be reached: {error}"),
                "a mirror takes no writes; make its origin reachable, or correct `bucket`"
                    .to_owned(),
            )),
        }
    }

    async fn check_sink_stream(&self, name: &str, route: &Route) -> Result<CheckResult, ApiError> {
        let published = published_subjects(route);
        let Some(stream) = self.stream_config(name).await? else {
            let help = if published.iter().all(|subject| has_literal_prefix(subject)) {
                format!(
                    "create it with {}, or correct `expect_stream`",
                    create_stream_command(name, &published)
                )
            } else {
                format!(
                    "a stream's subjects cannot start with a wildcard: set `subject = \
                     \"{name}.{{topic}}\"` in `to`, and run {}",
                    create_stream_command(name, &[format!("{name}.>")])
                )
            };
            return Ok(check_failure(
                format!("stream `{name}` does not exist"),
                help,
            ));
        };
        // The last wildcard of an MQTT or AMQP filter also matches its parent.
        let captures_some = published
            .iter()
            .flat_map(|subject| [subject.as_str(), subject.trim_end_matches(".>")])
            .any(|subject| {
                uncaptured_subject_error(name, &stream, &[subject.to_owned()]).is_none()
            });
        Ok(match uncaptured_subject_error(name, &stream, &published) {
            Some(error) if !captures_some => Err(error),
            _ => check_writable(&format!("stream `{name}`"), &stream),
        })
    }

    /// Checks that the gateway can create a stream, as far as the user may ask.
    async fn check_new_stream(&self, name: &str, subjects: &[String]) -> CheckResult {
        for subject in subjects {
            let query = json!({ "subject": subject });
            let names = self.api.request("STREAM.NAMES", &query).await;
            if let Some(other) = names.unwrap_or_default()["streams"][0].as_str() {
                return check_failure(
                    format!(
                        "stream `{name}` cannot be created, because stream `{other}` has subjects of \
                         {subject:?}"
                    ),
                    "change `stream_subjects`, or read that stream".to_owned(),
                );
            }
        }
        let account = self.api.request("INFO", &json!({})).await;
        if account.is_ok_and(|account| is_at_stream_limit(&account)) {
            return check_failure(
                format!("stream `{name}` cannot be created, because the account is at its limit"),
                "raise the account's `max_streams`, or delete unused streams".to_owned(),
            );
        }
        Ok(format!(
            "stream `{name}` does not exist yet; the gateway will create it"
        ))
    }

    /// Checks that the stream has a usable consumer for the route, or admits a new one. It passes
    /// if the user may not list the consumers.
    async fn check_stream_consumers(
        &self,
        spec: &ConsumerSpec,
        stream: &Value,
    ) -> Result<(), ComponentError> {
        let name = &spec.stream;
        let request = format!("CONSUMER.LIST.{name}");
        let list = self
            .api
            .request(&request, &json!({}))
            .await
            .unwrap_or_default();
        let Some(consumers) = list["consumers"].as_array() else {
            return Ok(());
        };
        let fail = |message: String, help: &str| {
            Err(ComponentError::new(message).with_help(help.to_owned()))
        };
        let is_work_queue = stream["retention"] == "workqueue";
        let mut has_own = false;
        for consumer in consumers {
            let other = consumer["name"].as_str().unwrap_or_default();
            if is_work_queue && spec.competes_with(other, &consumer["config"]) {
                return fail(
                    format!(
                        "stream `{name}` is a work queue, and consumer {other:?} has its subjects"
                    ),
                    "delete that consumer, or name it in `from.consumer`",
                );
            }
            if spec.may_own(other) {
                has_own = true;
                check_usable(spec, other, &consumer["config"])?;
            }
        }
        let is_complete = list["total"] == consumers.len();
        if has_own || !is_complete || !spec.config.manages_consumer() {
            return Ok(());
        }
        if stated_limit(&stream["max_consumers"]).is_some_and(|max| consumers.len() as u64 >= max) {
            return fail(
                format!("stream `{name}` admits no further consumer"),
                "raise its `max_consumers`, or delete unused consumers",
            );
        }
        // nats-server 2.9 to 2.15 refuses to create such a consumer.
        if is_work_queue && spec.config.start == Start::New {
            return fail(
                format!(
                    "stream `{name}` is a work queue, whose consumers start at the first message"
                ),
                "remove `start` from `from`",
            );
        }
        Ok(())
    }

    async fn check_consumer(&self, spec: &ConsumerSpec) -> Result<CheckResult, ApiError> {
        let name = &spec.stream;
        let config = &spec.config;
        let texts = |subjects: &[Subject]| subjects.iter().map(Subject::to_string).collect();
        let filters: Vec<_> = texts(&spec.filters);
        let declared: Vec<_> = texts(&config.stream_subjects);
        if filters.len() > 1 && !self.server_info.is_at_least(2, 10) {
            return Ok(check_failure(
                format!(
                    "NATS {} allows one subject per consumer",
                    self.server_info.version
                ),
                "upgrade the server to 2.10, or write one route per subject".to_owned(),
            ));
        }
        let Some(stream) = self.stream_config(name).await? else {
            return Ok(if declared.is_empty() {
                check_failure(
                    format!("stream `{name}` does not exist"),
                    format!(
                        "create it with {}, or correct `stream`",
                        create_stream_command(name, &filters)
                    ),
                )
            } else {
                self.check_new_stream(name, &declared).await
            });
        };
        if !declared.is_empty() && stream["subjects"] != json!(declared) {
            return Ok(check_failure(
                format!("stream `{name}` has the subjects {}", stream["subjects"]),
                "remove `stream_subjects`, or set it to those subjects".to_owned(),
            ));
        }
        let has_other_subjects = ["mirror", "sources", "subject_transform"]
            .iter()
            .any(|key| !stream[key].is_null());
        if !has_other_subjects
            && let Some(error) = uncaptured_subject_error(name, &stream, &filters)
        {
            return Ok(Err(error));
        }
        if let Err(error) = self.check_stream_consumers(spec, &stream).await {
            return Ok(Err(error));
        }
        let Some(consumer) = &config.consumer else {
            return Ok(Ok(format!(
                "stream `{name}` exists; the gateway manages the consumer"
            )));
        };
        let request = format!("CONSUMER.INFO.{name}.{consumer}");
        let found = self.config(request, ErrorCode::CONSUMER_NOT_FOUND).await?;
        let object = format!("consumer `{consumer}` of stream `{name}`");
        let is_managed = config.manages_consumer();
        let ensure = "set `provision = \"ensure\"` in `from`";
        let Some(found) = found else {
            return Ok(if is_managed {
                Ok(format!(
                    "{object} does not exist yet; the gateway will create it"
                ))
            } else {
                check_failure(
                    format!("{object} does not exist"),
                    format!("{ensure}, so that the gateway creates it"),
                )
            });
        };
        if let Err(error) = check_usable(spec, consumer, &found) {
            return Ok(Err(error));
        }
        let Some(difference) = spec.difference(&found) else {
            return Ok(Ok(format!("{object} exists")));
        };
        let can_update = found["ack_policy"] == "explicit" && found["deliver_subject"].is_null();
        let mismatch = format!("{object} does not match the route: {difference}");
        Ok(match (can_update, is_managed) {
            (true, true) => Ok(format!("{mismatch}; the gateway will update it")),
            (true, false) => check_failure(
                mismatch,
                format!("{ensure}, so that the gateway updates it"),
            ),
            (false, _) => check_failure(
                mismatch,
                "remove `consumer` and `provision`, so that the gateway creates its own".to_owned(),
            ),
        })
    }
}

/// Fails if the route cannot read the consumer `name`, even after it has updated it.
fn check_usable(spec: &ConsumerSpec, name: &str, config: &Value) -> Result<(), ComponentError> {
    let mut config = config.clone();
    if let Some(settings) = config.as_object_mut()
        && spec.config.manages_consumer()
        && spec.config.ack_wait.is_some()
    {
        settings.remove("ack_wait");
        settings.remove("backoff");
    }
    let Some(setting) = unusable_setting(&config) else {
        return Ok(());
    };
    let message = format!("consumer `{name}` of stream `{}`: {setting}", spec.stream);
    let help = "change that setting, or name another consumer in `from.consumer`";
    Err(ComponentError::new(message).with_help(help))
}

/// Checks that a stream with this configuration stores and acknowledges messages.
fn check_writable(object: &str, config: &Value) -> CheckResult {
    if config["no_ack"] == true {
        check_failure(
            format!("{object} has `no_ack`, and confirms no message"),
            "turn `no_ack` off, or publish to core subjects without `expect_stream`".to_owned(),
        )
    } else if config["sealed"] == true {
        check_failure(
            format!("{object} is sealed, and accepts no message"),
            "write to another one".to_owned(),
        )
    } else {
        Ok(format!("{object} exists"))
    }
}

fn missing_bucket(name: &str) -> CheckResult {
    check_failure(
        format!("bucket `{name}` does not exist"),
        format!("create it with `nats kv add {name}`, or correct `bucket`"),
    )
}

fn check_failure(message: String, help: String) -> CheckResult {
    Err(ComponentError::new(message).with_help(help))
}

fn api_failure(error: ApiError) -> CheckResult {
    Err(ComponentError::from_reason(
        &Disconnect::from(error).to_reason(),
    ))
}

/// Returns whether `subject` starts with a literal token. A stream's subjects must, because a
/// leading wildcard would overlap the JetStream API.
fn has_literal_prefix(subject: &str) -> bool {
    !subject.starts_with(['*', '>'])
}

/// Returns the command that creates a stream for `subjects`.
fn create_stream_command(name: &str, subjects: &[String]) -> String {
    let subjects =
        if !subjects.is_empty() && subjects.iter().all(|subject| has_literal_prefix(subject)) {
            subjects.join(",")
        } else {
            "SUBJECTS".to_owned()
        };
    format!("`nats stream add {name} --subjects '{subjects}' --defaults`")
}

/// Returns an error for the first of `subjects` that no subject of the stream overlaps.
fn uncaptured_subject_error(
    name: &str,
    stream: &Value,
    subjects: &[String],
) -> Option<ComponentError> {
    let captured = stream["subjects"].as_array().into_iter().flatten();
    let mut captured: Vec<&str> = captured.filter_map(Value::as_str).collect();
    let is_captured = |subject: &str| captured.iter().any(|filter| overlap(filter, subject));
    let missing = subjects.iter().find(|subject| !is_captured(subject))?;
    let message = format!("stream `{name}` captures {captured:?}, but not {missing:?}");
    captured.push(missing);
    Some(ComponentError::new(message).with_help(format!(
        "change the route's `subject` to one that the stream captures, or run `nats stream edit \
         {name} --subjects '{}'`",
        captured.join(",")
    )))
}

/// Returns the patterns of the subjects that a route publishes to.
fn published_subjects(route: &Route) -> Vec<String> {
    let mut subjects = Vec::new();
    let match_all = route.filters.is_empty().then_some("");
    for filter in route.filters.iter().map(String::as_str).chain(match_all) {
        let subject = published_subject(route, filter);
        subjects.extend((!subjects.contains(&subject)).then_some(subject));
    }
    subjects
}

/// Applies the route's template to one filter of its source. An empty filter matches everything.
fn published_subject(route: &Route, filter: &str) -> String {
    let source = route.source_syntax;
    let [one, rest] = source.wildcards();
    let is_mapped = route.topic_mapping != weida_engine::TopicMapping::default();
    // `TopicSyntax::filter_to` would widen `plant/#` to `>`, because it also matches `plant`.
    let translate = |level: &str| match Some(level) {
        wildcard if wildcard == rest || filter.is_empty() => ">".to_owned(),
        // The `nats-server` mapping turns a dot or an empty level into other tokens.
        _ if is_mapped && (level.is_empty() || level.contains(['.', '%'])) => ">".to_owned(),
        wildcard if wildcard == one => "*".to_owned(),
        _ => source
            .name_to(&NATS, level)
            .unwrap_or_else(|_| "*".to_owned()),
    };
    let mut is_placeholder = false;
    let is_separator = |symbol: char| {
        is_placeholder = symbol == '{' || is_placeholder && symbol != '}';
        symbol == '.' && !is_placeholder
    };
    let mut tokens = Vec::new();
    for segment in route.topic.as_str().split(is_separator) {
        match segment {
            "{topic}" => tokens.extend(source.split(filter).map(translate)),
            _ if Template::is_multi_level(segment) => tokens.push(">".to_owned()),
            _ if segment.contains('{') => tokens.push("*".to_owned()),
            _ => tokens.push(segment.to_owned()),
        }
    }
    if let Some(last) = tokens.iter().position(|token| token == ">") {
        tokens.truncate(last + 1);
    }
    tokens.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_subjects_follow_the_template_and_the_source() {
        for (template, expected) in [
            ("jobs", "jobs"),
            ("{topic}", "plant.*.>"),
            ("in.{topic}.raw", "in.plant.*.>"),
            ("in.hall{1}.temp", "in.*.temp"),
            ("in.{meta.site}.{rest}", "in.*.>"),
        ] {
            let route = Route {
                filters: vec!["plant/+/#".to_owned()],
                source_syntax: &weida_engine::message::names::syntax::MQTT,
                ..Route::new("r".into(), Template::parse(template, &NATS).unwrap())
            };
            assert_eq!(published_subjects(&route), [expected], "{template}");
        }
    }
}
