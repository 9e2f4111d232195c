//! Admin API handlers for the process as a whole: status, configuration, reload, shutdown, log
//! level and identity.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::adapter::{DeniedPeer, HubInfo, SiteInfo};
use weida_engine::config::Diagnostic;

use super::brokers::{BrokerInfo, broker_infos};
use super::listeners::BoundView;
use super::paths::PathView;
use super::reload_warnings::StateBeforeReload;
use super::routes::RouteView;
use crate::admin::access::Caller;
use crate::admin::problem::Problem;
use crate::config::settings::{Change, Setting};
use crate::config::{DefaultKey, Role, defaults, load_text, needs_restart};
use crate::monitor::{
    Alarm, ClusterView, Command, CommandError, DiagnosticSchema, FillLevel, GatewayState,
    RaisedAlarm, ReloadResult, RetirementStatus, StartInfo, UnmatchedTopic,
};
use crate::telemetry::logging;
use crate::telemetry::process_metrics::resident_bytes;

/// Maximum number of sites in the status.
const MAX_SITES: usize = 20;
/// Timeout for a requested reload or configuration check.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);
/// Limits concurrent configuration checks. Each occupies a thread, which can hang on a file system.
static CHECK_PERMITS: Semaphore = Semaphore::const_new(4);
/// Maximum and default lifetime of a temporary log filter.
const LOG_TTL: (Duration, Duration) = (Duration::from_hours(24), Duration::from_mins(10));

/// Status of the gateway.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub(crate) struct Status {
    /// Schema version of this response.
    pub(crate) schema: u32,
    /// `starting`, `standby`, `ready`, `degraded` (ready or a standby, but with an alarm above
    /// `info`), `unready` (see `/readyz` for the reason), `retiring` or `draining`.
    pub(crate) state: String,
    /// `gateway.name`.
    pub(crate) name: String,
    /// Gateway version.
    pub(crate) version: String,
    /// Fingerprint of the gateway's weida key.
    pub(crate) fingerprint: String,
    /// Generation of the active configuration, starting at 1.
    pub(crate) generation: u64,
    /// Hash of the active configuration.
    pub(crate) config_hash: String,
    pub(crate) uptime_seconds: u64,
    /// Active alarms, the most severe first.
    pub(crate) alarms: Vec<Alarm>,
    /// The last 100 alarms, also of earlier runs. The last to be raised comes first.
    pub(crate) recent_alarms: Vec<RaisedAlarm>,
    /// The last 20 starts, newest first.
    pub(crate) recent_starts: Vec<StartInfo>,
    /// Messages that were dropped, expired or evicted since startup, in any part of the gateway.
    pub(crate) lost: u64,
    /// Whether the caller's role allows it only to read.
    pub(crate) read_only: bool,
    /// Whether the caller has presented no credentials, and so gets only states and counters.
    pub(crate) anonymous: bool,
    /// Memory in use, if the operating system reports it.
    pub(crate) memory_bytes: Option<u64>,
    /// `limits.memory_high`, if there is a limit.
    pub(crate) memory_high_bytes: Option<u64>,
    /// 0 normally, 1 above `memory_high`, 2 above `memory_max`.
    pub(crate) memory_pressure: u8,
    /// How full the store is, followed by its parts that have their own limits.
    pub(crate) store_usage: Vec<FillLevel>,
    /// The gateway's place in its cluster, if it is in one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<ClusterView>,
    pub(crate) listeners: Vec<BoundView>,
    pub(crate) brokers: Vec<BrokerInfo>,
    pub(crate) routes: Vec<RouteView>,
    pub(crate) paths: Vec<PathView>,
    /// The number of sites.
    pub(crate) site_count: usize,
    /// The number of sites that are online.
    pub(crate) sites_online: usize,
    /// Up to 20 sites, those that are offline or unhealthy first. `/api/v1/sites` lists all.
    pub(crate) sites: Vec<SiteInfo>,
    /// The gateways to which this one is connected.
    pub(crate) hubs: Vec<HubInfo>,
    /// Recent operations of weida peers that no ACL rule allows.
    pub(crate) denied_peers: Vec<DeniedPeer>,
    /// Up to 100 topics of the last day whose messages no route or subscriber has taken. The latest
    /// of each listener and path come first.
    pub(crate) unmatched_topics: Vec<UnmatchedTopic>,
}

impl Status {
    pub(crate) fn new(state: &GatewayState) -> Self {
        let now = Instant::now();
        let links = state.peers().links();
        let mut sites: Vec<&SiteInfo> = links.sites.iter().collect();
        sites.sort_by_key(|site| (!site.gone, !site.unhealthy, site.online));
        let addresses = state.bound_addresses();
        let alarms = state.alarms();
        let memory = state.config().and_then(|config| config.memory);
        Self {
            schema: 1,
            state: state.overall_state(&alarms).to_owned(),
            name: state.name().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            fingerprint: state.fingerprint_text(),
            generation: state.reloads().generation(),
            config_hash: state.reloads().loaded().settings.hash(),
            uptime_seconds: state.uptime().as_secs(),
            alarms,
            recent_alarms: state.past().alarms(),
            recent_starts: state.past().starts(),
            lost: state.monitor().lost(),
            read_only: false,
            anonymous: false,
            memory_bytes: resident_bytes(),
            memory_high_bytes: memory.map(|limits| limits.high),
            memory_pressure: state.pressure() as u8,
            store_usage: state.fill_levels(),
            cluster: state.cluster(),
            listeners: Vec::from_iter(addresses.iter().map(|bound| BoundView::new(state, bound))),
            brokers: broker_infos(state),
            routes: RouteView::all(state, now),
            paths: PathView::all(state),
            site_count: sites.len(),
            sites_online: sites.iter().filter(|site| site.online).count(),
            sites: sites.into_iter().take(MAX_SITES).cloned().collect(),
            hubs: links.hubs.clone(),
            denied_peers: links.denied.clone(),
            unmatched_topics: state.unmatched_topics(now),
        }
    }
}

/// Returns the status of the gateway, its listeners, brokers and routes.
#[utoipa::path(get, path = "/api/v1/status", tag = "process",
    responses((status = 200, body = Status)))]
pub(in crate::admin) async fn status(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
) -> Json<Status> {
    let mut status = Status {
        read_only: caller.role < Role::Operate,
        anonymous: caller.is_anonymous(),
        ..Status::new(&state)
    };
    if status.anonymous {
        state.hide_private_subjects(&mut status.alarms);
    }
    Json(status)
}

/// The active configuration.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ConfigView {
    generation: u64,
    hash: String,
    /// Explicitly set values, without secrets.
    pub(crate) settings: Vec<Setting>,
    /// Defaults of the keys that are not set, except those derived from other keys.
    defaults: Vec<DefaultKey>,
}

/// Returns the active configuration and the origin of each value.
#[utoipa::path(get, path = "/api/v1/config", tag = "process",
    responses((status = 200, body = ConfigView)))]
pub(in crate::admin) async fn config(State(state): State<Arc<GatewayState>>) -> Json<ConfigView> {
    let loaded = state.reloads().loaded();
    Json(ConfigView {
        generation: state.reloads().generation(),
        hash: loaded.settings.hash(),
        settings: loaded.settings.all().to_vec(),
        defaults: state.config().as_deref().map_or_else(Vec::new, defaults),
    })
}

/// Result of validating a configuration.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct CheckResult {
    /// Whether the configuration is valid.
    good: bool,
    #[schema(value_type = Vec<DiagnosticSchema>)]
    findings: Vec<Diagnostic>,
    /// Differences from the active configuration.
    changes: Vec<Change>,
    /// Changes that require a restart.
    #[schema(value_type = Vec<DiagnosticSchema>)]
    restart: Vec<Diagnostic>,
}

/// Validates the request body as if it replaced the configuration file, without applying it.
#[utoipa::path(post, path = "/api/v1/config:check", tag = "process", operation_id = "check_config",
    request_body(content = String, content_type = "application/toml",
        description = "the configuration, as TOML"),
    responses((status = 200, body = CheckResult), (status = 400), (status = 503)))]
pub(in crate::admin) async fn check(
    State(state): State<Arc<GatewayState>>,
    document: Bytes,
) -> Result<Json<CheckResult>, Problem> {
    let text = String::from_utf8(document.to_vec());
    let text = text.map_err(|_| Problem::malformed("the request body is not valid UTF-8"))?;
    let loaded = state.reloads().loaded();
    let input = loaded.input.clone();
    let Ok(permit) = CHECK_PERMITS.try_acquire() else {
        return Err(Problem::busy(
            "too many configuration checks are in progress; try again later",
        ));
    };
    let checked = tokio::task::spawn_blocking(move || {
        // Hold the permit until the thread finishes, even if the request has timed out.
        let _permit = permit;
        load_text(&input, text)
    });
    let Ok(checked) = tokio::time::timeout(RELOAD_TIMEOUT, checked).await else {
        return Err(Problem::busy(
            "timed out reading a file or directory that the configuration refers to",
        ));
    };
    let checked = checked.map_err(|error| Problem::internal(&error))?;
    Ok(Json(match checked {
        Ok((config, report)) => {
            // Ignore secrets: reporting whether one differs would confirm a guess.
            let [old, new] =
                [&loaded, &config.loaded].map(|loaded| loaded.settings.without_secrets());
            let changes = old.changes(&new);
            CheckResult {
                good: true,
                findings: report.entries().to_vec(),
                restart: needs_restart(&old, &changes).entries().to_vec(),
                changes,
            }
        }
        Err(report) => CheckResult {
            good: false,
            findings: report.entries().to_vec(),
            changes: Vec::new(),
            restart: Vec::new(),
        },
    }))
}

fn command_rejected(error: CommandError) -> Problem {
    Problem::busy(error.to_string())
}

/// The result of a reload that was not rejected.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ReloadResponse {
    #[serde(flatten)]
    pub(crate) result: ReloadResult,
    /// Edits that have no effect because a variable overrides them, and state that is left behind.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

/// Reloads the configuration, like SIGHUP, and waits for the result.
#[utoipa::path(post, path = "/api/v1/reload", tag = "process",
    responses((status = 200, body = ReloadResponse),
        (status = 409, description = "the configuration was rejected; nothing changed"),
        (status = 503)))]
pub(in crate::admin) async fn reload(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<ReloadResponse>, Problem> {
    let before = StateBeforeReload::new(&state);
    let (reply_tx, reply_rx) = oneshot::channel();
    state
        .commands()
        .send(Command::Reload(reply_tx))
        .map_err(command_rejected)?;
    caller.audit(&state, "reload-asked", json!({}));
    let result = tokio::time::timeout(RELOAD_TIMEOUT, reply_rx).await;
    let result = result.ok().and_then(Result::ok);
    match result {
        Some(ReloadResult::Rejected { findings, .. }) => {
            let title = "configuration rejected; the previous one remains active";
            Err(Problem::new(StatusCode::CONFLICT, "rejected", title).with_errors(findings))
        }
        Some(result) => Ok(Json(ReloadResponse {
            result,
            warnings: before.warnings(&state),
        })),
        None => Err(Problem::busy(
            "the reload is still in progress; see the log for the result",
        )),
    }
}

/// Drain options.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DrainRequest {
    /// Drain timeout, for example `8s`. Default: `gateway.drain_timeout`.
    timeout: Option<String>,
}

/// Confirmation that a request was accepted.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Accepted {
    accepted: bool,
}

/// Drains in-flight messages and shuts the gateway down.
#[utoipa::path(post, path = "/api/v1/drain", tag = "process",
    request_body(content = Option<DrainRequest>),
    responses((status = 202, body = Accepted), (status = 400), (status = 503)))]
pub(in crate::admin) async fn drain(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    body: Bytes,
) -> Result<(StatusCode, Json<Accepted>), Problem> {
    let drain: DrainRequest = if body.is_empty() {
        DrainRequest::default()
    } else {
        serde_json::from_slice(&body).map_err(|error| Problem::malformed(error.to_string()))?
    };
    let timeout = drain.timeout.as_deref().map(parse_duration).transpose()?;
    state
        .commands()
        .send(Command::Drain { timeout })
        .map_err(command_rejected)?;
    caller.audit(&state, "drain", json!({ "timeout": drain.timeout }));
    Ok((StatusCode::ACCEPTED, Json(Accepted { accepted: true })))
}

/// Makes the gateway leave its work to other gateways and deliver the messages that it holds. This
/// lasts until the process ends.
#[utoipa::path(post, path = "/api/v1/retire", tag = "process",
    responses((status = 202, body = RetirementStatus), (status = 503)))]
pub(in crate::admin) async fn retire(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
) -> Result<(StatusCode, Json<RetirementStatus>), Problem> {
    if !state.retire() {
        return Err(Problem::busy(
            "the gateway is starting or is a standby; retire it when it runs its routes",
        ));
    }
    caller.audit(&state, "retire", json!({}));
    Ok((StatusCode::ACCEPTED, Json(state.retirement())))
}

/// Returns the work that a retiring gateway has left.
#[utoipa::path(get, path = "/api/v1/retire", tag = "process",
    responses((status = 200, body = RetirementStatus)))]
pub(in crate::admin) async fn retirement(
    State(state): State<Arc<GatewayState>>,
) -> Json<RetirementStatus> {
    Json(state.retirement())
}

/// Parses a duration of at most one day.
fn parse_duration(text: &str) -> Result<Duration, Problem> {
    let parsed = weida_engine::config::parse_duration(text);
    let parsed = parsed.map_err(|error| Problem::malformed(format!("{text:?}: {error}")))?;
    if parsed <= LOG_TTL.0 {
        Ok(parsed)
    } else {
        Err(Problem::malformed(format!(
            "{text:?} exceeds the maximum of one day"
        )))
    }
}

/// A temporary log filter.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct LogLevel {
    /// A level or a per-target filter, for example `info,weida_engine=debug`.
    filter: String,
    /// Time until the configured filter is restored. Default: `10m`. Maximum: one day.
    ttl: Option<String>,
}

/// The active log filter.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct LogLevelSet {
    filter: String,
    ttl_seconds: u64,
}

/// Changes the log filter temporarily.
#[utoipa::path(put, path = "/api/v1/loglevel", tag = "process", operation_id = "set_log_level",
    request_body = LogLevel, responses((status = 200, body = LogLevelSet), (status = 400)))]
pub(in crate::admin) async fn log_level(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    body: Result<Json<LogLevel>, axum::extract::rejection::JsonRejection>,
) -> Result<Json<LogLevelSet>, Problem> {
    let Json(LogLevel { filter, ttl }) =
        body.map_err(|error| Problem::malformed(error.body_text()))?;
    let ttl = ttl
        .as_deref()
        .map(parse_duration)
        .transpose()?
        .unwrap_or(LOG_TTL.1);
    logging::override_for(&filter, ttl).map_err(|error| Problem::malformed(error.to_string()))?;
    caller.audit(
        &state,
        "loglevel",
        json!({ "filter": filter, "ttl_seconds": ttl.as_secs() }),
    );
    Ok(Json(LogLevelSet {
        filter,
        ttl_seconds: ttl.as_secs(),
    }))
}

/// The gateway's weida identity.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct IdentityView {
    /// Fingerprint of the active key, followed by that of the next key if a rotation is pending.
    fingerprints: Vec<String>,
    /// Expiry of the active certificate.
    expires: Option<String>,
    /// The gateway switches to the next key at its first start after this time.
    next_from: Option<String>,
}

/// Returns the gateway's weida identity.
#[utoipa::path(get, path = "/api/v1/identity", tag = "process",
    responses((status = 200, body = IdentityView)))]
pub(in crate::admin) async fn identity(
    State(state): State<Arc<GatewayState>>,
) -> Json<IdentityView> {
    let fingerprint = state.fingerprint();
    let expiry = state.identity_expiry();
    // `identity rotate` writes the next key while the process runs.
    let next = tokio::task::spawn_blocking(move || state.next_key()).await;
    let (next_key, activation) = next.ok().flatten().unzip();
    let keys = fingerprint.into_iter().chain(next_key);
    let format_time = |at| humantime::format_rfc3339_seconds(at).to_string();
    Json(IdentityView {
        fingerprints: keys.map(|key| key.to_string()).collect(),
        expires: expiry.map(format_time),
        next_from: activation.map(format_time),
    })
}
