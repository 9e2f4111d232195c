//! Subjects and queue groups as configuration values.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use weida_engine::config::{invalid, list_help};

use crate::codec::{QueueGroup, Subject, is_filter};

impl<'de> Deserialize<'de> for Subject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        if let Ok(subject) = Self::parse(&text)
            && is_filter(&text)
        {
            return Ok(subject);
        }
        let help = "write tokens without spaces and separate them with dots; `*` matches one \
                    token, and `>` at the end matches the rest, as in \"plant.*.temp\"";
        let message = format!("{text:?} is not a valid NATS subject");
        Err(invalid(
            "E035",
            message,
            list_help(&text).as_deref().unwrap_or(help),
        ))
    }
}

impl Serialize for Subject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl JsonSchema for Subject {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Subject".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        String::json_schema(generator)
    }
}

impl<'de> Deserialize<'de> for QueueGroup {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).map_err(|_| {
            let message = format!("{text:?} is not a valid name for a queue group");
            invalid("E035", message, "write one word without spaces")
        })
    }
}

/// Replaces each token that mixes a wildcard with other characters with `*`. Returns `None` if
/// there is no such token.
pub(super) fn widen_partial_wildcards(subject: &str) -> Option<String> {
    let is_partial = |token: &str| token.len() > 1 && token.contains(['*', '>']);
    let tokens = subject
        .split('.')
        .map(|token| if is_partial(token) { "*" } else { token });
    Some(tokens.collect::<Vec<_>>().join(".")).filter(|widened| widened != subject)
}

/// Translates a filter that uses the wildcards of MQTT or AMQP, or slashes between wildcards.
/// Returns `None` for any other subject.
pub(super) fn translate_other_wildcards(subject: &str) -> Option<String> {
    let is_wildcard = |level: &str| matches!(level, "#" | "+" | "*" | ">");
    let is_other_syntax =
        |token: &str| !matches!(token, "*" | ">") && token.split('/').any(is_wildcard);
    if !subject.split('.').any(is_other_syntax) {
        return None;
    }
    let mut tokens = Vec::new();
    for level in subject.split(['.', '/']).filter(|level| !level.is_empty()) {
        tokens.push(match level {
            "+" => "*",
            "#" => ">",
            other => other,
        });
        // AMQP allows `#` in the middle, which NATS cannot express.
        if matches!(level, "#" | ">") {
            break;
        }
    }
    Some(tokens.join("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_of_other_protocols_are_translated() {
        for (written, corrected) in [
            ("plant/#", Some("plant.>")),
            ("plant.#", Some("plant.>")),
            ("plant.+", Some("plant.*")),
            ("plant/+/temp", Some("plant.*.temp")),
            ("plant/>", Some("plant.>")),
            ("plant.#.temp", Some("plant.>")),
            ("plant.*.>", None),
            ("plant/7.c++.#1", None),
        ] {
            let translated = translate_other_wildcards(written);
            assert_eq!(translated.as_deref(), corrected, "{written}");
        }
    }
}
