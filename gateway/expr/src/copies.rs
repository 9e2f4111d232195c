//! Charges the values that an expression copies to the [memory](crate::memory) of its message.
//!
//! The interpreter has no hook for its allocations, so a call is inserted wherever a value of any size
//! is copied. Without a loop, a small payload is evaluated without those calls.

use cel::common::ast::{Expr, operators};
use cel::common::types::{CelMap, CelUInt};
use cel::common::value::CowVal;
use cel::{ExecutionError, IdedExpr};

use crate::memory::{ELEMENT_BYTES, ENTRY_BYTES, MAP_BYTES, charge_copy, size_of_value};
use crate::tree::{children, wrap};

/// `@copy(value, kind)` charges for `value` as one of the kinds below, and returns it.
pub(crate) const COPY: &str = "@copy";
/// A value that is about to be copied, or that is a new copy.
const WHOLE: u64 = 0;
/// An element of a list literal, which is copied unless it was computed.
const ELEMENT: u64 = 1;
/// The same for a key or value of a map literal.
const FIELD: u64 = 2;
/// A map literal, whose fields are charged already.
const TABLE: u64 = 3;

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

/// Inserts the calls of [`COPY`]. Returns whether the tree has a loop, which can multiply any payload.
pub(crate) fn charge_copies(tree: &mut IdedExpr) -> bool {
    let mut has_loop = matches!(tree.expr, Expr::Comprehension(_));
    let (of_operands, of_result) = match &tree.expr {
        Expr::List(_) => (Some(ELEMENT), None),
        Expr::Map(_) => (Some(FIELD), Some(TABLE)),
        Expr::Call(call) if COPY_OPERANDS.contains(&&*call.func_name) => (Some(WHOLE), None),
        Expr::Call(call) if BUILD_RESULT.contains(&&*call.func_name) => (None, Some(WHOLE)),
        _ => (None, None),
    };
    for child in children(&mut tree.expr) {
        has_loop |= charge_copies(child);
        if let Some(kind) = of_operands
            && !matches!(child.expr, Expr::Literal(_))
        {
            wrap(child, COPY, kind);
        }
    }
    if let Some(kind) = of_result {
        wrap(tree, COPY, kind);
    }
    has_loop
}

pub(crate) fn copy<'b, 'v>(
    mut args: Vec<CowVal<'b, 'v>>,
) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let value = &args[0];
    let if_borrowed = || match value {
        CowVal::Borrowed(value) => size_of_value(*value),
        CowVal::Owned(_) => 0,
    };
    let bytes = match args[1].downcast_ref::<CelUInt>().map(|kind| *kind.inner()) {
        Some(ELEMENT) => ELEMENT_BYTES + if_borrowed(),
        Some(FIELD) => if_borrowed(),
        Some(TABLE) => {
            let map = value.downcast_ref::<CelMap<'_>>();
            MAP_BYTES + map.map_or(0, |map| map.inner().len() * ENTRY_BYTES)
        }
        _ => size_of_value(value.as_ref()),
    };
    charge_copy(bytes).map_err(|problem| ExecutionError::InternalError(problem.to_string()))?;
    Ok(args.swap_remove(0))
}
