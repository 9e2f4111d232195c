//! The description of the API against what is answered.

use std::path::Path;

use serde_json::Value;
use tokio::time::Instant;
use weida_bridge::TurnedAway;
use weida_bridge::metrics::RefusedOp;

use super::operators::exchange;
use super::*;
use crate::config::{AuditSettings, AuditTo};
use crate::telemetry::audit::Audit;
use crate::telemetry::logging;
use crate::topology::PeerConnection;
use crate::topology::state::{Order, Reloaded};

/// What a schema of the description says of a value; the place of the first that does not fit.
fn fits(document: &Value, schema: &Value, value: &Value, at: &str) -> Result<(), String> {
    if let Some(name) = schema["$ref"].as_str() {
        let found = document.pointer(name.trim_start_matches('#'));
        let found = found.ok_or_else(|| format!("{at}: unresolved reference {name}"))?;
        return fits(document, found, value, at);
    }
    for part in schema["allOf"].as_array().into_iter().flatten() {
        fits(document, part, value, at)?;
    }
    for word in ["oneOf", "anyOf"] {
        if let Some(parts) = schema[word].as_array() {
            let any = parts
                .iter()
                .any(|part| fits(document, part, value, at).is_ok());
            any.then_some(())
                .ok_or_else(|| format!("{at}: {value} matches no alternative"))?;
        }
    }
    if let Some(words) = schema["enum"].as_array()
        && !words.contains(value)
    {
        return Err(format!("{at}: {value} is not one of {words:?}"));
    }
    let is = |word: &str| match word {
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
        Value::String(word) => vec![word],
        Value::Array(words) => words.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    if !kinds.is_empty() && !kinds.iter().any(|word| is(word)) {
        return Err(format!("{at}: {value} is not of type {kinds:?}"));
    }
    if let Some(fields) = value.as_object() {
        for required in schema["required"].as_array().into_iter().flatten() {
            let name = required.as_str().unwrap_or_default();
            if !fields.contains_key(name) {
                return Err(format!("{at}: {name} is missing"));
            }
        }
        for (name, value) in fields {
            let at = format!("{at}.{name}");
            match schema["properties"].get(name) {
                Some(schema) => fits(document, schema, value, &at)?,
                None if schema["additionalProperties"].is_object() => {
                    fits(document, &schema["additionalProperties"], value, &at)?;
                }
                None if schema["properties"].is_object() => {
                    return Err(format!("{at}: not described"));
                }
                None => {}
            }
        }
    }
    for (number, item) in value.as_array().into_iter().flatten().enumerate() {
        fits(document, &schema["items"], item, &format!("{at}[{number}]"))?;
    }
    Ok(())
}

/// A process that has one of everything.
async fn busy(folder: &Path) -> Arc<State> {
    let state = letters::with_letters([b"a", b"b", b"c"]).await;
    let (_, broker) = open_components(&state);
    broker.set_rtt(Duration::from_millis(1));
    state.set_ready();
    state.reloads().looked(false);
    state.peers().set(|| vec![PeerConnection::default()]);
    let audit = AuditSettings {
        to: AuditTo::File(folder.join("audit")),
        rotate_bytes: 1 << 20,
        keep: 1,
    };
    state.set_audit(Audit::open(&audit).unwrap());
    state.turned_away(&TurnedAway::new("devices", RefusedOp::Connect, "limit"));
    state.audit().close();
    for second in 0..3 {
        state.look(Instant::now() + Duration::from_secs(second));
    }
    state
}

/// Path and body of a request that is done.
fn good(path: &str) -> (String, &'static str) {
    let name = match path.split('/').nth(3).unwrap_or_default() {
        "routes" => "up",
        "listeners" => "devices",
        "brokers" => "b",
        "sessions" => "7",
        _ => "up.0",
    };
    let (query, body) = match path.trim_start_matches("/api/v1/") {
        "routes/{name}:test" => ("", r#"{"topic":"plant/a"}"#),
        "routes/{name}:replay" => ("?since=5m", ""),
        "deadletters:replay" | "deadletters:discard" => ("?route=up", ""),
        "deadletters/{id}" => ("?payload=1", ""),
        "loglevel" => ("", r#"{"filter":"off"}"#),
        "config:check" => ("", "nonsense = 1"),
        _ => ("", ""),
    };
    (
        path.replace("{name}", name).replace("{id}", name) + query,
        body,
    )
}

/// Every page that the description names answers as it says: when it is done, with something in its list, and when it is not.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_32_live_answers_fit_the_description() {
    let filter = config::parse_log_filter("off").unwrap();
    logging::start(filter, config::LogFormat::Text, &[]).unwrap();

    let bearer = "authorization: Bearer secret\r\n";
    let server = Admin::start(&admin(Some("secret"), false), state()).unwrap();
    let (_, body) = get(server.address(), "/api/v1/openapi.json", bearer);
    let document: Value = serde_json::from_str(&body).unwrap();
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));
    let (mut seen, mut main_loops) = (0, tokio::task::JoinSet::new());
    let paths = document["paths"].as_object().unwrap().iter();
    // That one goes on until its reader leaves.
    for (path, methods) in paths.filter(|(path, _)| *path != "/api/v1/events") {
        for (method, operation) in methods.as_object().unwrap() {
            // Of its own: some of them take away what others show.
            let folder = tempfile::tempdir().unwrap();
            let state = busy(folder.path()).await;
            let mut orders = state.orders().take().unwrap();
            main_loops.spawn(async move {
                if let Some(Order::Reload(asker)) = orders.recv().await {
                    let changes = config().loaded.settings.changes(&Default::default());
                    asker
                        .send(Reloaded::Applied {
                            generation: 2,
                            changes,
                        })
                        .unwrap();
                }
            });
            let server = Admin::start(&admin(Some("secret"), false), state).unwrap();
            let method = method.to_ascii_uppercase();
            let ask = |asked: &str, body: &str| {
                let stream = TcpStream::connect(server.address()).unwrap();
                let (code, head, answer) = exchange(stream, &method, asked, bearer, body);
                let content = operation["responses"][code.to_string()]["content"].as_object();
                let content = content.unwrap_or_else(|| panic!("{method} {path}: {code}"));
                let (kind, content) = content.iter().next().unwrap();
                assert!(head.contains(kind.as_str()), "{method} {path}: {head}");
                if kind.contains("json") {
                    let fitted = fits(&document, &content["schema"], &answer, "");
                    fitted.unwrap_or_else(|why| panic!("{method} {path}{why}"));
                }
                (code, answer)
            };
            let (asked, body) = good(path);
            let (code, answer) = ask(&asked, body);
            assert!(code < 300, "{method} {path}: {answer}");
            assert_ne!(answer["items"], Value::Array(Vec::new()), "{path}");
            ask(&path.replace(['{', '}'], ""), "");
            seen += 1;
        }
    }
    assert!(seen >= 30, "{seen}");
}
