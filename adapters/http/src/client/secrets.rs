//! Hides the secrets of a request in the server's response, which may repeat them.

use data_encoding::BASE64;
use http::HeaderMap;
use weida_engine::config::{Secret, is_public_parameter, redact};

use crate::codec::percent;

/// The texts that must not be displayed.
#[derive(Default)]
pub(crate) struct RequestSecrets {
    /// Every text that may be a secret.
    possible: Vec<String>,
    /// Those that a reply is unlikely to contain by chance.
    distinctive: Vec<String>,
    /// The spellings of the route's rendered path, and the template that is shown in their place.
    paths: Vec<String>,
    template: String,
}

/// A route's own part of a request's path. The value of a placeholder may be a device's token.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RoutePath<'a> {
    pub(crate) template: &'a str,
    pub(crate) rendered: &'a str,
}

impl RoutePath<'_> {
    /// Returns the segments that come from placeholders, with and without their fixed text.
    fn values(self) -> Vec<String> {
        let patterns = Vec::from_iter(self.template.split('/'));
        let mut values = Vec::new();
        for segment in self
            .rendered
            .split('/')
            .filter(|segment| !patterns.contains(segment))
        {
            let inner = patterns.iter().filter_map(|pattern| {
                let (prefix, _) = pattern.split_once('{')?;
                let (_, suffix) = pattern.rsplit_once('}')?;
                segment.strip_prefix(prefix)?.strip_suffix(suffix)
            });
            for value in inner.chain([segment]) {
                values.push(value.to_owned());
                values.extend(percent::decode(value));
            }
        }
        values
    }
}

/// Returns the parts of `secrets` between their punctuation, which a server may escape. It may also
/// repeat only one of them.
fn parts(secrets: &[String]) -> Vec<String> {
    let parts = (secrets.iter()).flat_map(|text| text.split(|c: char| !c.is_alphanumeric()));
    let parts = parts.filter(|part| !Secret::may_be_word(part));
    parts.map(str::to_owned).collect()
}

/// The length from which a part of a URL or of a header value is hidden in a reply too.
const LONG_PART_BYTES: usize = 16;

impl RequestSecrets {
    /// Collects the secrets of the broker's `path`, a `query` and the sensitive `fields`.
    pub(crate) fn new(path: &str, query: &str, fields: &HeaderMap) -> Self {
        let hidden = Vec::from_iter(query.split('&').filter(|pair| !is_public_parameter(pair)));
        let query = if hidden.is_empty() { "" } else { query };
        let mut secrets = vec![path.to_owned(), hidden.join("&")];
        secrets.extend(path.split('/').map(|segment| format!("/{segment}")));
        let pairs = hidden.iter().filter_map(|pair| pair.split_once('='));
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
        secrets.extend(parts(&secrets));
        secrets.push(query.to_owned());
        secrets.extend(percent::decode(query));
        let long = secrets.iter().filter(|text| text.len() >= LONG_PART_BYTES);
        distinctive.extend(long.cloned());
        Self {
            possible: secrets,
            distinctive,
            ..Self::default()
        }
    }

    /// Adds the values of a route's placeholders. A reply keeps them.
    pub(crate) fn with_path(mut self, path: RoutePath<'_>) -> Self {
        if path.template.contains('{') {
            let values = path.values();
            self.possible.extend(parts(&values));
            self.possible.extend(values);
            self.possible.sort_unstable();
            self.possible.dedup();
            self.paths = vec![path.rendered.to_owned(), path.rendered.replace('/', "\\/")];
            self.paths.extend(percent::decode(path.rendered));
            path.template.clone_into(&mut self.template);
        }
        self
    }

    /// Returns `text` with the template in place of the path, and `***` in place of each secret.
    pub(crate) fn redact(&self, text: &str) -> String {
        let secrets = || self.possible.iter().map(String::as_str);
        let mut paths = self.paths.iter().map(String::as_str);
        let Some(path) = paths.find(|path| path.len() > 1 && text.contains(path)) else {
            return redact(text, secrets());
        };
        // Longer secrets go first, because the path may be a part of one.
        let text = redact(text, secrets().filter(|secret| secret.len() > path.len()));
        let pieces = text.split(path).map(|piece| redact(piece, secrets()));
        Vec::from_iter(pieces).join(&self.template)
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
    fn only_the_database_and_unit_of_a_query_are_shown() {
        let query = "db=plant7&p=Pass1&org=Acme&bucket=hall2&precision=ms&xdb=Other";
        let secrets = RequestSecrets::new("/", query, &HeaderMap::new());
        let text = secrets.redact("plant7 Pass1 Acme hall2 precision Other");
        assert_eq!(text, "plant7 *** Acme hall2 precision ***");
        let url = weida_engine::config::mask_urls("http://h/ab?db=x&p=1&org=y;p=2");
        assert_eq!(url, "http://h/**?db=x&***&*********");
    }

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
