//! ACL rules with their patterns parsed.

use weida_bridge::auth::{AclRule, PrincipalPattern, PublishRate};

use crate::codec::{FilterError, TopicFilter};

/// An [`AclRule`] in the form in which connections evaluate it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grant {
    /// The clients that it applies to.
    pub principals: Vec<PrincipalPattern>,
    /// The listener that it applies to, or `None` for all.
    pub listener: Option<String>,
    /// Where they may publish.
    pub publish: Vec<GrantFilter>,
    /// Exceptions from `publish`.
    pub deny_publish: Vec<GrantFilter>,
    /// Where they may subscribe.
    pub subscribe: Vec<GrantFilter>,
    /// Exceptions from `subscribe`. They also withhold messages from wider subscriptions.
    pub deny_subscribe: Vec<GrantFilter>,
    /// Where they may retain messages. The default is `publish`.
    pub retain: Option<Vec<GrantFilter>>,
    /// Where their wills may go. The default is `publish`.
    pub will: Option<Vec<GrantFilter>>,
    /// The client IDs that they may use. The default is any.
    pub client_id: Option<Vec<Glob>>,
    /// How fast each session may publish.
    pub rate: Option<PublishRate>,
    /// Whether they get one message at a time.
    pub ordered: bool,
}

impl From<&AclRule> for Grant {
    fn from(rule: &AclRule) -> Self {
        // A pattern that is not a filter is meant for a listener of another protocol.
        let filters = |patterns: &[String]| -> Vec<GrantFilter> {
            let parsed = patterns.iter().map(|text| GrantFilter::parse(text));
            parsed.filter_map(Result::ok).collect()
        };
        let globs = |patterns: &[String]| patterns.iter().map(|text| Glob::new(text)).collect();
        let principals = rule.principals.iter().map(|pattern| pattern.0.clone());
        Self {
            principals: principals.collect(),
            listener: rule.listener.clone(),
            publish: filters(&rule.publish),
            deny_publish: filters(&rule.deny_publish),
            subscribe: filters(&rule.subscribe),
            deny_subscribe: filters(&rule.deny_subscribe),
            retain: rule.retain.as_deref().map(filters),
            will: rule.will.as_deref().map(filters),
            client_id: rule.client_id.as_deref().map(globs),
            rate: rule.rate,
            ordered: rule.ordered,
        }
    }
}

/// A filter of a grant that may hold `{user}`, `{client_id}`, `{tenant}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantFilter {
    pattern: Box<str>,
    /// The one filter of all connections, where it has no variable.
    fixed: Option<TopicFilter>,
}

impl GrantFilter {
    /// Checks the filter with its variables standing for ordinary text.
    ///
    /// # Errors
    ///
    /// [`FilterError`] when the text cannot become a filter.
    pub fn parse(text: &str) -> Result<Self, FilterError> {
        let variables = ["{user}", "{client_id}", "{tenant}"].iter();
        let sample = variables.fold(text.to_owned(), |text, name| text.replace(name, "x"));
        let filter = TopicFilter::parse(&sample)?;
        Ok(Self {
            pattern: text.into(),
            fixed: (sample == text).then_some(filter),
        })
    }

    /// The filter for one connection, or `None` when a value it needs is absent or carries
    /// `/`, `+`, `#` or NUL: such a value never matches an expanding pattern.
    pub(crate) fn expand(&self, values: &Values<'_>) -> Option<TopicFilter> {
        if self.fixed.is_some() {
            return self.fixed.clone();
        }
        let text = expand(&self.pattern, values, &['/', '+', '#', '\0'])?;
        TopicFilter::parse(&text).ok()
    }
}

/// A ClientID pattern: `*` stands for any run of characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Glob(Box<str>);

impl Glob {
    /// Takes the text of the configuration, `{user}` and `{tenant}` included.
    pub fn new(text: &str) -> Self {
        Self(text.into())
    }

    /// Whether `client_id` fits. A value with a `*` of its own never expands.
    pub(crate) fn matches(&self, client_id: &str, values: &Values<'_>) -> bool {
        let pattern = expand(&self.0, values, &['/', '+', '#', '\0', '*']);
        pattern.is_some_and(|pattern| glob(&pattern, client_id))
    }
}

/// What the variables of a pattern stand for on one connection.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Values<'a> {
    pub(crate) user: Option<&'a str>,
    pub(crate) client_id: Option<&'a str>,
    pub(crate) tenant: Option<&'a str>,
}

/// Replaces the variables. Fails if a value is absent or empty, or has a `forbidden` character.
fn expand(pattern: &str, values: &Values<'_>, forbidden: &[char]) -> Option<String> {
    let mut parts = pattern.split('{');
    let mut out = parts.next()?.to_owned();
    for part in parts {
        let (value, rest) = match part.split_once('}') {
            Some(("user", rest)) => (values.user?, rest),
            Some(("client_id", rest)) => (values.client_id?, rest),
            Some(("tenant", rest)) => (values.tenant?, rest),
            _ => ("{", part),
        };
        if value.is_empty() || value.contains(forbidden) {
            return None;
        }
        out.extend([value, rest]);
    }
    Some(out)
}

/// Returns whether `text` matches `pattern`, in which `*` stands for any run of characters.
fn glob(pattern: &str, text: &str) -> bool {
    let Some((leading, last)) = pattern.rsplit_once('*') else {
        return pattern == text;
    };
    let (first, middle) = leading.split_once('*').unwrap_or((leading, ""));
    let Some(rest) = text.strip_prefix(first) else {
        return false;
    };
    // The earliest match of each part leaves the most text for the parts after it.
    let mut parts = middle.split('*');
    let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> Values<'_> {
        Values {
            user: Some(name),
            ..Values::default()
        }
    }

    /// A login that carries wildcard bytes never matches an expanding pattern.
    #[test]
    fn expansion_cannot_inject_a_wildcard() {
        let filter = GrantFilter::parse("sensors/{user}/#").unwrap();
        let expanded = filter.expand(&user("press-7")).unwrap();
        assert_eq!(expanded.as_str(), "sensors/press-7/#");
        for hostile in ["+", "#", "a/b", "", "a\0"] {
            assert!(filter.expand(&user(hostile)).is_none(), "{hostile:?}");
        }
        assert!(filter.expand(&Values::default()).is_none());
    }

    #[test]
    fn client_id_globs() {
        assert!(Glob::new("{user}-*").matches("press-7-a", &user("press-7")));
        assert!(Glob::new("{user}").matches("press-7", &user("press-7")));
        assert!(!Glob::new("{user}").matches("press-8", &user("press-7")));
        assert!(!Glob::new("{user}-*").matches("anything-x", &user("*")));
        assert!(Glob::new("a*b*c").matches("a1b2b3c", &Values::default()));
        assert!(!Glob::new("a*b*c").matches("a1b2b3", &Values::default()));
        assert!(!Glob::new("ab*ba").matches("aba", &Values::default()));
        assert!(Glob::new("{{user}}**").matches("{a}", &user("a")));
    }
}
