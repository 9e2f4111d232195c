//! Sets of header names with wildcards.

use std::sync::Arc;

/// A set of header names. A trailing `*` matches any suffix. Cloning is cheap.
///
/// ```
/// use weida_engine::HeaderNames;
///
/// let names: HeaderNames = ["x-internal-*", "site"].into_iter().collect();
/// assert!(names.contains("x-internal-id") && names.contains("site"));
/// assert!(!names.contains("sites"));
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeaderNames(Arc<[Box<str>]>);

impl HeaderNames {
    /// The credentials of HTTP itself. Only their exact names keep them, and no HTTP server receives
    /// them from a message.
    pub const HTTP_CREDENTIALS: [&str; 2] = ["authorization", "cookie"];

    /// Returns whether these names, a source's `keep_headers`, keep the credential `name`.
    #[must_use]
    pub fn keeps_credential(&self, name: &str) -> bool {
        let is_name = |other: &str| other.eq_ignore_ascii_case(name);
        if Self::HTTP_CREDENTIALS.into_iter().any(is_name) {
            self.0.iter().any(|kept| is_name(kept))
        } else {
            self.contains_any_spelling(name, true)
        }
    }

    /// Returns whether the lower-case `name` looks like that of a client's credential, such as
    /// `x-api-key` or `x-gitlab-token`.
    #[must_use]
    pub fn is_credential(name: &str) -> bool {
        const ENDINGS: [&str; 12] = [
            "apikey",
            "assertion",
            "authentication",
            "authorization",
            "cookie",
            "credential",
            "credentials",
            "jwt",
            "passwd",
            "password",
            "secret",
            "token",
        ];
        const KINDS_OF_KEY: [&str; 14] = [
            "access",
            "admin",
            "api",
            "app",
            "application",
            "auth",
            "client",
            "functions",
            "license",
            "master",
            "private",
            "sas",
            "subscription",
            "webhook",
        ];
        let mut words = name.rsplit(['-', '_', '.']);
        words
            .clone()
            .any(|word| ENDINGS.iter().any(|ending| word.ends_with(ending)))
            || match words.next() {
                Some("key") => words.any(|word| KINDS_OF_KEY.contains(&word)),
                last => last == Some("auth"),
            }
    }

    /// Returns whether `name` matches an entry.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0
            .iter()
            .any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix),
                None => **pattern == *name,
            })
    }

    /// Like [`contains`](Self::contains), but ignores case. With `is_http`, it also treats `_` and
    /// `.` as `-`, as CGI and PHP do.
    #[must_use]
    pub fn contains_any_spelling(&self, name: &str, is_http: bool) -> bool {
        let fold = |byte: u8| match byte {
            b'_' | b'.' if is_http => b'-',
            byte => byte.to_ascii_lowercase(),
        };
        self.0.iter().any(|pattern| {
            let (pattern, len) = match pattern.strip_suffix('*') {
                Some(prefix) => (prefix, prefix.len()),
                None => (&**pattern, name.len()),
            };
            (name.bytes().take(len).map(fold)).eq(pattern.bytes().map(fold))
        })
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<'a> FromIterator<&'a str> for HeaderNames {
    fn from_iter<T: IntoIterator<Item = &'a str>>(names: T) -> Self {
        Self(names.into_iter().map(Box::from).collect())
    }
}
