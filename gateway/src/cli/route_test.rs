//! `routes test`: shows how a route would handle a message, or compares that with a file of tests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weida_net::percent_encode;

use super::admin_client::{AdminClient, report_problem};
use super::http::Method;
use super::publish::{MAX_PAYLOAD_BYTES, MessageArgs, read_payload};
use super::tap_record::describe_test;
use super::{Exit, GlobalArgs, config_input, terminal};
use crate::admin::problem::Problem;
use crate::admin::{TestMessage, TestResult};
use crate::config::{Config, load_offline};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Route name.
    #[arg(required_unless_present = "file")]
    name: Option<String>,
    /// Topic, subject or routing key of the message at the source.
    #[arg(long, short, value_name = "TOPIC", required_unless_present = "file")]
    topic: Option<String>,
    #[command(flatten)]
    content: MessageArgs,
    /// Test the active configuration of the running gateway instead of the file. --url implies this.
    #[arg(long, conflicts_with = "file")]
    pub(super) running: bool,
    /// Print JSON, with the value of each expression.
    #[arg(long, conflicts_with = "file")]
    json: bool,
    /// TOML file of inputs and expected outputs to test against the configuration file.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["name", "topic", "message", "payload", "content_type", "header", "user"]
    )]
    file: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TestFile {
    test: Vec<TestCase>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TestCase {
    name: Option<String>,
    route: String,
    input: Input,
    /// The messages that the route sends. `None` accepts any.
    output: Option<Vec<Output>>,
    result: Option<String>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Input {
    topic: String,
    payload: Option<String>,
    payload_hex: Option<String>,
    content_type: Option<String>,
    #[serde(default, skip_serializing)]
    headers: BTreeMap<String, String>,
    user: Option<String>,
    received_at: Option<String>,
}

/// The fields of a sent message that a test compares.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Output {
    topic: Option<String>,
    payload: Option<String>,
    payload_hex: Option<String>,
    content_type: Option<String>,
    headers: Option<BTreeMap<String, String>>,
    ordering_key: Option<String>,
}

impl Arguments {
    fn message(&self) -> Result<Value, Exit> {
        let content = &self.content;
        let file = content.payload.as_deref();
        let size = file
            .and_then(|file| file.metadata().ok())
            .map(|file| file.len());
        let large_size = size.filter(|size| *size > MAX_PAYLOAD_BYTES);
        let payload = if large_size.is_some() {
            terminal::note("the file is too large to send; testing with zero bytes of its size");
            None
        } else {
            file.map(read_payload).transpose()?
        };
        Ok(json!({
            "topic": self.topic,
            "payload": content.message,
            "payload_hex": payload.map(|bytes| HEXLOWER.encode(&bytes)),
            "payload_bytes": large_size.unwrap_or(0),
            "content_type": content.content_type,
            "meta": content.header,
            "user": content.user,
        }))
    }
}

/// Tests one message against the active configuration of a running gateway.
pub(super) fn run_online(client: &AdminClient, arguments: &Arguments) -> Result<Exit, Exit> {
    if arguments.file.is_some() {
        return Err(terminal::usage(
            "--file tests a configuration file: remove --url",
        ));
    }
    terminal::note(format!(
        "testing the running gateway at {}",
        client.endpoint()
    ));
    let name = percent_encode(arguments.name.as_deref().unwrap_or_default());
    let body = arguments.message()?.to_string();
    let result = client.call(Method::Post(&body), &format!("/api/v1/routes/{name}:test"))?;
    Ok(print_result(&result, arguments.json))
}

/// Tests one message or a file against the configuration file.
pub(super) fn run_offline(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let input = config_input(global.running_config_file());
    let used = ["route.", "broker.", "listener."];
    let config = load_offline(&input, &[".protobuf.", ".lookup."], &used);
    let config = config.map_err(|errors| terminal::invalid(&errors))?;
    terminal::note(format!("testing the file {}", input.file.display()));
    if let Some(file) = &arguments.file {
        return run_file(&config, file);
    }
    let result = evaluate(
        &config,
        arguments.name.as_deref().unwrap_or_default(),
        arguments.message()?,
        false,
    );
    Ok(print_result(
        &result.map_err(|problem| report_problem(&problem))?,
        arguments.json,
    ))
}

fn print_result(result: &TestResult, as_json: bool) -> Exit {
    terminal::out(if as_json {
        format!("{:#}", json!(result))
    } else {
        describe_test(result)
    });
    if result.result == "sent" {
        Exit::Success
    } else {
        Exit::Failed
    }
}

/// Returns what the admin API would return for a message. See [`TestMessage::is_exact`].
fn evaluate(
    config: &Config,
    name: &str,
    message: Value,
    is_exact: bool,
) -> Result<TestResult, Problem> {
    let mut routes = config.routes.iter().chain(&config.disabled_routes);
    let route = routes.find(|route| route.route.name.as_str() == name);
    let route = route.ok_or_else(|| Problem::unknown("route", name))?;
    let message = TestMessage::deserialize(message);
    let mut message = message.map_err(|error| Problem::malformed(error.to_string()))?;
    message.is_exact = is_exact;
    message.run(route, &config.routes)
}

fn run_file(config: &Config, file: &Path) -> Result<Exit, Exit> {
    let invalid =
        |error: &dyn std::fmt::Display| terminal::usage(format!("{}: {error}", file.display()));
    let text = weida_engine::config::files::read_text(file).map_err(|error| invalid(&error))?;
    let tests = toml::from_str::<TestFile>(&text)
        .map_err(|error| invalid(&error))?
        .test;
    if tests.is_empty() {
        return Err(invalid(&"it has no `[[test]]`"));
    }
    let mut failed = 0;
    for (number, test) in (1..).zip(&tests) {
        let differences = test.run(config);
        let verdict = if differences.is_empty() {
            "ok    "
        } else {
            "FAILED"
        };
        let name = test
            .name
            .clone()
            .unwrap_or_else(|| format!("test {number}"));
        let details = String::from_iter(differences.iter().map(|line| format!("\n  {line}")));
        terminal::out(format!("{verdict} {}: {name}{details}", test.route));
        if !differences.is_empty() {
            failed += 1;
        }
    }
    terminal::out(format!("{} passed, {failed} failed", tests.len() - failed));
    Ok(if failed == 0 {
        Exit::Success
    } else {
        Exit::Failed
    })
}

/// Returns the lines that show an expected and an actual value.
fn difference(field: &str, expected: &Value, actual: &Value) -> [String; 3] {
    [
        field.to_owned(),
        format!("- {expected}"),
        format!("+ {actual}"),
    ]
}

impl TestCase {
    /// Returns the lines that describe how the route differs from the test.
    fn run(&self, config: &Config) -> Vec<String> {
        let mut input = json!(self.input);
        input["meta"] = json!(Vec::from_iter(&self.input.headers));
        let result = match evaluate(config, &self.route, input, true) {
            Ok(result) => result,
            Err(problem) => return vec![problem.detail.unwrap_or_default()],
        };
        let expected = match (&self.result, self.output.as_deref()) {
            (Some(result), _) => result.as_str(),
            (None, Some([])) => "filtered",
            (None, Some(_)) => "sent",
            (None, None) => return vec!["the test needs `output` or `result`".to_owned()],
        };
        let mut lines = Vec::new();
        if result.result != expected {
            lines.extend(difference(
                "result",
                &json!(expected),
                &json!(result.result),
            ));
            lines.extend(result.reason.map(|reason| format!("  {reason}")));
            return lines;
        }
        let Some(outputs) = &self.output else {
            return lines;
        };
        let messages = match &result.parts[..] {
            [] => std::slice::from_ref(&result),
            parts => parts,
        };
        let sent = Vec::from_iter(messages.iter().filter(|message| message.result == "sent"));
        if sent.len() != outputs.len() {
            lines.extend(difference(
                "number of outputs",
                &json!(outputs.len()),
                &json!(sent.len()),
            ));
        }
        for (number, (output, sent)) in (1..).zip(outputs.iter().zip(sent)) {
            for (field, expected, actual) in output.fields(sent, &self.input) {
                if expected != actual {
                    lines.extend(difference(
                        &format!("output {number}: {field}"),
                        &expected,
                        &actual,
                    ));
                }
            }
        }
        lines
    }
}

/// Returns a payload that is given as text or in hexadecimal.
fn bytes(text: Option<&str>, hex: Option<&str>) -> Option<Vec<u8>> {
    match text {
        Some(text) => Some(text.as_bytes().to_vec()),
        None => HEXLOWER.decode(hex?.to_lowercase().as_bytes()).ok(),
    }
}

impl Output {
    /// Returns the name, the expected value and the value in `sent` of each field that is given.
    fn fields(&self, sent: &TestResult, input: &Input) -> Vec<(&'static str, Value, Value)> {
        // A result has no payload if the route leaves it unchanged.
        let payload = bytes(sent.payload.as_deref(), sent.payload_hex.as_deref())
            .or_else(|| bytes(input.payload.as_deref(), input.payload_hex.as_deref()))
            .unwrap_or_default();
        // Objects and arrays are equal whatever their spacing and the order of their keys.
        let parse = |text: &str| {
            let json = serde_json::from_str::<Value>(text).ok();
            json.filter(|json| json.is_object() || json.is_array())
                .unwrap_or_else(|| text.into())
        };
        let headers = sent.meta.iter().rev().cloned();
        let hex = self.payload_hex.as_deref().map(str::to_lowercase);
        let fields = [
            ("topic", json!(self.topic), json!(sent.name)),
            (
                "payload",
                json!(self.payload.as_deref().map(parse)),
                parse(&String::from_utf8_lossy(&payload)),
            ),
            ("payload_hex", json!(hex), HEXLOWER.encode(&payload).into()),
            (
                "content_type",
                json!(self.content_type),
                json!(sent.content_type),
            ),
            (
                "headers",
                json!(self.headers),
                json!(headers.collect::<BTreeMap<_, _>>()),
            ),
            (
                "ordering_key",
                json!(self.ordering_key),
                json!(sent.ordering_key),
            ),
        ];
        fields
            .into_iter()
            .filter(|(_, expected, _)| !expected.is_null())
            .collect()
    }
}
