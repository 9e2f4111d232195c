//! Confines the reply addresses that requesters choose.
//!
//! The gateway sends a reply with its own login. Without a limit, a requester could have it
//! delivered wherever that login may write, such as to a topic for commands.

use std::sync::Arc;

use super::{Route, TopicMapping};
use crate::message::names::{ReservedNames, glob};

/// Matches any text in the pattern of a [`WrittenNames`].
const ANY: char = '\0';

/// The starts of conventional reply addresses. They stay usable beside a route that may write every
/// name.
const CONVENTIONAL: [&str; 6] = ["reply", "replies", "response", "answer", "amq.", "temp-"];

/// The reply addresses that a request route accepts. The default accepts all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplyPolicy {
    /// An address must start with one of these, unless there are none.
    pub prefixes: Vec<String>,
    /// The names that routes write where the replies go.
    pub written: Arc<[WrittenNames]>,
}

/// Names that a route may write to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrittenNames {
    pattern: Box<str>,
    separator: char,
    reserved: ReservedNames,
}

/// The error for a reply address that a route does not accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReplyRefused {
    /// The address has none of the allowed prefixes.
    #[error("the reply address does not start with the route's `reply_prefix`")]
    Prefix,
    /// A route writes to the address.
    #[error("a route writes to the reply address; use another one, or set `reply_prefix`")]
    Written,
}

impl ReplyPolicy {
    /// Checks a reply address. `name` is what the address resolves to, in a protocol that has
    /// several addresses for one destination, and otherwise the same.
    ///
    /// # Errors
    /// Fails if the address has no allowed prefix, or if a route writes to it.
    pub fn check(&self, address: &str, name: &str) -> Result<(), ReplyRefused> {
        let prefixes = self
            .prefixes
            .iter()
            .filter(|prefix| address.starts_with(*prefix));
        let prefix = prefixes.map(String::len).max();
        if prefix.is_none() && !self.prefixes.is_empty() {
            return Err(ReplyRefused::Prefix);
        }
        // The part of `name` that the prefix fixes.
        let fixed = prefix.map(|bytes| name.len().saturating_sub(address.len() - bytes));
        if self.written.iter().any(|names| names.exclude(name, fixed)) {
            Err(ReplyRefused::Written)
        } else {
            Ok(())
        }
    }
}

impl WrittenNames {
    /// Returns the names that `route` may write, with one entry per source filter. `template` is
    /// the route's own, or an address that contains the result as `{subject}`.
    #[must_use]
    pub fn of(route: &Route, template: &str, reserved: &ReservedNames) -> Vec<Self> {
        let syntax = route.topic.syntax().unbounded();
        let separator = syntax.separator();
        let topics = |filter: &String| {
            if route.topic_mapping != TopicMapping::default() {
                return None;
            }
            let mapped = route.source_syntax.filter_to(&syntax, filter).ok()?;
            let levels = syntax.split(&mapped).map(|level| {
                if syntax.wildcards().contains(&Some(level)) {
                    "\0"
                } else {
                    level
                }
            });
            Some(Vec::from_iter(levels).join(&separator.to_string()))
        };
        let topics: Option<Vec<String>> = route.filters.iter().map(topics).collect();
        let topics = topics.filter(|topics| !topics.is_empty());
        let template = template.replace("{subject}", route.topic.as_str());
        // `{rest}` may stand for no level at all.
        let template = template.replace(&format!("{{rest}}{separator}"), "{rest}");
        let names = |topic: String| Self {
            pattern: fill_placeholders(&template, |name| match name {
                "topic" => &topic,
                _ => "\0",
            })
            .into(),
            separator,
            reserved: reserved.clone(),
        };
        let mut all = Vec::from_iter(
            topics
                .unwrap_or_else(|| vec![ANY.into()])
                .into_iter()
                .map(names),
        );
        all.dedup();
        all
    }

    /// Returns whether the route may write any name at all.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        self.pattern.strip_prefix(ANY) == Some("")
    }

    /// Returns whether a reply must not go to `name`, whose first `fixed` bytes are a reply prefix.
    fn exclude(&self, name: &str, fixed: Option<usize>) -> bool {
        // A final wildcard also matches its parent level.
        let parent = self.pattern.strip_suffix(ANY);
        let parent = parent.and_then(|start| start.strip_suffix(self.separator));
        let matches = |pattern| glob(pattern, ANY, name);
        if !matches(&self.pattern) && !parent.is_some_and(matches) {
            return false;
        }
        let Some((start, rest)) = self.pattern.split_once(ANY) else {
            return true;
        };
        // A route cannot write to a reserved namespace that it does not spell out.
        let namespace = self.reserved.namespace_of(name);
        if namespace.is_some_and(|namespace| start.len() <= namespace.len()) {
            return false;
        }
        // A prefix sets a part aside from a route that writes everything below a shorter one.
        let is_set_aside = match fixed {
            Some(fixed) => fixed > start.len(),
            None => start.is_empty() && CONVENTIONAL.iter().any(|word| name.starts_with(word)),
        };
        !(rest.is_empty() && is_set_aside)
    }
}

/// Replaces each placeholder of a template with `value(name)`.
pub(super) fn fill_placeholders<'v>(template: &str, value: impl Fn(&str) -> &'v str) -> String {
    let mut out = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once('{') {
        out.push_str(&before.replace("}}", "}"));
        let (text, next) = match (after.strip_prefix('{'), after.split_once('}')) {
            (Some(next), _) => ("{", next),
            (None, Some((name, next))) => (value(name), next),
            (None, None) => ("{", after),
        };
        out.push_str(text);
        rest = next;
    }
    out + &rest.replace("}}", "}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::names::syntax::MQTT;
    use crate::{RouteId, Template};

    #[test]
    fn reply_cannot_reach_what_a_route_writes() {
        let prefix = Err(ReplyRefused::Prefix);
        let written = Err(ReplyRefused::Written);
        for (filter, template, prefixes, address, expected) in [
            ("#", "cmd/{topic}", &[][..], "answers/1", Ok(())),
            ("#", "cmd/{topic}", &[], "cmd/7/open", written),
            ("up.#", "cmd/{rest}", &[], "cmd", written),
            ("up.#", "cmd/{rest}", &[], "cmds/1", Ok(())),
            ("up.#", "a/{rest}/b", &[], "a/b", written),
            ("#", "door", &["d"], "door", written),
            ("plant.*.set", "{topic}", &[], "plant/7/set", written),
            ("plant.*.set", "{topic}", &[], "plant/7/back", Ok(())),
            (
                "plant.*.set",
                "{topic}",
                &["plant/7/"],
                "plant/7/set",
                written,
            ),
            // A route that may write every name.
            ("#", "{topic}", &[], "cmd/7/open", written),
            ("#", "{topic}", &[], "replies/1", Ok(())),
            ("#", "{topic}", &[], "weida-reply/1", Ok(())),
            ("#", "{topic}", &["back/"], "back/1", Ok(())),
            ("#", "{topic}", &["back/"], "replies/1", prefix),
            ("#", "cmd/{topic}", &["cmd/"], "cmd/1", written),
            ("#", "cmd/{topic}", &["cmd/back/"], "cmd/back/1", Ok(())),
        ] {
            let route = Route {
                filters: vec![filter.into()],
                ..Route::new(RouteId::new("r"), Template::parse(template, &MQTT).unwrap())
            };
            let reserved = ReservedNames::new(&['/'], &["weida-reply"]);
            let policy = ReplyPolicy {
                prefixes: prefixes.iter().map(ToString::to_string).collect(),
                written: WrittenNames::of(&route, template, &reserved).into(),
            };
            let checked = policy.check(address, address);
            assert_eq!(checked, expected, "{address} beside {template}");
        }
    }
}
