//! Hides the secrets of a request in the server's response, which may repeat them.

use data_encoding::BASE64;
use http::HeaderMap;
use weida_bridge::config::{Secret, redact};

use crate::codec::percent;

/// The texts that must not be displayed.
#[derive(Default)]
pub(crate) struct RequestSecrets(Vec<String>);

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
        for value in fields.values().filter(|value| value.is_sensitive()) {
            let value = String::from_utf8_lossy(value.as_bytes());
            let basic = value.strip_prefix("Basic ");
            let login = basic.and_then(|text| BASE64.decode(text.as_bytes()).ok());
            let login = String::from_utf8(login.unwrap_or_default()).unwrap_or_default();
            secrets.extend(login.split_once(':').map(|(_, password)| password.into()));
            let token = basic.or_else(|| value.strip_prefix("Bearer "));
            secrets.push(token.unwrap_or(&value).to_owned());
        }
        // The server may escape the punctuation of a secret, or repeat only a part of it.
        let parts = (secrets.iter()).flat_map(|text| text.split(|c: char| !c.is_alphanumeric()));
        let parts = parts.filter(|part| !Secret::may_be_word(part));
        secrets.extend(Vec::from_iter(parts.map(str::to_owned)));
        Self(secrets)
    }

    /// Returns `text` with `***` in place of each secret.
    pub(crate) fn redact(&self, text: &str) -> String {
        redact(text, self.0.iter().map(String::as_str))
    }
}

impl std::fmt::Debug for RequestSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RequestSecrets(..)")
    }
}
