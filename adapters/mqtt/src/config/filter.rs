//! Validates the topic filters in a configuration.

use weida_engine::config::{Diagnostics, Location, Section, list_help};
use weida_engine::report;

use super::TopicFilter;

const SYNTAX_HELP: &str =
    "separate levels with `/`, and use `+` for one whole level or a final `#` for all the rest";

/// Parses the filters of a `from` table, and skips invalid and repeated ones.
pub(crate) fn parse_all(texts: &[String], shared: Option<&str>) -> Vec<TopicFilter> {
    let prefix = shared.map_or_else(String::new, |group| format!("$share/{group}/"));
    let mut filters = Vec::new();
    for text in texts {
        let filter = TopicFilter::parse(&format!("{prefix}{text}")).ok();
        filters.extend(filter.filter(|filter| !filters.contains(filter)));
    }
    filters
}

/// Checks the `topic` key of a `from` table, and returns the valid filters.
///
/// `share_help` is the advice for a filter that starts with `$share/`.
pub(crate) fn check_all(
    texts: &[String],
    section: &Section,
    share_help: &str,
    out: &mut Diagnostics,
) -> Vec<String> {
    if texts.is_empty() {
        report!(out, error "E035" at section.value("topic"), "`topic` has no filter";
            help: "add a filter, as in `topic = \"plant/#\"`");
    }
    let mut valid: Vec<String> = Vec::new();
    for (index, text) in texts.iter().enumerate() {
        let location = section.item("topic", index);
        if text.starts_with("$share/") {
            let message = format!("{text:?} is a shared subscription, but `topic` takes a filter");
            out.error("E042", location, message, share_help);
        } else if let Err(error) = TopicFilter::parse(text) {
            let message = format!("{text:?} is not a valid MQTT filter: {error}");
            out.error("E035", location, message, help_for_invalid(text));
        } else if valid.contains(text) {
            let message = format!("{text:?} is listed twice, which has no effect");
            out.warning("W015", location, message, "remove one of them");
        } else {
            warn_of_literal_text(text, &location, out);
            valid.push(text.clone());
        }
    }
    valid
}

/// Returns the advice for a text that is not a filter.
pub(crate) fn help_for_invalid(text: &str) -> String {
    list_help(text).unwrap_or_else(|| match translate_wildcards(text) {
        Some(corrected) => format!("write {corrected:?}: {SYNTAX_HELP}"),
        None => SYNTAX_HELP.to_owned(),
    })
}

/// Warns of a source's filter with a comma, `*` or `>`, which MQTT takes literally.
fn warn_of_literal_text(text: &str, location: &Location, out: &mut Diagnostics) {
    if let Some(help) = list_help(text) {
        report!(out, warning "W022" at location,
            "{text:?} is one filter, because a comma does not separate filters"; help: "{help}");
    } else if text.contains(['*', '>']) && translate_wildcards(text).is_none() {
        let widen = |level| {
            if str::contains(level, ['*', '>']) {
                "+"
            } else {
                level
            }
        };
        let widened = text.split('/').map(widen).collect::<Vec<_>>().join("/");
        report!(out, warning "W022" at location,
            "MQTT matches `*` and `>` in {text:?} literally, and has no wildcard for part of a \
             level";
            help: "write {widened:?} to match the whole level, or list each topic");
    } else {
        warn_of_non_mqtt_wildcards(text, &[], location, out);
    }
}

/// Warns of a filter with wildcards that MQTT takes literally, unless its translation is one of
/// `siblings`. An ACL rule for several protocols lists both.
pub(crate) fn warn_of_non_mqtt_wildcards(
    text: &str,
    siblings: &[String],
    location: &Location,
    out: &mut Diagnostics,
) {
    if let Some(corrected) = translate_wildcards(text).filter(|text| !siblings.contains(text)) {
        report!(out, warning "W022" at location,
            "{text:?} uses another protocol's wildcard, which MQTT matches literally";
            help: "write {corrected:?}: {SYNTAX_HELP}");
    }
}

/// Returns the MQTT form of a filter that uses the wildcards of NATS, AMQP or weida.
fn translate_wildcards(text: &str) -> Option<String> {
    if text == "*" {
        return Some("#".to_owned());
    }
    let wildcard = |token: &str| match token {
        "*" | "+" => Some("+"),
        ">" | "**" | "#" => Some("#"),
        _ => None,
    };
    let mut levels = Vec::new();
    for level in text.split('/') {
        // A dot is an ordinary character, unless it separates a wildcard.
        let tokens = level.split('.');
        if tokens.clone().any(|token| wildcard(token).is_some()) {
            levels.extend(tokens.map(|token| wildcard(token).unwrap_or(token)))
        } else {
            levels.push(level)
        }
    }
    let corrected = levels.join("/");
    (corrected != text && TopicFilter::parse(&corrected).is_ok()).then_some(corrected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_of_other_protocols_are_translated() {
        for (written, corrected) in [
            ("plant.>", "plant/#"),
            ("plant/*", "plant/+"),
            ("plant.*.temp", "plant/+/temp"),
            ("plant.#", "plant/#"),
            ("spBv1.0/*/x", "spBv1.0/+/x"),
            ("*", "#"),
        ] {
            assert_eq!(translate_wildcards(written).as_deref(), Some(corrected));
        }
        for valid in ["plant/+/#", "spBv1.0/#", "a/x*y", "a/>/b", "/orders*"] {
            assert_eq!(translate_wildcards(valid), None, "{valid}");
        }
    }
}
