//! Sends a test message through a route, and reports its outcome.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, State};
use axum::{Extension, Json};
use data_encoding::HEXLOWER_PERMISSIVE;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::message::form::attach_query;
use weida_engine::message::limits::MAX_CONTENT_TYPE_BYTES;
use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{Envelope, Principal, SessionRef, SourceMode, Topic};

use super::routes::find;
use super::tap::explain_wait;
use crate::admin::access::Caller;
use crate::admin::problem::Problem;
use crate::config::RouteConfig;
use crate::monitor::GatewayState;
use crate::route::tap::{Selector, TapOutcome, TapRecord};

const DEFAULT_WAIT: Duration = Duration::from_secs(5);
/// The longest wait. It must end well within the lifetime of an admin connection.
const MAX_WAIT: Duration = Duration::from_secs(15);
/// The adapter, listener and client ID of a test message.
const SENDER: &str = "admin";

/// A message to publish.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PublishRequest {
    /// Topic, subject or routing key, in the syntax of the route's source.
    topic: String,
    /// Payload as text.
    payload: Option<String>,
    /// Payload in hexadecimal, instead of `payload`.
    payload_hex: Option<String>,
    /// Content type.
    content_type: Option<String>,
    /// Headers, as pairs of name and value.
    #[serde(default)]
    headers: Vec<[String; 2]>,
    /// User to publish as, for routes that use the sender's name.
    user: Option<String>,
    /// How long to wait for the outcome, at most 15. Default: 5.
    wait_seconds: Option<f64>,
}

/// Sends a message through a route as if its source had received it, and returns its outcome. The
/// destination receives a real message. If the outcome is `waiting`, the route keeps the message
/// and keeps trying.
#[utoipa::path(post, path = "/api/v1/routes/{name}/publish", tag = "routes",
    operation_id = "publish_to_route", request_body = PublishRequest,
    params(("name" = String, Path, description = "route name")),
    responses((status = 200, body = TapRecord), (status = 400), (status = 404)))]
pub(in crate::admin) async fn publish(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    body: Result<Json<PublishRequest>, JsonRejection>,
) -> Result<Json<TapRecord>, Problem> {
    let route = find(&state, &name)?;
    let Json(request) = body.map_err(|error| Problem::malformed(error.body_text()))?;
    let wait = request.wait()?;
    let envelope = request.to_envelope(route.config())?;
    let details = json!({
        "route": name, "topic": request.topic, "user": request.user,
        "payload_bytes": envelope.payload.len(),
    });
    caller.audit(&state, "route-publish", details);

    let mut tap = route.tap(Selector::Message(envelope.id), 1);
    let mut source = route.ends().source();
    source.push(Some(0), envelope);
    let mut record = loop {
        let mut acks = Vec::new();
        tokio::select! {
            biased;
            () = source.acks(&mut acks) => {}
            record = tap.next(wait) => break record,
        }
    };
    // Dropping the source withdraws a message that the route has not admitted.
    if source.backlog() > 0 {
        record.outcome = TapOutcome::NotAdmitted;
    } else if record.outcome == TapOutcome::Waiting && route.config().route.is_request {
        record.outcome = TapOutcome::Unconfirmed;
        record.reason = Some(format!("no reply within {wait:?}"));
    }
    explain_wait(&mut record, &route);
    Ok(Json(record))
}

impl PublishRequest {
    fn wait(&self) -> Result<Duration, Problem> {
        let wait = self.wait_seconds.map(Duration::try_from_secs_f64);
        let wait = wait.unwrap_or(Ok(DEFAULT_WAIT)).ok();
        wait.filter(|wait| *wait <= MAX_WAIT)
            .ok_or_else(|| Problem::malformed(format!("the wait must be at most {MAX_WAIT:?}")))
    }

    fn to_envelope(&self, config: &RouteConfig) -> Result<Envelope, Problem> {
        let syntax = config.route.source_syntax;
        let (topic, query) = config.split_query(&self.topic);
        if !config.subscribes_to(topic) {
            let source = &config.source;
            let filters = source.topics.filters.iter().chain(&source.topics.prefixes);
            return Err(Problem::malformed(format!(
                "the route does not read the topic {topic:?}; it reads {:?}",
                filters.collect::<Vec<_>>()
            )));
        }
        if let Err(error) = syntax.name_to(syntax, topic) {
            let detail = format!("invalid topic {topic:?}: {error}");
            return Err(Problem::malformed(detail));
        }
        let payload = match (&self.payload, &self.payload_hex) {
            (text, None) => text.clone().unwrap_or_default().into_bytes(),
            (None, Some(hex)) => HEXLOWER_PERMISSIVE
                .decode(hex.as_bytes())
                .map_err(|error| Problem::malformed(format!("invalid `payload_hex`: {error}")))?,
            (Some(_), Some(_)) => {
                return Err(Problem::malformed(
                    "set `payload` or `payload_hex`, not both",
                ));
            }
        };
        let topic = Topic::new(syntax, topic);
        let mut envelope = Envelope::new(topic, payload.into(), Instant::now());
        // The caller keeps the message, so one that the route never admits is not a loss.
        envelope.source_mode = SourceMode::Redelivers;
        if self.content_type.as_ref().map_or(0, String::len) > MAX_CONTENT_TYPE_BYTES {
            let detail = format!("the content type exceeds {MAX_CONTENT_TYPE_BYTES} bytes");
            return Err(Problem::malformed(detail));
        }
        envelope.content_type = self.content_type.as_deref().map(Into::into);
        attach_query(&mut envelope, query)
            .map_err(|error| Problem::malformed(error.to_string()))?;
        for [name, value] in &self.headers {
            if is_reserved(name, HeaderDirection::Weida) {
                let detail = format!("only the gateway can set the header {name:?}");
                return Err(Problem::malformed(detail));
            }
            let pushed = envelope.headers.push(name, value);
            pushed.map_err(|error| Problem::malformed(error.to_string()))?;
        }
        envelope.session = Some(Arc::new(SessionRef {
            adapter: SENDER,
            listener: SENDER.into(),
            principal: self.user.as_deref().map(Principal::user),
            claims: None,
            client_id: SENDER.into(),
            address: None,
        }));
        Ok(envelope)
    }
}
