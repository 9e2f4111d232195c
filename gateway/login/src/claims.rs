//! Builds an identity from the claims of a token or of a callout response.

use serde_json::{Map, Value};
use weida_bridge::access::auth::Identity;

/// The most claims that an identity keeps.
const MAX_CLAIMS: usize = 64;

/// The most values of all lists that an identity keeps. Entra ID sends up to 200 groups.
const MAX_LIST_VALUES: usize = 256;

/// The longest user name, claim name or claim value, in bytes.
const MAX_TEXT_BYTES: usize = 256;

/// Returns the identity `user:NAME`, or `None` if the name is empty, too long or not printable.
///
/// The identity keeps strings, numbers, booleans and lists of them. A member of an object is named
/// `OUTER.INNER`. Omitting a claim is safe, because an ACL pattern with an unknown claim allows
/// nothing and denies every value.
pub(crate) fn identity(user: &str, claims: &Map<String, Value>) -> Option<Identity> {
    let mut flat = FlatClaims::default();
    flat.add("", claims);
    let is_valid = (1..=MAX_TEXT_BYTES).contains(&user.len()) && !user.contains(char::is_control);
    is_valid.then(|| Identity::user(user).with_claims(flat.values))
}

#[derive(Default)]
struct FlatClaims {
    values: Vec<(String, String)>,
    claims: usize,
    list_values: usize,
}

impl FlatClaims {
    /// The recursion is bounded by the nesting limit of `serde_json`.
    fn add(&mut self, prefix: &str, claims: &Map<String, Value>) {
        let fits = |name: &str| prefix.len() + name.len() <= MAX_TEXT_BYTES;
        for (name, value) in claims.iter().filter(|(name, _)| fits(name)) {
            let name = format!("{prefix}{name}");
            if self.claims == MAX_CLAIMS || self.values.iter().any(|(known, _)| *known == name) {
                continue;
            }
            let texts = match value {
                Value::Array(list) => self.list(list),
                value => Vec::from_iter(text(value)),
            };
            self.claims += usize::from(!texts.is_empty());
            (self.values).extend(texts.into_iter().map(|text| (name.clone(), text)));
        }
        // Nested claims come last, so that they neither displace nor hide top-level ones.
        for (name, value) in claims.iter().filter(|(name, _)| fits(name)) {
            if let Value::Object(members) = value {
                self.add(&format!("{prefix}{name}."), members);
            }
        }
    }

    /// Returns the values of a list. If some are omitted, an empty one stands for them, so that a
    /// deny pattern still covers them.
    fn list(&mut self, list: &[Value]) -> Vec<String> {
        let room = MAX_LIST_VALUES - self.list_values;
        let mut texts = Vec::from_iter(list.iter().filter_map(text).take(room));
        self.list_values += texts.len();
        if texts.len() < list.len() {
            texts.push(String::new());
        }
        texts
    }
}

fn text(value: &Value) -> Option<String> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(_) | Value::Bool(_) => value.to_string(),
        Value::Null | Value::Array(_) | Value::Object(_) => return None,
    };
    (text.len() <= MAX_TEXT_BYTES).then_some(text)
}
