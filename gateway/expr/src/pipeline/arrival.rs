//! Finds the values that a route computes from `received_at`. They differ between two copies of a
//! message, although its sender wrote the same.

use cel::IdedExpr;
use cel::common::ast::{EntryExpr, Expr, LiteralValue};

use super::Expressions;
use crate::Expression;
use crate::document::Projection;
use crate::rewrite::{operands, selected_from, without_charges};

const RECEIVED_AT: &str = "received_at";
/// The variables through which an expression reads the fields of a stamped payload.
const PAYLOADS: [&str; 3] = ["json", "cbor", "payload"];

/// The parts of a message that routes have computed from `received_at`, as far as their expressions
/// name them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArrivalStamps {
    fields: Vec<String>,
    headers: Vec<String>,
    /// `None` unless the last route has `to.columns`.
    columns: Option<Vec<String>>,
}

impl ArrivalStamps {
    /// Returns the stamps that both have. The others may be a sender's own values.
    #[must_use]
    pub fn shared_with(mut self, other: &Self) -> Self {
        self.fields.retain(|name| other.fields.contains(name));
        self.headers.retain(|name| other.headers.contains(name));
        self
    }

    /// Returns the stamped columns of `to.columns`, or without those the fields of the payload.
    #[must_use]
    pub fn columns(&self) -> &[String] {
        self.columns.as_ref().unwrap_or(&self.fields)
    }

    /// Returns the stamps of a message that had these, after a route's `expressions`.
    pub(super) fn after(&self, expressions: &Expressions) -> Self {
        let mut stamps = self.clone();
        if let Some(split) = &expressions.split {
            stamps.fields = self.fields_of(split, Vec::new());
        }
        let mut headers = stamps.headers.clone();
        for (name, expression) in &expressions.headers {
            headers.retain(|header| header != name);
            if stamps.are_read_by(&expression.0.tree) {
                headers.push(name.clone());
            }
        }
        if let Some(transform) = &expressions.transform {
            let is_whole = |name| transform.0.reads.field(name) == Some(&Projection::Whole);
            let mut kept = Vec::new();
            if PAYLOADS.into_iter().any(is_whole) {
                kept.clone_from(&stamps.fields);
            }
            stamps.fields = stamps.fields_of(transform, kept);
        }
        stamps.headers = headers;
        if !expressions.columns.is_empty() {
            let columns = expressions.columns.iter();
            let stamped = columns.filter(|(_, expression)| stamps.are_read_by(&expression.0.tree));
            stamps.columns = Some(stamped.map(|(name, _)| name.clone()).collect());
        }
        stamps
    }

    /// Returns the stamped fields of the payload that `expression` builds. The `kept` ones remain
    /// unless it replaces them.
    fn fields_of(&self, expression: &Expression, mut kept: Vec<String>) -> Vec<String> {
        self.collect_fields(&expression.0.tree, &mut kept);
        kept
    }

    /// Updates `fields` with the keys of the outermost map literals.
    fn collect_fields(&self, tree: &IdedExpr, fields: &mut Vec<String>) {
        let Expr::Map(map) = &tree.expr else {
            for child in subtrees(tree) {
                self.collect_fields(child, fields);
            }
            return;
        };
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else {
                continue;
            };
            let Some(key) = literal_text(&entry.key) else {
                continue;
            };
            if self.are_read_by(&entry.value) {
                fields.push(key.to_owned());
            } else if self.fields.iter().any(|field| field == key) {
                fields.retain(|field| field != key);
            }
        }
    }

    /// Returns whether `tree` reads `received_at` or one of the stamps.
    fn are_read_by(&self, tree: &IdedExpr) -> bool {
        if let Some((variable, field)) = selection(tree) {
            return self.of_variable(variable).iter().any(|name| name == field);
        }
        match &tree.expr {
            Expr::Ident(name) => name == RECEIVED_AT || !self.of_variable(name).is_empty(),
            _ => subtrees(tree)
                .into_iter()
                .any(|child| self.are_read_by(child)),
        }
    }

    fn of_variable(&self, variable: &str) -> &[String] {
        if variable == "headers" {
            &self.headers
        } else if PAYLOADS.contains(&variable) {
            &self.fields
        } else {
            &[]
        }
    }
}

/// Returns the variable and the field of `a.b`, `a["b"]` and their optional forms.
fn selection(tree: &IdedExpr) -> Option<(&str, &str)> {
    let Expr::Ident(variable) = &without_charges(selected_from(&tree.expr)?).expr else {
        return None;
    };
    let field = match &tree.expr {
        Expr::Select(select) => select.field.as_str(),
        other => literal_text(operands(other).get(1)?)?,
    };
    Some((variable, field))
}

fn literal_text(tree: &IdedExpr) -> Option<&str> {
    match &tree.expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner()),
        _ => None,
    }
}

fn subtrees(tree: &IdedExpr) -> Vec<&IdedExpr> {
    let mut subtrees = operands(&tree.expr);
    if let Expr::Comprehension(node) = &tree.expr {
        subtrees.extend([&node.loop_step, &node.result]);
    }
    subtrees
}
