//! The entry point of the `cel` crate's interpreter.

use cel::common::value::CowVal;
use cel::{Context, ExecutionError, IdedExpr, Value};

/// The stack size for a thread that evaluates expressions, in bytes.
///
/// The interpreter recurses, and its frames are about 20 times as large in an unoptimized build.
/// An expression at the nesting limit uses less than half of this size. In an optimized build, it
/// is the default size of Rust's threads.
pub const THREAD_STACK_BYTES: usize = if cfg!(debug_assertions) {
    16 << 20
} else {
    2 << 20
};

/// Evaluates `tree`.
///
/// `resolve_val` is the whole interpreter and is `#[inline(always)]`, so each module that called it
/// would compile its own copy.
pub(crate) fn interpret<'e, 'v>(
    tree: &'e IdedExpr,
    context: &'e Context<'_, 'v>,
) -> Result<CowVal<'e, 'v>, ExecutionError> {
    Value::resolve_val(tree, context)
}
