//! A serde deserializer over the positioned tree.
//!
//! Serde stops at the first error. The [`Reader`](super::Reader) therefore marks the offending
//! node as dropped and deserializes again, until the rest of the table is valid.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::fmt;

use serde::de::value::{SeqAccessDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{self, DeserializeSeed, IntoDeserializer as _, Visitor};

use super::tree::{Entry, Node, Table, Value, join};
use super::{Context, Diagnostics, Location, secret};

/// Separates the parts of an [`invalid`] error, since serde passes errors on as text.
pub(super) const SEPARATOR: char = '\u{1f}';

/// Creates the error of a custom `Deserialize` implementation, with a code and a help text.
///
/// `$KEY` in `message` and `help` is replaced with the name of the key. An empty `help` is
/// replaced with the key's description.
pub fn invalid<E: de::Error>(
    code: &'static str,
    message: impl fmt::Display,
    help: impl fmt::Display,
) -> E {
    E::custom(format_args!("{message}{SEPARATOR}{code}{SEPARATOR}{help}"))
}

/// The identity of a node or table, which is its address in the immutable tree.
pub(super) fn id<T>(item: &T) -> usize {
    std::ptr::from_ref(item).addr()
}

/// The state of deserializing a table and its nested tables, kept across retries.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Nodes that had an error and are skipped.
    pub(super) dropped: HashSet<usize>,
    /// Nodes that are the `_env` or `_file` form of a secret.
    pub(super) secrets: HashSet<usize>,
    /// The field names of the structs that each table was read into.
    pub(super) fields: HashMap<usize, Vec<&'static str>>,
    pub(super) diagnostics: Diagnostics,
}

impl Progress {
    fn is_dropped(&self, node: &Node) -> bool {
        let items = node.items();
        self.dropped.contains(&id(node))
            || (!items.is_empty() && items.iter().all(|item| self.dropped.contains(&id(item))))
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Problem {
    /// The value has another type than the one described.
    #[error("expected {0}")]
    Type(String),
    /// The string matches none of these variants.
    #[error("expected one of {}", .0.join(", "))]
    Variant(&'static [&'static str]),
    /// The table lacks this key.
    #[error("`{0}` is missing")]
    Missing(&'static str),
    /// The error of a `Deserialize` implementation, which may come from [`invalid`].
    #[error("{0}")]
    Custom(String),
    /// The problem is reported elsewhere.
    #[error("invalid value")]
    Reported,
}

/// The node that caused an error.
#[derive(Debug)]
pub(super) struct InvalidNode {
    pub(super) id: usize,
    pub(super) value: Value,
    pub(super) location: Location,
    /// The keys that lead to the node from the table being read.
    pub(super) keys: Vec<String>,
    pub(super) is_item: bool,
}

impl InvalidNode {
    pub(super) fn new(node: &Node, path: &str, is_item: bool) -> Box<Self> {
        Box::new(Self {
            id: id(node),
            value: node.value.clone(),
            location: Location::new(&node.origin, path.to_owned()),
            keys: Vec::new(),
            is_item,
        })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{problem}")]
pub(super) struct Error {
    pub(super) problem: Problem,
    pub(super) invalid_node: Option<Box<InvalidNode>>,
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        let invalid_node = None;
        Self {
            problem,
            invalid_node,
        }
    }
}

impl de::Error for Error {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Problem::Custom(text.to_string()).into()
    }

    fn invalid_type(_: de::Unexpected<'_>, description: &dyn de::Expected) -> Self {
        expected(description)
    }

    fn unknown_variant(_: &str, variants: &'static [&'static str]) -> Self {
        Problem::Variant(variants).into()
    }

    fn missing_field(field: &'static str) -> Self {
        Problem::Missing(field).into()
    }
}

/// Deserializes one node.
#[derive(Clone, Copy)]
pub(super) struct NodeDeserializer<'a> {
    pub(super) node: &'a Node,
    /// The dotted path of the table or key.
    pub(super) path: &'a str,
    /// The table that contains the node, its path, and the field that the node is read into.
    pub(super) parent: Option<(&'a Table, &'a str, &'a str)>,
    pub(super) context: &'a Context,
    pub(super) progress: &'a RefCell<Progress>,
}

impl<'a> NodeDeserializer<'a> {
    /// Returns the text of an environment override, which is converted to the requested type.
    fn override_text(self) -> Option<&'a str> {
        if self.node.origin.is_env() {
            self.node.text()
        } else {
            None
        }
    }

    fn text(self) -> Result<&'a str, Error> {
        self.node.text().ok_or_else(|| expected("a string"))
    }

    /// Passes the items of an array or of a comma-separated override to `visit`.
    fn with_items<T>(self, visit: impl FnOnce(Items<'_>) -> Result<T, Error>) -> Result<T, Error> {
        let Some(text) = self.override_text() else {
            return visit(Items(self, self.node.items().iter()));
        };
        let texts = text.split(',').map(str::trim);
        let node = |text: &str| Node {
            value: Value::Text(text.to_owned()),
            origin: self.node.origin.clone(),
        };
        let items: Vec<Node> = texts.filter(|text| !text.is_empty()).map(node).collect();
        // The items are temporary, so an error is attributed to the override as a whole.
        visit(Items(self, items.iter())).map_err(|error| error.problem.into())
    }

    /// Returns the entries of a table: all of them, or those that belong to a struct's `fields`.
    fn entries(self, fields: Option<&'static [&'static str]>) -> Result<Entries<'a>, Error> {
        let table: &Table = self.node.table().ok_or_else(|| expected("a table"))?;
        let mut progress = self.progress.borrow_mut();
        if let Some(fields) = fields {
            let known = progress.fields.entry(id(table)).or_default();
            for field in fields {
                if !known.contains(field) {
                    known.push(field);
                }
            }
        }
        let field_of = |entry: &'a Entry| {
            let key = entry.key.as_str();
            if progress.is_dropped(&entry.node) {
                return None;
            }
            let Some(fields) = fields.filter(|fields| !fields.contains(&key)) else {
                return Some((key, entry));
            };
            // The key may be a form of a secret. Only the first form is passed to the visitor.
            let (field, _) = key.rsplit_once('_')?;
            let is_first = table.secret_forms(field).first()?.key == key;
            (fields.contains(&field) && is_first).then_some((field, entry))
        };
        let entries: Vec<_> = table.entries.iter().filter_map(field_of).collect();
        Ok(Entries {
            outer: self,
            table,
            entries: entries.into_iter(),
            current: None,
        })
    }

    /// Rejects a `key` such as `name_file` if reading `field` showed that it is not a secret.
    fn check_key(self, field: &str, key: &str) -> Result<(), Error> {
        if field == key || self.progress.borrow().secrets.contains(&id(self.node)) {
            return Ok(());
        }
        Err(self.locate(Problem::Reported.into(), key))
    }

    /// Records that `error` occurred in this node, which is the value of `key`.
    fn locate(self, mut error: Error, key: &str) -> Error {
        let this_node = || InvalidNode::new(self.node, self.path, false);
        let invalid_node = error.invalid_node.get_or_insert_with(this_node);
        invalid_node.keys.insert(0, key.to_owned());
        error
    }
}

fn expected(description: impl fmt::Display) -> Error {
    Problem::Type(description.to_string()).into()
}

macro_rules! forward {
    ($target:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.$target(visitor)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for NodeDeserializer<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Some(Ok(flag)) = self.override_text().map(str::parse) {
            return visitor.visit_bool(flag);
        }
        match &self.node.value {
            Value::Text(text) => visitor.visit_str(text),
            Value::Integer(number) => visitor.visit_i64(*number),
            Value::Float(number) => visitor.visit_f64(*number),
            Value::Bool(flag) => visitor.visit_bool(*flag),
            Value::Array(_) => self.deserialize_seq(visitor),
            Value::Table(_) => visitor.visit_map(self.entries(None)?),
            Value::Unsupported(_) => Err(expected(&visitor as &dyn de::Expected)),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match (&self.node.value, self.override_text().map(str::parse)) {
            (&Value::Bool(flag), _) | (_, Some(Ok(flag))) => visitor.visit_bool(flag),
            _ => Err(expected("`true` or `false`")),
        }
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match (&self.node.value, self.override_text().map(str::parse)) {
            (&Value::Integer(number), _) | (_, Some(Ok(number))) => visitor.visit_i64(number),
            _ => Err(expected("a whole number")),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match (&self.node.value, self.override_text().map(str::parse)) {
            (&Value::Integer(number), _) => visitor.visit_i64(number),
            (&Value::Float(number), _) | (_, Some(Ok(number))) => visitor.visit_f64(number),
            _ => Err(expected("a number")),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.text()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    /// Recognizes the value types that need the context or the enclosing table by their names.
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match (name, self.parent) {
            ("$Secret", Some((table, path, field))) => {
                let progress = &mut *self.progress.borrow_mut();
                let forms = table.secret_forms(field);
                let ids = forms.iter().map(|entry| id(&entry.node));
                progress.secrets.extend(ids);
                self.text()?;
                let out = &mut progress.diagnostics;
                let secret = secret::resolve(field, &forms, path, self.context, out);
                let secret = secret.ok_or(Problem::Reported)?;
                let file = secret.path().map(std::path::Path::to_string_lossy);
                let parts = std::iter::once(secret.expose()).chain(file.as_deref());
                visitor.visit_newtype_struct(SeqDeserializer::new(parts))
            }
            ("$FilePath", _) => {
                let path = self.context.resolve(self.text()?.as_ref());
                visitor.visit_newtype_struct(StrDeserializer::new(&path.to_string_lossy()))
            }
            ("$OneOrMany", _) => self.with_items(|items| {
                visitor.visit_newtype_struct(SeqAccessDeserializer::new(items))
            }),
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match (&self.node.value, self.override_text()) {
            (Value::Array(_), _) | (_, Some(_)) => {
                self.with_items(|items| visitor.visit_seq(items))
            }
            _ => Err(expected("an array")),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.entries(None)?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_map(self.entries(Some(fields))?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self.text()?.into_deserializer())
    }

    forward!(deserialize_i64: deserialize_i8 deserialize_i16 deserialize_i32);
    forward!(deserialize_i64: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    forward!(deserialize_f64: deserialize_f32);
    forward!(deserialize_str: deserialize_string deserialize_char deserialize_identifier);
    serde::forward_to_deserialize_any! {
        bytes byte_buf unit unit_struct tuple tuple_struct ignored_any
    }
}

/// An array and its remaining items.
struct Items<'a>(NodeDeserializer<'a>, std::slice::Iter<'a, Node>);

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Self(array, items) = self;
        let Some(node) = items.find(|item| !array.progress.borrow().is_dropped(item)) else {
            return Ok(None);
        };
        let item = NodeDeserializer {
            node,
            parent: None,
            ..*array
        };
        seed.deserialize(item).map(Some).map_err(|mut error| {
            let locate = || InvalidNode::new(node, array.path, id(node) != id(array.node));
            error.invalid_node.get_or_insert_with(locate);
            error
        })
    }
}

struct Entries<'a> {
    outer: NodeDeserializer<'a>,
    table: &'a Table,
    /// The entries to visit, each with the name of its field.
    entries: std::vec::IntoIter<(&'a str, &'a Entry)>,
    current: Option<(&'a str, &'a Entry)>,
}

impl<'de> de::MapAccess<'de> for Entries<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        self.current = self.entries.next();
        self.current
            .map(|(field, _)| seed.deserialize(field.into_deserializer()))
            .transpose()
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        let (field, entry) = self.current.take().ok_or(Problem::Reported)?;
        let value = NodeDeserializer {
            node: &entry.node,
            path: &join(self.outer.path, &entry.key),
            parent: Some((self.table, self.outer.path, field)),
            ..self.outer
        };
        let result = seed.deserialize(value);
        value.check_key(field, &entry.key)?;
        result.map_err(|error| value.locate(error, &entry.key))
    }
}
