//! Rewrites a validated tree into one that has the same value, and that the interpreter evaluates
//! faster. If it fails, the original tree has the error to report.

use cel::IdedExpr;
use cel::common::ast::{CallExpr, ComprehensionExpr, Expr, LiteralValue, operators};

use crate::functions::{CHARGE, ORDERINGS, REPEAT, SPEND, is_mixed_arithmetic};
use crate::rewrite::{borrowed_variable, without_charges};
use crate::tree::{children, wrap};

const COMPARISONS: [&str; 6] = {
    use operators::*;
    [
        EQUALS,
        NOT_EQUALS,
        LESS,
        LESS_EQUALS,
        GREATER,
        GREATER_EQUALS,
    ]
};

/// Replaces each `a.b` with `a["b"]`.
///
/// For `a.b.c`, the interpreter builds the names `a.b.c` and `a.b` at each evaluation, and searches
/// its variables and types for them.
pub(crate) fn index_fields(tree: &mut IdedExpr) {
    for child in children(&mut tree.expr) {
        index_fields(child);
    }
    if let Expr::Select(select) = &mut tree.expr
        && !select.test
    {
        let field = IdedExpr {
            id: tree.id,
            expr: Expr::Literal(LiteralValue::String(select.field.clone().into())),
        };
        tree.expr = Expr::Call(CallExpr {
            func_name: operators::INDEX.to_owned(),
            target: None,
            args: vec![std::mem::take(&mut *select.operand), field],
        });
    }
}

/// Replaces `<`, `<=`, `>` and `>=` with functions.
///
/// For these operators, the interpreter allocates an error message even if the comparison succeeds.
pub(crate) fn replace_orderings(tree: &mut IdedExpr) {
    for child in children(&mut tree.expr) {
        replace_orderings(child);
    }
    if let Expr::Call(call) = &mut tree.expr
        && let Some((_, function, _)) = ORDERINGS.iter().find(|(name, ..)| *name == call.func_name)
    {
        (*function).clone_into(&mut call.func_name);
    }
}

/// Removes the charge for reading a loop's `element` in an operation such as `x.temp > 30`.
///
/// Its result is a number or a boolean, and it costs no more than the copy of the element that the
/// loop has made anyway. The loop still pays for the operation itself.
pub(crate) fn waive_charges(tree: &mut IdedExpr, element: Option<&str>) {
    if let Expr::Comprehension(node) = &mut tree.expr {
        waive_charges(&mut node.iter_range, element);
        waive_charges(&mut node.loop_step, Some(&node.iter_var));
        return;
    }
    if let Expr::Call(call) = &mut tree.expr
        && (COMPARISONS.contains(&&*call.func_name) || is_mixed_arithmetic(&call.func_name))
        && let [left, right] = &mut *call.args
        && let Expr::Literal(LiteralValue::Int(_) | LiteralValue::Double(_)) = right.expr
        && let Some([read, _]) = arguments(left, CHARGE)
        && element.is_some_and(|element| borrowed_variable(read) == Some(element))
    {
        *left = read.clone();
    }
    for child in children(&mut tree.expr) {
        waive_charges(child, element);
    }
}

/// Replaces each `list.filter(x, a).map(x, b)` with `list.map(x, a, b)`, which copies an element
/// once instead of four times. Returns whether there was one.
pub(crate) fn join_loops(tree: &mut IdedExpr) -> bool {
    let mut is_changed = false;
    if let Expr::Comprehension(map) = &mut tree.expr
        && let Some(joined) = joined_loop(map)
    {
        **map = joined;
        is_changed = true;
    }
    for child in children(&mut tree.expr) {
        is_changed |= join_loops(child);
    }
    is_changed
}

fn joined_loop(map: &ComprehensionExpr) -> Option<ComprehensionExpr> {
    let [range, steps] = arguments(&map.iter_range, REPEAT)? else {
        return None;
    };
    let Expr::Comprehension(filter) = &range.expr else {
        return None;
    };
    let Expr::Literal(LiteralValue::UInt(steps)) = &steps.expr else {
        return None;
    };
    let has_one_variable = map.iter_var2.is_none() && filter.iter_var2.is_none();
    if !has_one_variable || map.iter_var != filter.iter_var {
        return None;
    }
    let mut joined = (**filter).clone();
    let Expr::Call(choice) = &mut joined.loop_step.expr else {
        return None;
    };
    let (operators::CONDITIONAL, [_, append, _]) = (&*choice.func_name, &mut *choice.args) else {
        return None;
    };
    let kept = appended(append)?;
    if !matches!(&without_charges(kept).expr, Expr::Ident(name) if *name == map.iter_var) {
        return None;
    }
    // Only the elements that pass the filter cost the steps of `map`.
    *kept = appended(&mut map.loop_step.clone())?.clone();
    wrap(kept, SPEND, *steps.inner());
    Some(joined)
}

fn arguments<'a>(tree: &'a IdedExpr, function: &str) -> Option<&'a [IdedExpr]> {
    match &tree.expr {
        Expr::Call(call) if call.func_name == function => Some(&call.args),
        _ => None,
    }
}

/// Returns `a` for the step `@result + [a]`.
fn appended(step: &mut IdedExpr) -> Option<&mut IdedExpr> {
    let Expr::Call(call) = &mut step.expr else {
        return None;
    };
    let (operators::ADD, [_, list]) = (&*call.func_name, &mut *call.args) else {
        return None;
    };
    match &mut list.expr {
        Expr::List(list) => list.elements.first_mut(),
        _ => None,
    }
}
