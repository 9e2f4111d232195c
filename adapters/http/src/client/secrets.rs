//! Hides the secrets of a request in the server's response, which may repeat them.

use data_encoding::BASE64;
use http::HeaderMap;
use weida_engine::config::{Secret, redact};

use crate::codec::percent;

/// The texts that must not be displayed.
#[derive(Default)]
pub(crate) struct RequestSecrets {
    /// Every text that may be a secret.
    possible: Vec<String>,
    /// Those that a reply is unlikely to contain by chance.
    distinctive: Vec<String>,
}

/// The length from which a part of a URL or of a header value is hidden in a reply too.
const LONG_PART_BYTES: usize = 16;

impl RequestSecrets {
    /// Collects the secrets of the broker's `path`, a `query` and the sensitive `fields`.
    pub(crate) fn new(path: &str, query: &str, fields: &HeaderMap) -> Self {
        let mut secrets = vec![path.to_owned(), query.to_owned()];
        secrets.extend(path.split('/').map(|segment| format!("/{segment}")));
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        secrets.extend(pairs.map(|(_, value)| value.to_owned()));
        secrets.extend(Vec::from_iter(
            secrets.iter().filter_map(|text| percent::decode(text)),
        ));
        let mut distinctive = vec![query.to_owned()];
        // A path such as `/api` is also the start of the server's links.
        if !Secret::may_be_word(path.trim_matches('/')) {
            distinctive.push(path.to_owned());
        }
        distinctive.extend(Vec::from_iter(
            distinctive.iter().filter_map(|text| percent::decode(text)),
        ));
        let url_parts = secrets.len();
        for value in fields.values().filter(|value| value.is_sensitive()) {
            let value = String::from_utf8_lossy(value.as_bytes());
            let basic = value.strip_prefix("Basic ");
            let login = basic.and_then(|text| BASE64.decode(text.as_bytes()).ok());
            let login = String::from_utf8(login.unwrap_or_default()).unwrap_or_default();
            secrets.extend(login.split_once(':').map(|(_, password)| password.into()));
            let token = basic.or_else(|| value.strip_prefix("Bearer "));
            secrets.push(token.unwrap_or(&value).to_owned());
        }
        distinctive.extend_from_slice(&secrets[url_parts..]);
        // The server may escape the punctuation of a secret, or repeat only a part of it.
        let parts = (secrets.iter()).flat_map(|text| text.split(|c: char| !c.is_alphanumeric()));
        let parts = parts.filter(|part| !Secret::may_be_word(part));
        secrets.extend(Vec::from_iter(parts.map(str::to_owned)));
        let long = secrets.iter().filter(|text| text.len() >= LONG_PART_BYTES);
        distinctive.extend(long.cloned());
        Self {
            possible: secrets,
            distinctive,
        }
    }

    /// Returns `text` with `***` in place of each secret.
    pub(crate) fn redact(&self, text: &str) -> String {
        redact(text, self.possible.iter().map(String::as_str))
    }

    /// Like [`redact`](Self::redact), but leaves short parts such as the `true` of `?pretty=true`,
    /// because a program reads the reply.
    pub(crate) fn redact_reply(&self, text: &str) -> String {
        redact(text, self.distinctive.iter().map(String::as_str))
    }
}

impl std::fmt::Debug for RequestSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RequestSecrets(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_keeps_the_short_parts_of_the_url() {
        let mut key = http::HeaderValue::from_static("Key1");
        key.set_sensitive(true);
        let fields = HeaderMap::from_iter([(http::header::AUTHORIZATION, key)]);
        for path in ["/api", "/api/v1"] {
            let secrets = RequestSecrets::new(path, "pretty=true&k=0123456789abcdef", &fields);
            let reply = secrets.redact_reply("/api/jobs true 0123456789abcdef Key1");
            assert_eq!(reply, "/api/jobs true *** ***");
        }
        let secrets = RequestSecrets::new("/in/Path1", "k=Query1", &fields);
        assert_eq!(secrets.redact_reply("/in/Path1?k=Query1"), "***?***");
    }
}
