//! Tests of the generated key list, JSON Schema and default file, and of the list of codes.

use std::collections::BTreeSet;
use std::path::Path;

use weida_gateway::config::{default_file, json_schema, keys};
use weida_gateway::registry::adapters;

use crate::common::config::repository_path;

#[test]
fn every_key_is_described_and_the_list_starts_with_broker_name_and_url() {
    let keys = keys(&adapters());
    assert_eq!(
        [&keys[0].path, &keys[1].path],
        ["broker.name", "broker.url"]
    );
    let lacks_description =
        |about: &str| about.starts_with(" Value:") || about.contains(":  Value:");
    let undescribed: Vec<_> = keys
        .iter()
        .filter(|key| lacks_description(&key.description))
        .collect();
    assert!(undescribed.is_empty(), "{undescribed:#?}");
}

#[test]
fn every_default_is_valid_toml_when_uncommented() {
    let file = default_file(&adapters());
    assert!(file.parse::<toml::Table>().unwrap().is_empty());
    let lines: Vec<&str> = file
        .lines()
        .skip(1)
        .filter_map(|line| line.strip_prefix("# "))
        .collect();
    assert!(lines.len() > 100 && lines.contains(&"drain_timeout = \"8s\""));
    for line in lines {
        assert!(line.parse::<toml::Table>().is_ok(), "{line}");
    }
}

#[test]
fn defaults_that_follow_the_memory_are_not_shown_as_fixed() {
    let file = default_file(&adapters());
    assert!(file.contains("# max_filters_total = "));
    for key in ["max_held_bytes", "max_retained", "max_retained_bytes"] {
        assert!(!file.contains(&format!("# {key} = ")), "{key}");
    }
}

#[test]
fn json_schema_has_the_keys_of_every_protocol() {
    let schema = json_schema(&adapters());
    let table = |name: &str| &schema["properties"][name]["items"];
    assert_eq!(
        table("broker")["required"],
        serde_json::json!(["name", "url"])
    );
    assert_eq!(table("broker")["additionalProperties"], false);
    for key in ["password_env", "mqtt", "amqp", "nats", "zmq"] {
        assert!(table("broker")["properties"][key].is_object(), "{key}");
    }
    assert!(table("route")["properties"]["to"]["properties"]["queue"].is_object());
}

/// Collects the string literals of the sources below `folder`, apart from unit tests.
fn collect_literals(folder: &Path, literals: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder)
        .expect("a source folder")
        .flatten()
    {
        let path = entry.path();
        if path.is_dir() {
            collect_literals(&path, literals);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(path).expect("a source file");
            let code = text
                .split("#[cfg(test)]\nmod tests {")
                .next()
                .unwrap_or_default();
            literals.extend(code.split('"').map(str::to_owned));
        }
    }
}

#[test]
fn page_explains_exactly_the_codes_in_use() {
    let is_code = |text: &&str| {
        text.len() == 4 && text.starts_with(['E', 'W']) && text[1..].parse::<u16>().is_ok()
    };
    let mut literals = BTreeSet::new();
    for folder in ["gateway/src", "gateway/login/src"] {
        collect_literals(&repository_path(folder), &mut literals);
    }
    for folder in ["adapters", "adapters/shared"] {
        for member in std::fs::read_dir(repository_path(folder)).unwrap() {
            let sources = member.unwrap().path().join("src");
            if sources.is_dir() {
                collect_literals(&sources, &mut literals);
            }
        }
    }
    let used: Vec<&str> = literals
        .iter()
        .map(String::as_str)
        .filter(is_code)
        .collect();
    let page =
        std::fs::read_to_string(repository_path("docs/reference/configuration/codes.md")).unwrap();
    let rows = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    assert_eq!(rows.filter(is_code).collect::<Vec<_>>(), used);
}
