//! The query of a route's requests, whose values may have placeholders.

use http::uri::PathAndQuery;
use weida_engine::config::mask_query;
use weida_engine::message::names::TEXT;
use weida_engine::{Envelope, NameRejected, Route, Template};

use super::percent;

/// Returns whether `text` can be sent as a path or query without further encoding.
pub(crate) fn is_encoded(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_graphic() && !b"#{}".contains(&byte))
        && PathAndQuery::try_from(format!("/{text}")).is_ok()
}

/// The reason why a query is invalid. It does not quote the fixed text, which may be a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidQuery {
    #[error("the query has an invalid character or an unmatched brace")]
    Character,
    #[error("the query has a placeholder outside the value of a parameter")]
    NotInValue,
    #[error("the query has the unknown placeholder {0}")]
    Placeholder(String),
}

/// A query without its `?`.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Query {
    /// Each placeholder, and the fixed text before it.
    placeholders: Vec<(String, Template)>,
    /// The fixed text after the last placeholder.
    end: String,
}

impl Query {
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidQuery> {
        let fixed = |text: &str| {
            if is_encoded(text) {
                Ok(text.to_owned())
            } else {
                Err(InvalidQuery::Character)
            }
        };
        let mut placeholders = Vec::new();
        let mut is_in_value = false;
        let mut before = String::new();
        let mut rest = text;
        while let Some(start) = rest.find(['{', '}']) {
            let (text, after) = rest.split_at(start);
            before += &fixed(text)?;
            if let Some(delimiter) = text.rfind(['&', '=']) {
                is_in_value = text[delimiter..].starts_with('=');
            }
            if after.starts_with("{{") || after.starts_with("}}") {
                percent::encode(&after[..1], |_| false, &mut before);
                rest = &after[2..];
                continue;
            }
            let end = after.find('}').filter(|end| *end > 0);
            let (placeholder, after) = after.split_at(end.ok_or(InvalidQuery::Character)? + 1);
            // A sender could otherwise choose which parameter it sets.
            if !is_in_value {
                return Err(InvalidQuery::NotInValue);
            }
            let template = Template::parse(placeholder, &TEXT)
                .map_err(|_| InvalidQuery::Placeholder(placeholder.to_owned()))?;
            placeholders.push((std::mem::take(&mut before), template));
            rest = after;
        }
        Ok(Self {
            placeholders,
            end: before + &fixed(rest)?,
        })
    }

    pub(crate) fn placeholders(&self) -> impl Iterator<Item = &Template> {
        self.placeholders.iter().map(|(_, template)| template)
    }

    /// Returns the query if it is the same for every message.
    pub(crate) fn as_fixed(&self) -> Option<&str> {
        self.placeholders.is_empty().then_some(&self.end)
    }

    /// Returns the query for one message.
    pub(crate) fn render(
        &self,
        route: &Route,
        envelope: &Envelope,
    ) -> Result<String, NameRejected> {
        let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        let mut query = String::new();
        for (before, template) in &self.placeholders {
            query.push_str(before);
            let value = route.render_text(template, envelope)?;
            percent::encode(&value, is_unreserved, &mut query);
        }
        Ok(query + &self.end)
    }
}

/// A query as `tap` and `routes test` show it.
#[derive(Debug, PartialEq)]
pub(crate) struct MaskedQuery {
    sent: Query,
    shown: Query,
}

impl MaskedQuery {
    /// Returns `None` if the query is invalid or empty.
    pub(crate) fn new(text: &str) -> Option<Self> {
        let sent = Query::parse(text).ok()?;
        if text.is_empty() {
            return None;
        }
        let masked = mask_query(&format!("?{text}"));
        let shown = Query::parse(masked.strip_prefix('?')?).ok()?;
        Some(Self { sent, shown })
    }

    pub(crate) fn has_placeholders(&self) -> bool {
        self.sent.as_fixed().is_none()
    }

    /// Returns the query for one message, with `***` for fixed text that may be a secret.
    pub(crate) fn display(
        &self,
        route: &Route,
        envelope: &Envelope,
    ) -> Result<String, NameRejected> {
        // A placeholder in a masked parameter can fail too.
        self.sent.render(route, envelope)?;
        self.shown.render(route, envelope)
    }
}

/// Returns the value of the first parameter with this name.
pub(crate) fn parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.find_map(|(other, value)| (other == name).then_some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn double_braces_are_literal() {
        let query = Query::parse("q={{a}}&b={{").unwrap();
        assert_eq!(query.as_fixed(), Some("q=%7Ba%7D&b=%7B"));
        let query = Query::parse("q={{id:{1}}}").unwrap();
        assert_eq!(query.placeholders[0].0, "q=%7Bid:");
        assert_eq!(query.end, "%7D");
        for invalid in ["q=}", "q={", "q={{a}"] {
            assert_eq!(Query::parse(invalid).unwrap_err(), InvalidQuery::Character);
        }
    }
}
