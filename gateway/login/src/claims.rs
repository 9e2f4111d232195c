//! Builds an identity from the claims of a token or of a callout response.

use serde_json::{Map, Value};
use weida_engine::access::auth::Identity;

/// The most claims that an identity keeps.
const MAX_CLAIMS: usize = 64;

/// The most values of all lists that an identity keeps. Entra ID sends up to 200 groups.
const MAX_LIST_VALUES: usize = 256;

/// The longest user name, claim name or claim value, in bytes.
const MAX_TEXT_BYTES: usize = 256;

/// The reason for refusing a login whose claims exceed the limits.
pub(crate) const TOO_MANY: &str = "the login has more than 64 claims or 256 values of lists; \
                                   have the issuer send only those that the gateway needs";

/// Why there is no identity.
pub(crate) enum IdentityError {
    /// The user name is empty, too long or not printable.
    User,
    /// There are too many claims or values. Omitting some could hide the one that a deny rule or a
    /// ban names as `claim:NAME=VALUE`.
    TooManyClaims,
}

/// Returns the identity `user:NAME`.
///
/// The identity keeps strings, numbers, booleans and lists of them, unless the name or the value is
/// longer than [`MAX_TEXT_BYTES`]. A member of an object is named `OUTER.INNER`.
pub(crate) fn identity(user: &str, claims: &Map<String, Value>) -> Result<Identity, IdentityError> {
    if !(1..=MAX_TEXT_BYTES).contains(&user.len()) || user.contains(char::is_control) {
        return Err(IdentityError::User);
    }
    let mut flat = FlatClaims::default();
    flat.add("", claims)?;
    let identity = Identity::user(user).with_claims(flat.values);
    Ok(identity.with_json_claims(claims))
}

#[derive(Default)]
struct FlatClaims {
    values: Vec<(String, String)>,
    claims: usize,
    list_values: usize,
}

impl FlatClaims {
    /// The recursion is bounded by the nesting limit of `serde_json`.
    fn add(&mut self, prefix: &str, claims: &Map<String, Value>) -> Result<(), IdentityError> {
        let fits = |name: &str| prefix.len() + name.len() <= MAX_TEXT_BYTES;
        for (name, value) in claims.iter().filter(|(name, _)| fits(name)) {
            let name = format!("{prefix}{name}");
            if self.values.iter().any(|(known, _)| *known == name) {
                continue;
            }
            let texts = match value {
                Value::Array(list) => self.list(list),
                value => Vec::from_iter(text(value)),
            };
            self.claims += usize::from(!texts.is_empty());
            if self.claims > MAX_CLAIMS || self.list_values > MAX_LIST_VALUES {
                return Err(IdentityError::TooManyClaims);
            }
            (self.values).extend(texts.into_iter().map(|text| (name.clone(), text)));
        }
        // Nested claims come last, so that they do not hide top-level ones.
        for (name, value) in claims.iter().filter(|(name, _)| fits(name)) {
            if let Value::Object(members) = value {
                self.add(&format!("{prefix}{name}."), members)?;
            }
        }
        Ok(())
    }

    /// Returns the values of a list. If some are omitted, an empty one stands for them, so that a
    /// deny pattern still covers them.
    fn list(&mut self, list: &[Value]) -> Vec<String> {
        let mut texts = Vec::from_iter(list.iter().filter_map(text).take(MAX_LIST_VALUES + 1));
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claims_beyond_the_limits_refuse_the_login() {
        for (claims, values, is_accepted) in [(64, 256, true), (65, 256, false), (64, 257, false)] {
            let mut all = Map::from_iter((1..claims).map(|n| (format!("c{n}"), json!(n))));
            all.insert(
                "realm".into(),
                json!({ "roles": Vec::from_iter(0..values) }),
            );
            assert_eq!(identity("ann", &all).is_ok(), is_accepted);
        }
    }
}
