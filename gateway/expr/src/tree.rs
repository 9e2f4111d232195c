//! Walks and edits the syntax tree of an expression.

use cel::IdedExpr;
use cel::common::ast::{CallExpr, EntryExpr, Expr, LiteralValue};

/// Returns all subtrees of a node.
pub(crate) fn children(expr: &mut Expr) -> Vec<&mut IdedExpr> {
    match expr {
        Expr::Call(call) => call
            .target
            .as_deref_mut()
            .into_iter()
            .chain(&mut call.args)
            .collect(),
        Expr::Comprehension(node) => vec![
            &mut node.iter_range,
            &mut node.accu_init,
            &mut node.loop_cond,
            &mut node.loop_step,
            &mut node.result,
        ],
        Expr::List(list) => list.elements.iter_mut().collect(),
        Expr::Map(map) => {
            let entries = map.entries.iter_mut().map(|entry| match &mut entry.expr {
                EntryExpr::MapEntry(entry) => vec![&mut entry.key, &mut entry.value],
                EntryExpr::StructField(field) => vec![&mut field.value],
            });
            entries.flatten().collect()
        }
        Expr::Select(select) => vec![&mut *select.operand],
        Expr::Ident(_) | Expr::Literal(_) | Expr::Struct(_) | Expr::Unspecified => Vec::new(),
    }
}

/// Replaces `tree` with `function(tree, factor)`.
pub(crate) fn wrap(tree: &mut IdedExpr, function: &str, factor: u64) {
    let factor = IdedExpr {
        id: tree.id,
        expr: Expr::Literal(LiteralValue::UInt(factor.into())),
    };
    let operand = IdedExpr {
        id: tree.id,
        expr: std::mem::take(&mut tree.expr),
    };
    tree.expr = Expr::Call(CallExpr {
        func_name: function.to_owned(),
        target: None,
        args: vec![operand, factor],
    });
}
