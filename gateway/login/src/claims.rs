//! Builds an identity from the claims of a token or of a callout response.

use serde_json::{Map, Value};
use weida_bridge::access::auth::Identity;

/// The most claims that an identity keeps.
const MAX_CLAIMS: usize = 64;

/// The longest user name, claim name or claim value, in bytes.
const MAX_TEXT_BYTES: usize = 256;

/// Returns the identity `user:NAME`, or `None` if the name is empty, too long or not printable.
///
/// The identity keeps strings, numbers and booleans. A member of an object is named `OUTER.INNER`.
/// Omitting a claim is safe, because an ACL pattern with an unknown claim allows nothing.
pub(crate) fn identity(user: &str, claims: &Map<String, Value>) -> Option<Identity> {
    let mut flat = Vec::new();
    flatten("", claims, &mut flat);
    let is_valid = (1..=MAX_TEXT_BYTES).contains(&user.len()) && !user.contains(char::is_control);
    is_valid.then(|| Identity::user(user).with_claims(flat))
}

/// The recursion is bounded by the nesting limit of `serde_json`.
fn flatten(prefix: &str, claims: &Map<String, Value>, flat: &mut Vec<(String, String)>) {
    let fits = |name: &str| prefix.len() + name.len() <= MAX_TEXT_BYTES;
    for (name, value) in claims.iter().filter(|(name, _)| fits(name)) {
        let text = match value {
            Value::String(text) => text.clone(),
            Value::Number(_) | Value::Bool(_) => value.to_string(),
            Value::Null | Value::Array(_) | Value::Object(_) => continue,
        };
        if flat.len() < MAX_CLAIMS && text.len() <= MAX_TEXT_BYTES {
            flat.push((format!("{prefix}{name}"), text));
        }
    }
    // Nested claims come last, so that they neither displace nor hide top-level ones.
    for (name, value) in claims.iter().filter(|(name, _)| fits(name)) {
        if let Value::Object(members) = value {
            flatten(&format!("{prefix}{name}."), members, flat);
        }
    }
}
