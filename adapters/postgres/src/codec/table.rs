//! A table as the catalogue describes it. `client/table.sql` produces these fields.

use serde::Deserialize;

use crate::config::SinkConfig;

/// Quotes a name for use in SQL.
pub(crate) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes each name, and puts `separator` between them.
pub(crate) fn quote_all(names: impl IntoIterator<Item: AsRef<str>>, separator: &str) -> String {
    Vec::from_iter(names.into_iter().map(|name| quote(name.as_ref()))).join(separator)
}

/// A table or view, and what the gateway's user may do with it.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Table {
    pub(crate) id: u32,
    pub(crate) schema: String,
    pub(crate) name: String,
    /// The role that the gateway has.
    pub(crate) user: String,
    /// The length to which the server cuts a name, without an error.
    max_name_bytes: Option<usize>,
    pub(crate) is_view: bool,
    /// Whether the table is partitioned, and has no partition yet.
    pub(crate) lacks_partitions: bool,
    pub(crate) has_rules: bool,
    /// Whether a trigger can change a row before it is inserted.
    pub(crate) has_triggers: bool,
    pub(crate) has_row_security: bool,
    /// Whether a policy of row-level security applies to inserts.
    pub(crate) has_policies: bool,
    /// Whether no trigger, rule, policy, check, index expression or publication sees a row's values.
    pub(crate) hides_overwrites: bool,
    /// The IDs of this table, and of all tables that it is a partition or a child of.
    pub(crate) ancestors: Vec<u32>,
    pub(crate) columns: Vec<Column>,
    pub(crate) indexes: Vec<Index>,
    /// The columns that the route has filled, and that were then renamed or dropped.
    #[serde(skip)]
    pub(crate) lost_columns: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Column {
    pub(crate) name: String,
    /// The type in SQL, without its domain and its length. A cast to those would truncate text.
    pub(crate) type_name: String,
    /// The same with its length or precision, to which a stored value is padded or rounded.
    pub(crate) stored_type: String,
    /// Whether the type has a B-tree operator class of its own, and with it `=`.
    pub(crate) has_equality: bool,
    /// The kind of the type, or of its elements.
    pub(crate) kind: TypeKind,
    pub(crate) is_array: bool,
    pub(crate) is_required: bool,
    /// The length up to which the column takes each value that can be cast to `stored_type`. `None`
    /// is any length. It is 0 if only a write shows that, as for a domain or indexed text.
    pub(crate) safe_bytes: Option<usize>,
    pub(crate) has_default: bool,
    /// The default in SQL, unless it comes from a domain, an identity or a view.
    pub(crate) default: Option<String>,
    /// Whether a trigger runs only for the updates that name the column.
    pub(crate) has_trigger: bool,
    /// Whether a sequence provides the default, as in serial and identity columns.
    pub(crate) is_serial: bool,
    /// The ID of the sequence that `default` uses.
    pub(crate) sequence: Option<u32>,
    pub(crate) is_generated: bool,
    /// The sequence of the default, if the user may not use it.
    pub(crate) denied_sequence: Option<String>,
    privileges: Vec<String>,
}

/// The types whose values need a conversion. Each is known by its output function, which a domain
/// shares with its base type.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum TypeKind {
    #[serde(alias = "int2out", alias = "int4out", alias = "int8out")]
    Integer,
    #[serde(alias = "float4out", alias = "float8out", alias = "numeric_out")]
    Number,
    #[serde(alias = "timestamp_out", alias = "timestamptz_out")]
    Timestamp,
    #[serde(alias = "date_out")]
    Date,
    #[serde(alias = "time_out", alias = "timetz_out")]
    TimeOfDay,
    /// A range or multirange of times or dates. The query gives these their own name.
    TimeRange,
    #[serde(alias = "json_out", alias = "jsonb_out")]
    Json,
    #[serde(alias = "byteaout")]
    Bytes,
    #[default]
    #[serde(other)]
    Other,
}

/// A unique index, or the index of an exclusion constraint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Index {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) is_unique: bool,
    /// False for a deferrable constraint, which `ON CONFLICT` does not support.
    pub(crate) is_immediate: bool,
    /// Whether the index has `NULLS NOT DISTINCT`.
    pub(crate) matches_nulls: bool,
    /// Whether its last key is a range `WITHOUT OVERLAPS`.
    pub(crate) is_temporal: bool,
    /// Whether the index is valid, compares with `=`, and has neither expressions nor a condition.
    pub(crate) is_plain: bool,
    /// The indexed columns, including those that its expressions read.
    pub(crate) columns: Vec<String>,
    /// The same, with each generated column replaced by those that it is computed from.
    pub(crate) inputs: Vec<String>,
}

/// The reason why a route can write no row to its table.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mismatch {
    #[error("does not exist")]
    NoTable,
    #[error("has no column {}", quote(.0))]
    NoColumn(String),
    #[error("has only the column {} for two names, because it cuts long ones", quote(.0))]
    SameColumn(String),
    #[error("generates the column {} itself", quote(.0))]
    Generated(String),
    #[error("numbers the key column {} itself, so no field fills it", quote(.0))]
    SerialKey(String),
    #[error("has no unique index on exactly the columns of `key` ({0})")]
    NoIndex(String),
}

impl Column {
    /// Returns whether a JSON field of the column's name fills it.
    pub(crate) const fn takes_field(&self) -> bool {
        !self.is_serial && !self.is_generated
    }

    pub(crate) fn allows(&self, privilege: &str) -> bool {
        self.privileges.iter().any(|granted| granted == privilege)
    }
}

impl TypeKind {
    pub(crate) const fn has_times(self) -> bool {
        matches!(
            self,
            Self::Timestamp | Self::Date | Self::TimeOfDay | Self::TimeRange
        )
    }
}

impl Index {
    /// Returns whether `ON CONFLICT` can name this index by its columns.
    pub(crate) const fn can_be_named(&self) -> bool {
        self.is_unique && self.is_immediate && self.is_plain
    }
}

impl Table {
    /// Returns the quoted name with its schema.
    pub(crate) fn sql_name(&self) -> String {
        quote_all([&self.schema, &self.name], ".")
    }

    /// Returns `name` as the server has stored it. PostgreSQL (12 to 18) cuts one at 63 bytes.
    pub(crate) fn cut<'a>(&self, name: &'a str) -> &'a str {
        &name[..name.floor_char_boundary(self.max_name_bytes.unwrap_or(usize::MAX))]
    }

    /// Finds the column of exactly this name, or else that of the name in lower case, which is what
    /// SQL makes of a name without quotes. A long name is cut first.
    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        let name = self.cut(name);
        let names = || self.columns.iter().map(|column| column.name.as_str());
        let lower_case = name.bytes().map(|byte| byte.to_ascii_lowercase());
        let exact = names().position(|column| column == name);
        exact.or_else(|| {
            names().position(|column| {
                column.len() == name.len() && column.bytes().eq(lower_case.clone())
            })
        })
    }

    /// Returns the name of the column that `name` selects, or else `name`.
    pub(crate) fn column_name(&self, name: &str) -> String {
        let column = self.column(name);
        column.map_or(name, |column| &column.name).to_owned()
    }

    pub(crate) fn column(&self, name: &str) -> Option<&Column> {
        self.columns.get(self.position(name)?)
    }

    /// Checks that the table has the columns and the index that a route names.
    pub(crate) fn check(&self, config: &SinkConfig) -> Result<(), Mismatch> {
        for name in config.columns.keys().chain(config.key.iter()) {
            let Some(column) = self.column(name) else {
                return Err(Mismatch::NoColumn(name.clone()));
            };
            if column.is_generated {
                return Err(Mismatch::Generated(name.clone()));
            }
            if column.is_serial && config.columns.is_empty() {
                return Err(Mismatch::SerialKey(name.clone()));
            }
        }
        let names = || config.columns.keys();
        for name in names().filter(|name| self.cut(name).len() < name.len()) {
            if names().any(|other| other != name && self.position(other) == self.position(name)) {
                return Err(Mismatch::SameColumn(self.column_name(name)));
            }
        }
        let key = Vec::from_iter(config.key.iter().map(|name| self.column_name(name)));
        let is_key = |index: &Index| {
            index.can_be_named()
                && index.columns.len() == key.len()
                && index.columns.iter().all(|name| key.contains(name))
        };
        if config.key.is_empty() || self.indexes.iter().any(is_key) {
            Ok(())
        } else {
            Err(Mismatch::NoIndex(quote_all(&key, ", ")))
        }
    }
}
