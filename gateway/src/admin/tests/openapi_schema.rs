//! Validates live responses against the OpenAPI description.

use std::collections::HashSet;
use std::error::Error;
use std::path::Path;

use serde_json::Value;
use tokio::time::Instant;
use weida_engine::adapter::{
    DeniedPeer, HubInfo, Links, PeerConnection, QueueControl, QueueInfo, SiteInfo, UnknownKey,
};
use weida_engine::engine::RouteStore as _;
use weida_engine::metrics::RefusedOp;
use weida_engine::{Envelope, MemoryStore, Rejection, Topic, WEIDA};

use super::operators::send_request;
use super::*;
use crate::config::{AuditDestination, AuditSettings};
use crate::monitor::{Command, ReloadResult};
use crate::telemetry::audit::AuditLog;
use crate::telemetry::logging;
use crate::topology::{Topology, TopologyContext};

/// Validates `value` against `schema`. The error names the path of the first mismatch.
fn validate(
    document: &Value,
    schema: &Value,
    value: &Value,
    path: &str,
) -> Result<(), Box<dyn Error>> {
    if let Some(name) = schema["$ref"].as_str() {
        let found = document.pointer(name.trim_start_matches('#'));
        let found = found.ok_or_else(|| format!("{path}: unresolved reference {name}"))?;
        return validate(document, found, value, path);
    }
    let parts = schema["allOf"].as_array().map_or(&[][..], Vec::as_slice);
    for part in parts {
        // A struct's own fields are one part, and the others belong to the type that it flattens.
        let is_own = |name: &str| {
            parts
                .iter()
                .any(|part| part["properties"][name].is_object())
        };
        let mut share = value.clone();
        if let Some(fields) = share.as_object_mut() {
            fields.retain(|name, _| is_own(name) == part["properties"].is_object());
        }
        validate(document, part, &share, path)?;
    }
    for keyword in ["oneOf", "anyOf"] {
        if let Some(parts) = schema[keyword].as_array() {
            let any = parts
                .iter()
                .any(|part| validate(document, part, value, path).is_ok());
            any.then_some(())
                .ok_or_else(|| format!("{path}: {value} matches no alternative"))?;
        }
    }
    if let Some(allowed) = schema["enum"].as_array()
        && !allowed.contains(value)
    {
        return Err(format!("{path}: {value} is not one of {allowed:?}").into());
    }
    let has_type = |name: &str| match name {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_u64() || value.is_i64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        _ => false,
    };
    let kinds: Vec<&str> = match &schema["type"] {
        Value::String(name) => vec![name],
        Value::Array(allowed) => allowed.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    if !kinds.is_empty() && !kinds.iter().any(|name| has_type(name)) {
        return Err(format!("{path}: {value} is not of type {kinds:?}").into());
    }
    if let Some(fields) = value.as_object() {
        for required in schema["required"].as_array().into_iter().flatten() {
            let name = required.as_str().unwrap_or_default();
            if !fields.contains_key(name) {
                return Err(format!("{path}: {name} is missing").into());
            }
        }
        for (name, value) in fields {
            let path = format!("{path}.{name}");
            match schema["properties"].get(name) {
                Some(schema) => validate(document, schema, value, &path)?,
                None if schema["additionalProperties"].is_object() => {
                    validate(document, &schema["additionalProperties"], value, &path)?;
                }
                None if schema["properties"].is_object() => {
                    return Err(format!("{path}: not described").into());
                }
                None => {}
            }
        }
    }
    for (number, item) in value.as_array().into_iter().flatten().enumerate() {
        validate(
            document,
            &schema["items"],
            item,
            &format!("{path}[{number}]"),
        )?;
    }
    Ok(())
}

/// Returns a gateway state with at least one of every resource.
async fn populated_state(folder: &Path) -> Arc<GatewayState> {
    let state = dead_letter::with_dead_letters([b"a", b"b", b"c"]).await;
    let (_, broker) = open_components(&state);
    broker.set_rtt(Duration::from_millis(1));
    state.set_started();
    let clients = "user:eve".parse().unwrap();
    state.bans().add(clients, None, None).await.unwrap();
    state
        .reloads()
        .record_file_check(Some("tls.key is empty".to_owned()));
    state.peers().set(|| vec![PeerConnection::default()]);
    state.peers().set_links(Links {
        sites: vec![SiteInfo::default()],
        hubs: vec![HubInfo::default()],
        denied: vec![DeniedPeer::default()],
        unknown: vec![UnknownKey::default()],
    });
    let audit = AuditSettings {
        to: AuditDestination::File(folder.join("audit")),
        rotate_bytes: 1 << 20,
        keep: 1,
    };
    state.set_audit(AuditLog::open(&audit).unwrap());
    state.record_rejection(&Rejection::new("devices", RefusedOp::Connect, "limit"));
    state.audit().close_and_wait();
    for second in 0..3 {
        state.sample(Instant::now() + Duration::from_secs(second));
    }
    state
}

/// Gives `state` an orphaned spool named `old`, for as long as the returned topology lives.
async fn add_orphaned_spool(state: &Arc<GatewayState>) -> Topology {
    let store = Arc::new(MemoryStore::new(u64::MAX, u64::MAX));
    let load = || Persistence::load(store.clone(), CancellationToken::new());
    let message = Envelope::new(Topic::new(&WEIDA, "t"), "x".into(), Instant::now());
    let spool = load().await.unwrap().route(&"old".into());
    spool.append(vec![(0, Arc::new(message))]).await.unwrap();
    let cx = TopologyContext {
        process: Arc::default(),
        state: Arc::clone(state),
        persistence: Some(Arc::new(load().await.unwrap())),
        tracer: Arc::default(),
        inherited: Default::default(),
        failed: CancellationToken::new(),
    };
    Topology::new(&config(), cx)
}

struct EmptyQueue;

impl QueueControl for EmptyQueue {
    fn describe(&self) -> Vec<QueueInfo> {
        vec![QueueInfo::default()]
    }

    fn purge(&self, path: &str, _before: u64) -> Option<usize> {
        (path == "/jobs").then_some(0)
    }

    fn delete(&self, path: &str) -> Option<usize> {
        self.purge(path, u64::MAX)
    }
}

/// Returns the path and body of a successful request to an endpoint.
fn valid_request(path: &str) -> (String, &'static str) {
    let name = match path.split('/').nth(3).unwrap_or_default() {
        "routes" => "up",
        "listeners" => "devices",
        "brokers" => "b",
        "sessions" => "7",
        "spools" => "old",
        _ => "up.0",
    };
    let (query, body) = match path.trim_start_matches("/api/v1/") {
        "routes/{name}:test" => ("", r#"{"topic":"plant/a"}"#),
        "routes/{name}/publish" => ("", r#"{"topic":"plant/a","wait_seconds":0}"#),
        "deadletters:replay" | "deadletters:discard" => ("?route=up", ""),
        "deadletters/{id}" => ("?payload=1", ""),
        "spools/{name}:move" => ("?to=up", ""),
        "bans" | "sessions:disconnect" => ("?clients=user:eve", r#"{"clients":"user:eve"}"#),
        "sessions:purge" => ("?principal=user:eve", ""),
        "queues:purge" | "queues:delete" => ("?path=/jobs", ""),
        "loglevel" => ("", r#"{"filter":"off"}"#),
        "config:check" => ("", "nonsense = 1"),
        _ => ("", ""),
    };
    (
        path.replace("{name}", name).replace("{id}", name) + query,
        body,
    )
}

/// Checks every documented endpoint, with a successful request (non-empty for lists) and a failing
/// one.
#[tokio::test(flavor = "multi_thread")]
async fn responses_match_the_openapi_description() {
    let filter = config::parse_log_filter("off").unwrap();
    logging::start(filter, config::LogFormat::Text, &[]).unwrap();

    let bearer = "authorization: Bearer secret\r\n";
    let server = AdminServer::start(&admin_config(Some("secret"), false), state()).unwrap();
    let (_, body) = get(server.address(), "/api/v1/openapi.json", bearer);
    let document: Value = serde_json::from_str(&body).unwrap();
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));
    let mut ids = HashSet::new();
    let mut main_loops = tokio::task::JoinSet::new();
    let paths = document["paths"].as_object().unwrap().iter();
    // These streams never end by themselves.
    let streams = ["/api/v1/events", "/api/v1/routes/{name}/tap"];
    for (path, methods) in paths.filter(|(path, _)| !streams.contains(&path.as_str())) {
        for (method, operation) in methods.as_object().unwrap() {
            // Use a new state for each operation, because some delete what others list.
            let folder = tempfile::tempdir().unwrap();
            let state = populated_state(folder.path()).await;
            let _topology = if path.contains("spools") || path.ends_with("retire") {
                Some(add_orphaned_spool(&state).await)
            } else {
                None
            };
            let queue: Arc<dyn QueueControl> = Arc::new(EmptyQueue);
            state.queues().set(vec![Arc::downgrade(&queue)]);
            let mut commands = state.commands().take_receiver().unwrap();
            main_loops.spawn(async move {
                if let Some(Command::Reload(reply)) = commands.recv().await {
                    let changes = config().loaded.settings.changes(&Default::default());
                    reply
                        .send(ReloadResult::Applied {
                            generation: 2,
                            changes,
                        })
                        .unwrap();
                }
            });
            let server = AdminServer::start(&admin_config(Some("secret"), false), state).unwrap();
            let method = method.to_ascii_uppercase();
            let send = |target: &str, body: &str| {
                let stream = TcpStream::connect(server.address()).unwrap();
                let (code, head, json) = send_request(stream, &method, target, bearer, body);
                let content = operation["responses"][code.to_string()]["content"].as_object();
                let content = content.unwrap_or_else(|| panic!("{method} {path}: {code}"));
                let found = content
                    .iter()
                    .find(|(kind, _)| head.contains(kind.as_str()));
                let (kind, content) = found.unwrap_or_else(|| panic!("{method} {path}: {head}"));
                if kind.contains("json") {
                    let result = validate(&document, &content["schema"], &json, "");
                    result.unwrap_or_else(|mismatch| panic!("{method} {path}{mismatch}"));
                }
                (code, json)
            };
            let (target, body) = valid_request(path);
            let (code, json) = send(&target, body);
            assert!(code < 300, "{method} {path}: {json}");
            assert_ne!(json["items"], Value::Array(Vec::new()), "{path}");
            send(&path.replace(['{', '}'], ""), "");
            let id = &operation["operationId"];
            assert!(ids.insert(id), "duplicate operation ID {id}");
        }
    }
    assert!(ids.len() >= 30, "{ids:?}");
}
