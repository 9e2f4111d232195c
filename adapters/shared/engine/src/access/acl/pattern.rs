//! The patterns of ACL rules, and their variables.

use std::borrow::Cow;

use super::AclClient;
use crate::message::names::glob;

/// Stands for an unknown value in the text that [`Pattern::widen`] receives.
pub const UNKNOWN: char = '\0';

/// The most patterns that the lists among a client's claims make of one pattern.
const MAX_CHOICES: usize = 1024;

/// How much of a subscription is matched or allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    /// None of its names.
    None,
    /// Some of its names, so each message must be checked.
    Some,
    /// All of its names.
    All,
}

/// A protocol's syntax for the entries of `publish`, `subscribe` and the deny lists.
pub trait Pattern: Sized + Clone {
    /// The name that a message is sent to.
    type Name<'a>: Copy;
    /// The set of names that a client subscribes to.
    type Subscription<'a>: Copy;
    /// The error for a text that is not a pattern.
    type Error;

    /// Parses a pattern without variables.
    ///
    /// # Errors
    /// Fails if the text is not valid in this syntax.
    fn parse(text: &str) -> Result<Self, Self::Error>;

    /// Returns whether `value` is ordinary text, and neither a wildcard nor a separator, between
    /// these parts of a pattern.
    fn is_literal(value: &str, before: &str, after: &str) -> bool;

    /// Returns a pattern that matches whatever value takes the place of each [`UNKNOWN`] in `text`.
    fn widen(text: &str) -> String;

    /// Returns whether the pattern matches `name`.
    fn matches(&self, name: Self::Name<'_>) -> bool;

    /// Returns how much of `subscription` the pattern matches.
    fn covers(&self, subscription: Self::Subscription<'_>) -> Coverage;

    /// Returns the pattern with the ASCII letters of its topic in lower case. A syntax that is used
    /// with [`may_route`](super::Permissions::may_route) must override this.
    #[must_use]
    fn to_lowercase(&self) -> Self {
        self.clone()
    }

    /// Returns a text that all matching topics start with. A longer one saves work.
    fn topic_prefix(&self) -> &str {
        ""
    }
}

/// A [`Pattern`] that may contain `{user}`, `{client_id}`, `{peer}` and `{claim.NAME}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclPattern<P>(Form<P>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Form<P> {
    Fixed(P),
    WithVariables(Box<str>),
}

impl<P: Pattern> AclPattern<P> {
    /// Validates a pattern, treating its variables as ordinary text.
    ///
    /// # Errors
    /// Fails if the pattern is not valid in the syntax `P`.
    pub fn parse(text: &str) -> Result<Self, P::Error> {
        let sample = fill_variables(text, |_| "x");
        let pattern = P::parse(&sample)?;
        Ok(Self(if sample == text {
            Form::Fixed(pattern)
        } else {
            Form::WithVariables(text.into())
        }))
    }

    /// Returns the patterns to allow: one for each usable value of the variables.
    pub(super) fn allowed(&self, client: &AclClient<'_>) -> Vec<P> {
        match &self.0 {
            Form::Fixed(pattern) => vec![pattern.clone()],
            Form::WithVariables(text) => (choices(text, client).iter())
                .filter_map(|choice| Self::exact(text, client, choice))
                .collect(),
        }
    }

    fn exact(text: &str, client: &AclClient<'_>, choice: &Choice<'_>) -> Option<P> {
        let text = expand(text, client, choice, P::is_literal);
        if text.contains(UNKNOWN) {
            return None;
        }
        P::parse(&text).ok()
    }

    /// Returns the patterns to deny. A variable without a usable value matches any value, and the
    /// client's own value too if that spans several levels.
    pub(super) fn denied(&self, client: &AclClient<'_>) -> Vec<P> {
        let Form::WithVariables(text) = &self.0 else {
            return self.allowed(client);
        };
        let patterns = |choice: &Choice<'_>| {
            if let Some(pattern) = Self::exact(text, client, choice) {
                return [Some(pattern), None];
            }
            let any_value = fill_variables(text, |_| "\0");
            let usable = expand(text, client, choice, P::is_literal);
            let parse = |text: &str| P::parse(&P::widen(text)).ok();
            let wide = parse(&usable).or_else(|| parse(&any_value));
            let verbatim = expand(text, client, choice, |_, _, _| true);
            [
                wide,
                (verbatim != usable).then(|| parse(&verbatim)).flatten(),
            ]
        };
        let choices = choices(text, client);
        choices.iter().flat_map(patterns).flatten().collect()
    }
}

/// The name and one value of each claim in a pattern.
type Choice<'a> = Vec<(&'a str, &'a str)>;

/// Returns each combination of the values of the claims in `text`. A claim that would make them
/// more than [`MAX_CHOICES`] has no value.
fn choices<'a>(text: &str, client: &AclClient<'a>) -> Vec<Choice<'a>> {
    let mut choices = vec![Choice::new()];
    for part in text.split("{claim.").skip(1) {
        let name = part.split('}').next().unwrap_or_default();
        client.identity.record_use(name);
        let claims = client.identity.claims();
        let values = Vec::from_iter(claims.filter(|(other, _)| *other == name));
        let is_chosen = choices[0].iter().any(|(other, _)| *other == name);
        if !is_chosen && (1..=MAX_CHOICES).contains(&(choices.len() * values.len())) {
            let extended = choices.iter().flat_map(|choice| {
                (values.iter()).map(move |value| [&choice[..], &[*value]].concat())
            });
            choices = extended.collect();
        }
    }
    choices
}

/// A client ID pattern in which `*` matches any sequence of characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientIdGlob(Box<str>);

impl ClientIdGlob {
    /// Creates a pattern, which may contain variables other than `{client_id}`.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns whether the client's ID matches. A variable whose value contains `*` never matches.
    pub(super) fn matches(&self, client: &AclClient<'_>) -> bool {
        // `{client_id}` would match any client ID.
        let without_id = AclClient {
            client_id: None,
            ..*client
        };
        choices(&self.0, client).iter().any(|choice| {
            let pattern = expand(&self.0, &without_id, choice, |value, _, _| {
                !value.contains('*')
            });
            let matches = |id| !pattern.contains(UNKNOWN) && glob(&pattern, '*', id);
            client.client_id.is_some_and(matches)
        })
    }
}

/// Replaces each variable of an ACL pattern with `value(name)`. Other braces are ordinary text.
pub fn fill_variables<'a, 'v>(text: &'a str, value: impl Fn(&str) -> &'v str) -> Cow<'a, str> {
    replace(text, |name, _, _| value(name))
}

/// Fills in the client's values. One that is missing, empty or not usable becomes [`UNKNOWN`].
fn expand<'a>(
    text: &'a str,
    client: &AclClient<'_>,
    choice: &Choice<'_>,
    is_usable: impl Fn(&str, &str, &str) -> bool,
) -> Cow<'a, str> {
    replace(text, |name, before, after| {
        let value = match name {
            "user" => client.identity.user_name(),
            "client_id" => client.client_id,
            "peer" => client.identity.peer_name(),
            _ => (choice.iter())
                .find(|(claim, _)| name.strip_prefix("claim.") == Some(*claim))
                .map(|(_, value)| *value),
        };
        let value = value.filter(|value| !value.is_empty() && !value.contains(UNKNOWN));
        let value = value.filter(|value| is_usable(value, before, after));
        value.unwrap_or("\0")
    })
}

/// Replaces each variable with `value(name, text before it, text after it)`.
fn replace<'a, 'v>(text: &'a str, value: impl Fn(&str, &str, &str) -> &'v str) -> Cow<'a, str> {
    let mut out = String::new();
    let mut copied = 0;
    for (start, _) in text.match_indices('{') {
        let Some((name, after)) = text[start + 1..].split_once('}') else {
            break;
        };
        let claim = name.strip_prefix("claim.");
        let is_claim = claim.is_some_and(|claim| !claim.is_empty() && !claim.contains('{'));
        if is_claim || matches!(name, "user" | "client_id" | "peer") {
            out.extend([&text[copied..start], value(name, &text[..start], after)]);
            copied = text.len() - after.len();
        }
    }
    match copied {
        0 => Cow::Borrowed(text),
        _ => Cow::Owned(out + &text[copied..]),
    }
}
