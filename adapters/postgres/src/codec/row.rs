//! Converts a message to a row of a table.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use weida_engine::adapter::{PayloadEncoder, Preview, SinkPreview, ValueKeys};
use weida_engine::message::json;
use weida_engine::{DropCause, Envelope, NameRejected, Route};

use super::table::{Column, Index, Table, quote, quote_all};
use super::value::{self, ValueError};

/// The bytes that a value takes in memory, besides its text.
const VALUE_OVERHEAD: usize = size_of::<(usize, Option<Range<usize>>)>();
/// Enough for the text of most rows.
const USUAL_TEXT_BYTES: usize = 128;

/// The values that a message names.
#[derive(Debug, Default)]
pub(crate) struct Row {
    /// The text of all values.
    text: String,
    /// The parts of `text`, ordered by the positions of their columns. `None` is NULL.
    values: Vec<(usize, Option<Range<usize>>)>,
    /// Whether the message has a field for which the table has no column.
    pub(crate) has_unknown_field: bool,
    /// Whether the route has stored such a field earlier.
    pub(crate) has_lost_field: bool,
}

/// The reason why a message is not a row.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowError {
    #[error(transparent)]
    Expression(#[from] NameRejected),
    #[error("the payload is not a JSON object, so it fills no column; set `to.columns`")]
    NotObject,
    #[error("the payload is not UTF-8, so it is not JSON; set `to.columns`")]
    NotText,
    #[error(
        "cannot read the payload as JSON: {0}; for another format, set `to.columns`, or \
         `transform = 'form'` for a body such as `a=1&b=2`"
    )]
    NotJson(serde_json::Error),
    #[error("two fields fill the column {}, because the server cuts long names", quote(.0))]
    SameColumn(String),
    #[error(
        "the message fills none of the columns {0}; see `to.columns`, or `transform = 'form'` if \
         the body is a form"
    )]
    Empty(String),
    #[error("the message has no value for the key column {}", quote(.0))]
    NoKey(String),
    #[error("the value does not fit the column {} ({type_name}): {problem}", quote(.column))]
    Value {
        column: String,
        type_name: String,
        problem: ValueError,
    },
}

impl RowError {
    fn unfit(column: &Column, problem: ValueError) -> Self {
        Self::Value {
            column: column.name.clone(),
            type_name: column.type_name.clone(),
            problem,
        }
    }

    /// Returns whether the message might fit after a change of the table.
    pub(crate) const fn depends_on_table(&self) -> bool {
        !matches!(
            self,
            Self::Expression(_) | Self::NotObject | Self::NotText | Self::NotJson(_)
        )
    }
}

impl From<RowError> for NameRejected {
    fn from(error: RowError) -> Self {
        match error {
            RowError::Expression(rejected) => rejected,
            other => Self {
                cause: DropCause::BadPayload,
                reason: other.to_string(),
            },
        }
    }
}

impl Row {
    /// Converts a message for a table that has passed [`Table::check`].
    pub(crate) fn new(
        envelope: &Envelope,
        route: &Route,
        table: &Table,
        key: &[String],
    ) -> Result<Self, RowError> {
        let mut row = Self::default();
        row.text
            .reserve(envelope.payload.len().min(USUAL_TEXT_BYTES));
        if let Some(evaluator) = &route.column_evaluator {
            for (name, result) in evaluator.columns(envelope)? {
                if let Some(position) = table.position(name) {
                    let column = &table.columns[position];
                    if row.is_taken(position, name, column) {
                        continue;
                    }
                    let value = value::from_result(&result, column);
                    row.set(
                        position,
                        value.map_err(|error| RowError::unfit(column, error))?,
                    );
                }
            }
        } else {
            let mut has_cut_name = Vec::new();
            for_each_field(&envelope.payload, |name, json| {
                let stored_name = table.cut(name);
                let Some(position) = table.position(name) else {
                    row.has_unknown_field = true;
                    let mut lost = table.lost_columns.iter();
                    row.has_lost_field |=
                        lost.any(|column| column.eq_ignore_ascii_case(stored_name));
                    return Ok(());
                };
                let column = &table.columns[position];
                if stored_name.len() < name.len() {
                    has_cut_name.push(position);
                }
                if has_cut_name.contains(&position) && row.names(position) {
                    return Err(RowError::SameColumn(column.name.clone()));
                }
                if column.takes_field() && !row.is_taken(position, name, column) {
                    let value = value::from_json(json, column);
                    row.set(
                        position,
                        value.map_err(|error| RowError::unfit(column, error))?,
                    );
                }
                Ok(())
            })?;
        }
        // A message whose only field has lost its column waits for it, like any other.
        if row.values.is_empty() && !row.has_lost_field {
            let columns = table.columns.iter().filter(|column| column.takes_field());
            let names = columns.map(|column| &column.name);
            return Err(RowError::Empty(quote_all(names, ", ")));
        }
        for name in key {
            if table.position(name).and_then(|at| row.value(at)).is_none() {
                return Err(RowError::NoKey(name.clone()));
            }
        }
        Ok(row)
    }

    /// Returns a row with NULL in the columns at these `positions`.
    pub(crate) fn of_nulls(positions: &[usize]) -> Self {
        let mut row = Self::default();
        for position in positions {
            row.set(*position, None);
        }
        row
    }

    fn find(&self, position: usize) -> Result<usize, usize> {
        self.values
            .binary_search_by_key(&position, |(column, _)| *column)
    }

    /// Returns whether `name` matches its column only in lower case, and the column has a value.
    fn is_taken(&self, position: usize, name: &str, column: &Column) -> bool {
        name != column.name && self.names(position)
    }

    /// Returns whether the row has a value or NULL for a column.
    pub(crate) fn names(&self, position: usize) -> bool {
        self.find(position).is_ok()
    }

    fn set(&mut self, position: usize, value: Option<Cow<'_, str>>) {
        let value = value.map(|value| {
            let start = self.text.len();
            self.text.push_str(&value);
            start..self.text.len()
        });
        match self.find(position) {
            Ok(index) => self.values[index].1 = value,
            Err(index) => self.values.insert(index, (position, value)),
        }
    }

    /// Returns the positions of the columns that the row names.
    pub(crate) fn positions(&self) -> impl Iterator<Item = usize> {
        self.values.iter().map(|(position, _)| *position)
    }

    /// Returns the value of a column, unless it is NULL or the row does not name it.
    pub(crate) fn value(&self, position: usize) -> Option<&str> {
        let range = self.values[self.find(position).ok()?].1.clone()?;
        Some(&self.text[range])
    }

    /// Returns the position of the only value that a server's message quotes. The server does not
    /// name the column of a value that it cannot parse.
    pub(crate) fn position_quoted_in(&self, message: &str) -> Option<usize> {
        let is_quoted = |value: &str| message.contains(&format!("\"{value}\""));
        let mut quoted = self
            .positions()
            .filter(|at| self.value(*at).is_some_and(is_quoted));
        let first = quoted.next()?;
        quoted.next().is_none().then_some(first)
    }

    /// Returns whether the row decides all columns of a unique index, so that a violation of it is
    /// a duplicate.
    pub(crate) fn fills(&self, index: &Index, table: &Table) -> bool {
        let is_named = |name: &String| table.position(name).is_some_and(|at| self.names(at));
        index.is_unique && !index.inputs.is_empty() && index.inputs.iter().all(is_named)
    }

    /// Returns the row's size in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.text.capacity() + self.values.len() * VALUE_OVERHEAD
    }
}

/// Calls `visit` with the name and the JSON of each field of an object.
fn for_each_field(
    payload: &[u8],
    mut visit: impl FnMut(&str, &str) -> Result<(), RowError>,
) -> Result<(), RowError> {
    let text = json::text(payload).ok_or(RowError::NotText)?;
    let finite;
    let fields = match parse_object(text) {
        Ok(fields) => fields,
        Err(_) if !text.trim_start().starts_with('{') => {
            // The error of `parse_object` would quote the value.
            serde_json::from_str::<IgnoredAny>(text).map_err(RowError::NotJson)?;
            return Err(RowError::NotObject);
        }
        Err(error) => {
            finite = json::replace_non_finite(text, "null").ok_or(RowError::NotJson(error))?;
            parse_object(&finite).map_err(RowError::NotJson)?
        }
    };
    for (name, value) in fields {
        // A name that is not Unicode is the name of no column.
        if let Ok(name) = value::unquote(name.get()) {
            visit(&name, value.get())?;
        }
    }
    Ok(())
}

fn parse_object(text: &str) -> serde_json::Result<Vec<(&RawValue, &RawValue)>> {
    struct Fields;

    impl<'de> Visitor<'de> for Fields {
        type Value = Vec<(&'de RawValue, &'de RawValue)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| object.next_entry().transpose()).collect()
        }
    }

    let mut parser = serde_json::Deserializer::from_str(text);
    let fields = parser.deserialize_map(Fields)?;
    parser.end()?;
    Ok(fields)
}

/// Calls `visit` with the name and the JSON of each value that a message has for its row.
fn for_each_value(
    route: &Route,
    envelope: &Envelope,
    mut visit: impl FnMut(&str, &str),
) -> Result<(), RowError> {
    let Some(evaluator) = &route.column_evaluator else {
        return for_each_field(&envelope.payload, |name, json| {
            visit(name, json);
            Ok(())
        });
    };
    for (name, result) in evaluator.columns(envelope)? {
        visit(name, &value::to_json(&result, value::hex));
    }
    Ok(())
}

/// The columns of `to.key`. Their values are compared without the table, which may be unreachable.
#[derive(Debug, PartialEq)]
pub(crate) struct RowKey(pub(crate) Vec<String>);

impl ValueKeys for RowKey {
    fn key(&self, route: &Route, envelope: &Envelope) -> Option<Vec<String>> {
        let mut values = vec![None; self.0.len()];
        let visit = |name: &str, json: &str| {
            for (column, value) in self.0.iter().zip(&mut values) {
                // As in a row, the exact name wins over another spelling.
                if column == name || (value.is_none() && column.eq_ignore_ascii_case(name)) {
                    *value = key_text(json);
                }
            }
        };
        for_each_value(route, envelope, visit).ok()?;
        values.into_iter().collect()
    }
}

/// Returns one text for `7`, `7.0` and `"7"`, which select the same row, and `None` for NULL.
fn key_text(json: &str) -> Option<String> {
    if json.starts_with('"') {
        return value::unquote(json).ok().map(Cow::into_owned);
    }
    if json.contains('.') && !json.contains(['e', 'E']) {
        return Some(json.trim_end_matches('0').trim_end_matches('.').to_owned());
    }
    (json != "null").then(|| json.to_owned())
}

/// Shows the row of a message as a JSON object, as far as it is known without the table.
#[derive(Debug, PartialEq)]
pub(crate) struct RowPreview {
    pub(crate) key: Vec<String>,
}

impl PayloadEncoder for RowPreview {
    fn encode(&self, route: &Route, envelope: &Envelope) -> Result<Option<Bytes>, NameRejected> {
        let mut fields = Vec::new();
        let mut missing = Vec::from_iter(&self.key);
        for_each_value(route, envelope, |name, json| {
            missing.retain(|key| !key.eq_ignore_ascii_case(name) || json == "null");
            fields.push(format!("{}:{json}", serde_json::Value::from(name)));
        })?;
        if fields.is_empty() {
            return Err(RowError::Empty("of the table".to_owned()).into());
        }
        if let Some(&name) = missing.first() {
            return Err(RowError::NoKey(name.clone()).into());
        }
        Ok(Some(format!("{{{}}}", fields.join(",")).into()))
    }
}

impl SinkPreview for RowPreview {
    fn apply(
        &self,
        route: &Route,
        _: &Envelope,
        preview: &mut Preview,
    ) -> Result<(), NameRejected> {
        let mut request = format!("INSERT INTO {}", preview.name);
        if !self.key.is_empty() {
            request += &format!(", or UPDATE by {}", self.key.join(", "));
        }
        if route.column_evaluator.is_none() {
            request += " (the fields that have a column)";
        }
        request += "; this preview does not check types";
        preview.request = Some(request);
        preview.content_type = None;
        preview.headers.clear();
        Ok(())
    }
}
