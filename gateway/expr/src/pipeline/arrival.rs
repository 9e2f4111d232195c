//! Finds the values that a route computes from `received_at`. They differ between two copies of a
//! message, although its sender wrote the same.

use cel::IdedExpr;
use cel::common::ast::{EntryExpr, Expr, LiteralValue};

use super::Expressions;
use crate::Expression;
use crate::rewrite::operands;

const RECEIVED_AT: &str = "received_at";

/// Returns the columns that depend on the time of arrival. Without columns, returns such fields of
/// the new payload, as far as the expressions name them.
pub(super) fn columns(expressions: &Expressions) -> Vec<String> {
    let mut fields = Vec::new();
    for expression in expressions.split.iter().chain(&expressions.transform) {
        collect_fields(&expression.0.tree, &mut fields);
    }
    if expressions.columns.is_empty() {
        return fields;
    }
    let headers = expressions.headers.iter();
    let headers = headers.filter(|(_, expression)| mentions_arrival(&expression.0.tree));
    let headers = Vec::from_iter(headers.map(|(name, _)| name.clone()));
    let depends_on_arrival = |expression: &Expression| {
        let reads = &expression.0.reads;
        let reads_any = |variable, names: &[String]| {
            let read = reads.field(variable);
            read.is_some_and(|read| names.iter().any(|name| read.field(name).is_some()))
        };
        reads.field(RECEIVED_AT).is_some()
            || reads_any("headers", &headers)
            || ["json", "cbor", "payload"]
                .into_iter()
                .any(|variable| reads_any(variable, &fields))
    };
    let columns = expressions.columns.iter();
    columns
        .filter(|(_, expression)| depends_on_arrival(expression))
        .map(|(name, _)| name.clone())
        .collect()
}

/// Adds the keys of the outermost map literals whose values mention `received_at`.
fn collect_fields(tree: &IdedExpr, fields: &mut Vec<String>) {
    let Expr::Map(map) = &tree.expr else {
        for child in subtrees(tree) {
            collect_fields(child, fields);
        }
        return;
    };
    for entry in &map.entries {
        if let EntryExpr::MapEntry(entry) = &entry.expr
            && let Expr::Literal(LiteralValue::String(key)) = &entry.key.expr
            && mentions_arrival(&entry.value)
        {
            fields.push(key.inner().to_owned());
        }
    }
}

fn mentions_arrival(tree: &IdedExpr) -> bool {
    matches!(&tree.expr, Expr::Ident(name) if name == RECEIVED_AT)
        || subtrees(tree).into_iter().any(mentions_arrival)
}

fn subtrees(tree: &IdedExpr) -> Vec<&IdedExpr> {
    let mut subtrees = operands(&tree.expr);
    if let Expr::Comprehension(node) = &tree.expr {
        subtrees.extend([&node.loop_step, &node.result]);
    }
    subtrees
}
