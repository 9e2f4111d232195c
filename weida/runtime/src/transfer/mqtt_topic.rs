//! Spells an MQTT topic in weida syntax, so that a gateway spells it back unchanged.
//!
//! Each syntax writes its reserved bytes as `%HH`, and adds a `25` after the `%` of text that looks
//! like such an escape sequence. See
//! `docs/guides/templates.md#special-characters-and-missing-values`.

/// The bytes that MQTT reserves, with their codes.
const MQTT_RESERVED: [(&str, &str); 4] = [("/", "2F"), ("+", "2B"), ("#", "23"), ("\0", "00")];
/// The segments that weida reserves, with their codes.
const WILDCARDS: [(&str, &str); 2] = [("*", "2A"), ("#", "23")];

pub(super) fn to_weida(topic: &str) -> String {
    let segments = topic.split('/').map(|level| encode(&decode(level)));
    Vec::from_iter(segments).join(".")
}

fn decode(level: &str) -> String {
    let mut parts = level.split('%');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let code = part.trim_start_matches("25");
        let reserved = MQTT_RESERVED.iter().find(|(_, hex)| code.starts_with(hex));
        match reserved {
            Some((byte, _)) if code == part => text.extend([*byte, &part[2..]]),
            Some(_) => text.extend(["%", &part[2..]]),
            None => text.extend(["%", part]),
        }
    }
    text
}

fn encode(text: &str) -> String {
    for (wildcard, hex) in WILDCARDS {
        if text == wildcard {
            return format!("%{hex}");
        }
        if let Some(rest) = text.strip_prefix('%')
            && rest.trim_start_matches("25") == hex
        {
            return format!("%25{rest}");
        }
    }
    let mut parts = text.split('%');
    let mut segment = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_escape = part.trim_start_matches("25").starts_with("2E");
        segment.extend([if is_escape { "%25" } else { "%" }, part]);
    }
    segment.replace('.', "%2E")
}
