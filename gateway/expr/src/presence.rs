//! Makes `has()`, `.?` and `[?]` find nothing in a value that has no fields, such as `21.5`. The
//! interpreter would fail, but the payloads below one topic filter often differ in their shape.

use cel::IdedExpr;
use cel::common::ast::{Expr, LiteralValue, operators};

use crate::functions::{IF_COLLECTION, IF_MAP};
use crate::rewrite::{selected_from, without_charges};
use crate::tree::{children, wrap};

/// Wraps the operand of each selection that may find nothing.
pub(crate) fn guard_selections(tree: &mut IdedExpr) {
    for child in children(&mut tree.expr) {
        guard_selections(child);
    }
    let is_optional = is_optional(tree);
    match &mut tree.expr {
        Expr::Select(select) if select.test || is_optional => wrap(&mut select.operand, IF_MAP, 0),
        Expr::Call(call) if is_optional => {
            if let [operand, key] = call.args.as_mut_slice() {
                let is_name = matches!(key.expr, Expr::Literal(LiteralValue::String(_)));
                wrap(operand, if is_name { IF_MAP } else { IF_COLLECTION }, 0);
            }
        }
        _ => {}
    }
}

/// Returns whether `tree` is an optional selection, or one that continues it, as in `a.?b.c`.
fn is_optional(tree: &IdedExpr) -> bool {
    let Some(operand) = selected_from(&tree.expr) else {
        return false;
    };
    let starts = matches!(&tree.expr, Expr::Call(call) if call.func_name != operators::INDEX);
    starts || is_optional(without_charges(operand))
}
