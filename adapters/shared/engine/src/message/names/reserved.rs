//! Keeps names computed from messages out of a protocol's system and reply namespaces.
//!
//! The gateway publishes with its own login, which often may administer the broker. A publisher
//! must not be able to use that login by choosing a topic such as `$JS.API.STREAM.DELETE.ORDERS`.

/// The system and reply namespaces of a destination.
///
/// A namespace is identified by the leading segments of its names, such as `$JS` or `_INBOX`. A
/// route may publish into one only if its configuration contains those segments literally.
///
/// ```
/// use weida_engine::{Captures, ReservedNames, Template, WEIDA};
///
/// let reserved = ReservedNames::new(&['.'], &["$*", "_INBOX"]);
/// let captures = Captures::new(&WEIDA, "up.#", "up.$JS.API.INFO");
/// for (template, allowed) in [("{rest}", false), ("data.{rest}", true), ("$KV.{rest}", true)] {
///     let template = Template::parse(template, &WEIDA)?;
///     let name = template.render(&captures)?;
///     let checked = reserved.check(&name, || template.literal_prefix(&captures));
///     assert_eq!(checked.is_ok(), allowed);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReservedNames {
    separators: &'static [char],
    namespaces: &'static [&'static str],
    configured: Option<Box<str>>,
}

impl ReservedNames {
    /// No reserved names, for a destination where every name is data.
    pub const NONE: Self = Self::new(&[], &[]);

    /// Reserves `namespaces`, whose segments end at any of `separators`.
    ///
    /// An entry that ends in `*` matches any rest of that segment, and each match is a separate
    /// namespace: `$*` reserves `$JS` and `$KV` separately.
    #[must_use]
    pub const fn new(separators: &'static [char], namespaces: &'static [&'static str]) -> Self {
        Self {
            separators,
            namespaces,
            configured: None,
        }
    }

    /// Also reserves one configured namespace, such as a NATS inbox prefix.
    #[must_use]
    pub fn with_configured(mut self, namespace: &str) -> Self {
        self.configured = Some(namespace.into());
        self
    }

    /// Returns the leading segments of `name` that identify its reserved namespace, if it is in
    /// one. Of nested namespaces, the innermost is returned.
    #[must_use]
    pub fn namespace_of<'n>(&self, name: &'n str) -> Option<&'n str> {
        let namespaces = self.namespaces.iter().copied();
        let ends = namespaces
            .chain(self.configured.as_deref())
            .filter_map(|namespace| {
                let prefix = namespace.trim_end_matches('*');
                let rest = name.strip_prefix(prefix)?;
                let rest_of_segment = rest.find(self.separators).unwrap_or(rest.len());
                (rest_of_segment == 0 || namespace.ends_with('*'))
                    .then_some(prefix.len() + rest_of_segment)
            });
        ends.max().map(|end| &name[..end])
    }

    /// Checks that `name` is outside all reserved namespaces, or in one that the route's
    /// configuration spells out.
    ///
    /// `literal_prefix` returns the start of the name that no message can influence; see
    /// [`Template::literal_prefix`](super::Template::literal_prefix). It is called only for a name
    /// in a reserved namespace.
    ///
    /// # Errors
    /// Returns [`ReservedNameError`] if the message influenced which namespace the name is in.
    pub fn check(
        &self,
        name: &str,
        literal_prefix: impl FnOnce() -> String,
    ) -> Result<(), ReservedNameError> {
        let Some(namespace) = self.namespace_of(name) else {
            return Ok(());
        };
        match literal_prefix().strip_prefix(namespace) {
            Some(rest) if rest.starts_with(self.separators) => Ok(()),
            _ => Err(ReservedNameError {
                name: name.into(),
                namespace: namespace.into(),
            }),
        }
    }
}

/// The error for a computed name in a reserved namespace that the route does not name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name:?} is in the reserved space {namespace:?}, which the route does not name; see \
     \"Reserved names\" in docs/guides/security.md"
)]
pub struct ReservedNameError {
    name: Box<str>,
    namespace: Box<str>,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::{Captures, Headers, Template, WEIDA};

    /// Returns the rendered name if it is allowed. The message has the header `h` = `JS`.
    fn allowed(filter: &str, template: &str, topic: &str) -> Option<String> {
        let reserved = ReservedNames::new(&['.'], &["$*", "_INBOX*", "_R_"]);
        let reserved = reserved.with_configured("app.inbox");
        let mut headers = Headers::new();
        headers.push("h", "JS").unwrap();
        let captures = Captures::new(&WEIDA, filter, topic).headers(&headers);
        let template = Template::parse(template, &WEIDA).unwrap();
        let name = template.render(&captures).unwrap();
        let checked = reserved.check(&name, || template.literal_prefix(&captures));
        checked.ok().map(|()| name)
    }

    #[test]
    fn message_cannot_choose_a_reserved_namespace() {
        for (filter, template, topic) in [
            ("#", "{topic}", "$JS.API.INFO"),
            ("", "{topic}", "$JS"),
            ("#", "{topic}", "_INBOX_app.1"),
            ("#", "{topic}", "_R_.1"),
            ("up.#", "{rest}", "up.$SYS.REQ"),
            ("*.API.#", "{topic}", "$JS.API.INFO"),
            ("*", "{1}.API.INFO", "$JS"),
            // The literal text is only part of the segment, or is not at the start.
            ("*", "${1}.API", "JS"),
            ("*", "$JS{1}.API", "C"),
            ("*", "_IN{1}.x", "BOX"),
            ("#", "${meta.h}.API", "x"),
            ("up.#", "{rest}.$JS.API", "up"),
            ("#", "app.{topic}", "inbox.1"),
            // The filter names a namespace, but the template does not carry it over.
            ("$KV.#", "{rest}", "$KV.$JS.API"),
            ("$KV.#", "{rest}", "$KV.$KV.other"),
            // A spooled message can be older than the filter, and a queue has other bindings.
            ("$KV.#", "{topic}", "$JS.API.INFO"),
            ("$JS.EVENT.#", "{topic}", "$JS.API.INFO"),
        ] {
            let name = allowed(filter, template, topic);
            assert_eq!(name, None, "{filter} to {template}");
        }
    }

    #[test]
    fn reserved_namespace_is_allowed_if_the_route_spells_it_out() {
        for (filter, template, topic, name) in [
            ("#", "$JS.API.INFO", "x", "$JS.API.INFO"),
            ("#", "$x", "x", "$x"),
            ("#", "$KV.cfg.{rest}", "a.b", "$KV.cfg.a.b"),
            ("up.#", "$KV.{rest}", "up", "$KV"),
            ("*", "_INBOX.{1}", "a", "_INBOX.a"),
            ("#", "app.inbox.{topic}", "1", "app.inbox.1"),
            ("$KV.cfg.#", "{topic}", "$KV.cfg.a", "$KV.cfg.a"),
            ("$SRV.*", "{topic}", "$SRV.PING", "$SRV.PING"),
            ("inbox.*", "app.{topic}", "inbox.1", "app.inbox.1"),
        ] {
            assert_eq!(allowed(filter, template, topic).as_deref(), Some(name));
        }
    }

    #[test]
    fn names_similar_to_reserved_ones_are_allowed() {
        for topic in ["", "a.$JS", "a$", "%24JS.x", "_R_x.1", "app", "app.inboxes"] {
            assert_eq!(allowed("#", "{topic}", topic).as_deref(), Some(topic));
        }
    }

    proptest! {
        #[test]
        fn an_allowed_system_name_starts_with_text_of_the_route(
            filter in select(vec!["*.#", "$KV.*.#", "up.*.#"]),
            template in proptest::collection::vec(
                select(vec!["{topic}", "{rest}", "{1}", "${1}", "$K{1}", "$KV", "$JS", "a"]),
                1..4,
            ),
            topic in proptest::collection::vec(
                select(vec!["$KV", "$JS", "KV", "V", "up", "$", ""]),
                3..6,
            ),
        ) {
            let name = allowed(filter, &template.join("."), &topic.join("."));
            if let Some(name) = name.filter(|name| name.starts_with('$')) {
                let written = if template[0] == "{topic}" { filter } else { template[0] };
                prop_assert_eq!(name.split('.').next(), written.split('.').next());
            }
        }
    }
}
