//! ACL rules with their patterns parsed.

use weida_bridge::auth::{AclRule, PrincipalPattern, PublishRate};

use crate::codec::{FilterError, TopicFilter};

/// An [`AclRule`] with its patterns parsed, ready to be evaluated for a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ParsedAclRule {
    /// The clients that the rule applies to.
    pub principals: Vec<PrincipalPattern>,
    /// The listener that the rule applies to, or `None` for all.
    pub listener: Option<String>,
    /// Topics that the clients may publish to.
    pub publish: Vec<AclFilter>,
    /// Exceptions from `publish`.
    pub deny_publish: Vec<AclFilter>,
    /// Filters that the clients may subscribe to.
    pub subscribe: Vec<AclFilter>,
    /// Exceptions from `subscribe`. They also withhold messages from wider subscriptions.
    pub deny_subscribe: Vec<AclFilter>,
    /// Topics on which the clients may retain messages. The default is `publish`.
    pub retain: Option<Vec<AclFilter>>,
    /// Topics that the clients' wills may use. The default is `publish`.
    pub will: Option<Vec<AclFilter>>,
    /// The allowed client IDs. The default is any.
    pub client_id: Option<Vec<ClientIdGlob>>,
    /// The publish rate limit of each session.
    pub rate: Option<PublishRate>,
    /// Whether each client has only one message in flight at a time.
    pub ordered: bool,
}

impl From<&AclRule> for ParsedAclRule {
    fn from(rule: &AclRule) -> Self {
        // A pattern that is not a filter is meant for a listener of another protocol.
        let filters = |patterns: &[String]| -> Vec<AclFilter> {
            let parsed = patterns.iter().map(|text| AclFilter::parse(text));
            parsed.filter_map(Result::ok).collect()
        };
        let globs = |patterns: &[String]| {
            patterns
                .iter()
                .map(|text| ClientIdGlob::new(text))
                .collect()
        };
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

/// A topic filter of an ACL rule, which may contain `{user}`, `{client_id}` and `{tenant}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclFilter {
    pattern: Box<str>,
    /// The parsed filter, if the pattern has no variables.
    fixed: Option<TopicFilter>,
}

impl AclFilter {
    /// Validates a pattern, treating its variables as ordinary text.
    ///
    /// # Errors
    ///
    /// Fails if the pattern is not a valid filter.
    pub fn parse(text: &str) -> Result<Self, FilterError> {
        let variables = ["{user}", "{client_id}", "{tenant}"].iter();
        let sample = variables.fold(text.to_owned(), |text, name| text.replace(name, "x"));
        let filter = TopicFilter::parse(&sample)?;
        Ok(Self {
            pattern: text.into(),
            fixed: (sample == text).then_some(filter),
        })
    }

    /// Returns the filter for one connection, or `None` if a required value is absent or contains
    /// `/`, `+`, `#` or NUL, or if it would make the filter start with `$`.
    pub(crate) fn expand(&self, values: &PatternVariables<'_>) -> Option<TopicFilter> {
        if self.fixed.is_some() {
            return self.fixed.clone();
        }
        let text = expand(&self.pattern, values, &['/', '+', '#', '\0'])?;
        let adds_dollar = text.starts_with('$') && !self.pattern.starts_with('$');
        TopicFilter::parse(&text).ok().filter(|_| !adds_dollar)
    }

    /// Like [`expand`](Self::expand), but accepts every value that can be part of a topic, so that
    /// a client cannot escape a deny filter by its choice of name.
    pub(crate) fn expand_literally(&self, values: &PatternVariables<'_>) -> Option<TopicFilter> {
        let expanded = || TopicFilter::parse(&expand(&self.pattern, values, &['+', '#'])?).ok();
        self.fixed.clone().or_else(expanded)
    }
}

/// A client ID pattern in which `*` matches any sequence of characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientIdGlob(Box<str>);

impl ClientIdGlob {
    /// Creates a pattern, which may contain `{user}` and `{tenant}`.
    pub fn new(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns whether `client_id` matches. A variable whose value contains `*` never matches.
    pub(crate) fn matches(&self, client_id: &str, values: &PatternVariables<'_>) -> bool {
        let pattern = expand(&self.0, values, &['/', '+', '#', '\0', '*']);
        pattern.is_some_and(|pattern| glob(&pattern, client_id))
    }
}

/// The values of the pattern variables for one connection.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PatternVariables<'a> {
    pub(crate) user: Option<&'a str>,
    pub(crate) client_id: Option<&'a str>,
    pub(crate) tenant: Option<&'a str>,
}

/// Replaces the variables. Fails if a value is absent or empty, or has a `forbidden` character.
fn expand(pattern: &str, values: &PatternVariables<'_>, forbidden: &[char]) -> Option<String> {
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

/// Returns whether `text` matches `pattern`, in which `*` matches any sequence of characters.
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

    fn user(name: &str) -> PatternVariables<'_> {
        PatternVariables {
            user: Some(name),
            ..PatternVariables::default()
        }
    }

    #[test]
    fn expansion_cannot_inject_a_wildcard() {
        let filter = AclFilter::parse("sensors/{user}/#").unwrap();
        let expanded = filter.expand(&user("press-7")).unwrap();
        assert_eq!(expanded.as_str(), "sensors/press-7/#");
        for hostile in ["+", "#", "a/b", "", "a\0"] {
            assert!(filter.expand(&user(hostile)).is_none(), "{hostile:?}");
        }
        assert!(filter.expand(&PatternVariables::default()).is_none());
    }

    #[test]
    fn expansion_cannot_reach_dollar_topics() {
        let expand = |pattern| AclFilter::parse(pattern).unwrap().expand(&user("$SYS"));
        assert_eq!(expand("{user}/#"), None);
        assert_eq!(expand("$aws/{user}").unwrap().as_str(), "$aws/$SYS");
    }

    #[test]
    fn client_id_globs_match_wildcards_and_variables() {
        assert!(ClientIdGlob::new("{user}-*").matches("press-7-a", &user("press-7")));
        assert!(ClientIdGlob::new("{user}").matches("press-7", &user("press-7")));
        assert!(!ClientIdGlob::new("{user}").matches("press-8", &user("press-7")));
        assert!(!ClientIdGlob::new("{user}-*").matches("anything-x", &user("*")));
        assert!(ClientIdGlob::new("a*b*c").matches("a1b2b3c", &PatternVariables::default()));
        assert!(!ClientIdGlob::new("a*b*c").matches("a1b2b3", &PatternVariables::default()));
        assert!(!ClientIdGlob::new("ab*ba").matches("aba", &PatternVariables::default()));
        assert!(ClientIdGlob::new("{{user}}**").matches("{a}", &user("a")));
    }
}
