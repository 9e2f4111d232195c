//! Charges the values that an expression copies to the [memory](crate::memory) of its message.
//!
//! The interpreter has no hook for its allocations, so a call is inserted wherever a value of any size
//! is copied. Without a loop, a small payload is evaluated without those calls.

use cel::common::ast::{Expr, operators};
use cel::common::types::CelUInt;
use cel::common::value::CowVal;
use cel::{ExecutionError, IdedExpr};

use crate::memory::{ELEMENT_BYTES, ENTRY_BYTES, MAP_BYTES, charge_copy, size_of_copy};
use crate::tree::{children, wrap};

/// `@copy(value, 0)` charges for a value that is about to be copied, or that is a new copy, and
/// returns it.
pub(crate) const COPY: &str = "@copy";
/// `@part(value, bytes)` charges `bytes`, and returns `value`, which is a part of a list or map
/// literal. It also charges for a value that was not computed, because the literal copies that.
pub(crate) const PART: &str = "@part";

/// The size up to which the copies of a payload cannot matter without a loop.
pub(crate) const MAX_UNCHARGED_PAYLOAD_BYTES: usize = 4 << 10;

/// The functions whose result is a copy of their operands, by their names in a rewritten tree.
const COPY_OPERANDS: [&str; 12] = [
    "@+",
    "@sort",
    "@sortBy",
    "flatten",
    "merge",
    "optional.of",
    "optional.ofNonZeroValue",
    "orValue",
    "reverse",
    "slice",
    "value",
    "without",
];
/// The functions whose result can be much larger or smaller than their operands.
const BUILD_RESULT: [&str; 3] = [operators::OPT_INDEX, operators::OPT_SELECT, "split"];
/// Functions whose result is always a new value.
const ARITHMETIC: [&str; 5] = ["@+", "@-", "@*", "@/", "@%"];

/// Inserts the calls of [`COPY`] and [`PART`]. Returns whether the tree has a loop, which can multiply
/// any payload.
pub(crate) fn charge_copies(tree: &mut IdedExpr) -> bool {
    if matches!(tree.expr, Expr::List(_) | Expr::Map(_)) {
        return charge_literal(tree);
    }
    let calls = |names: &[&str]| match &tree.expr {
        Expr::Call(call) => names.contains(&&*call.func_name),
        _ => false,
    };
    let copies_operands = calls(&COPY_OPERANDS);
    let builds_result = calls(&BUILD_RESULT);
    let mut has_loop = matches!(tree.expr, Expr::Comprehension(_));
    for child in children(&mut tree.expr) {
        has_loop |= charge_copies(child);
        if copies_operands && !matches!(child.expr, Expr::Literal(_)) {
            wrap(child, COPY, 0);
        }
    }
    if builds_result {
        wrap(tree, COPY, 0);
    }
    has_loop
}

/// Like [`charge_copies`], for a list or map literal.
///
/// A call takes about as long as an operator, so one of them charges for the tables of the literal
/// and of those in it. The literal itself is not wrapped, because the interpreter would no longer
/// recognize the step of a macro.
fn charge_literal(literal: &mut IdedExpr) -> bool {
    let mut parts = Vec::new();
    let mut bytes = collect_parts(&mut literal.expr, &mut parts);
    let mut has_loop = false;
    while let Some(part) = parts.pop() {
        let may_be_copied = match &part.expr {
            Expr::Literal(_) | Expr::List(_) | Expr::Map(_) => false,
            Expr::Call(call) => !ARITHMETIC.contains(&&*call.func_name),
            _ => true,
        };
        has_loop |= charge_copies(part);
        let is_last_chance = parts.is_empty() && bytes > 0;
        if may_be_copied || is_last_chance {
            wrap(part, PART, std::mem::take(&mut bytes) as u64);
        }
    }
    has_loop
}

/// Adds the elements, keys and values of a literal and of those in it to `parts`. Returns the memory
/// of their tables.
fn collect_parts<'a>(literal: &'a mut Expr, parts: &mut Vec<&'a mut IdedExpr>) -> usize {
    let mut bytes = table_bytes(literal);
    for child in children(literal) {
        if children(&mut child.expr).is_empty() || table_bytes(&child.expr) == 0 {
            bytes += table_bytes(&child.expr);
            parts.push(child);
        } else {
            bytes += collect_parts(&mut child.expr, parts);
        }
    }
    bytes
}

/// Returns the memory of a list or map literal without its parts, and 0 for any other node.
fn table_bytes(expr: &Expr) -> usize {
    match expr {
        Expr::List(list) => list.elements.len() * ELEMENT_BYTES,
        Expr::Map(map) => MAP_BYTES + map.entries.len() * ENTRY_BYTES,
        _ => 0,
    }
}

pub(crate) fn copy<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>, ExecutionError> {
    charge(size_of_copy(args[0].as_ref()), args)
}

pub(crate) fn part<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let tables = args[1].downcast_ref::<CelUInt>();
    let tables = tables.map_or(0, |bytes| *bytes.inner() as usize);
    let copied = match &args[0] {
        CowVal::Borrowed(value) => size_of_copy(*value),
        CowVal::Owned(_) => 0,
    };
    charge(tables + copied, args)
}

fn charge<'b, 'v>(
    bytes: usize,
    mut args: Vec<CowVal<'b, 'v>>,
) -> Result<CowVal<'b, 'v>, ExecutionError> {
    charge_copy(bytes).map_err(|problem| ExecutionError::InternalError(problem.to_string()))?;
    Ok(args.swap_remove(0))
}
