//! Compiles one expression.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use cel::common::ast::{Expr, LiteralValue, operators};
use cel::{IdedExpr, ParseError};

use crate::copies::charge_copies;
use crate::document::Projection;
use crate::error::{CompileError, CompileProblem};
use crate::functions::{ENV, Pattern};
use crate::optimize::{index_fields, join_loops, replace_orderings, waive_charges};
use crate::presence::guard_selections;
use crate::rewrite::Rewriter;
use crate::tree::children;
use crate::types::{self, Types};
use crate::{MAX_EXPRESSION_BYTES, MAX_EXPRESSION_DEPTH, field_names};

/// The stack size of the parser's thread. The parser recurses once per operator of a chain.
const PARSER_STACK_BYTES: usize = 64 << 20;

/// The results of [`Expression::compile`] that are in use, by their text. Parsing takes longer than
/// planning a route, and a reload changes few expressions.
static IN_USE: Mutex<BTreeMap<Box<str>, Weak<Compiled>>> = Mutex::new(BTreeMap::new());

fn in_use() -> MutexGuard<'static, BTreeMap<Box<str>, Weak<Compiled>>> {
    IN_USE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A compiled CEL expression. Cloning is cheap.
#[derive(Clone)]
pub struct Expression(pub(crate) Arc<Compiled>);

pub(crate) struct Compiled {
    text: Box<str>,
    pub(crate) tree: IdedExpr,
    /// `tree` after [`crate::optimize`]. It has the same value, but may fail with another error.
    pub(crate) optimized: IdedExpr,
    /// `optimized` after [`charge_copies`], for loops and large payloads.
    pub(crate) charged: IdedExpr,
    pub(crate) has_loop: bool,
    /// Whether `optimized` reads fields in another order than `tree`.
    pub(crate) is_reordered: bool,
    /// Whether the expression reads a time in a zone, which may depend on `received_at`.
    pub(crate) reads_local_time: bool,
    /// The patterns of `matches`, which the tree refers to as `@0`, `@1` and so on.
    pub(crate) patterns: Vec<Pattern>,
    /// The variables that the expression reads, and their fields.
    pub(crate) reads: Projection,
    /// The types that the result can have.
    types: Types,
}

impl Drop for Compiled {
    fn drop(&mut self) {
        let mut in_use = in_use();
        // Another thread may have compiled the same text again.
        let entry = in_use.get(&self.text);
        if entry.is_some_and(|compiled| compiled.strong_count() == 0) {
            in_use.remove(&self.text);
        }
    }
}

impl Expression {
    /// Parses and validates an expression. Unless one with the same text is in use, this blocks
    /// while another thread runs the parser.
    ///
    /// # Errors
    /// Fails if `text` is not CEL, uses an unknown variable or function, fails for every message,
    /// or has a cost that grows faster than the size of the message.
    pub fn compile(text: &str) -> Result<Self, CompileError> {
        let known = in_use().get(text).and_then(Weak::upgrade);
        if let Some(compiled) = known {
            return Ok(Self(compiled));
        }
        let expression = Self::compile_with(text, &crate::VARIABLES)?;
        in_use().insert(text.into(), Arc::downgrade(&expression.0));
        Ok(expression)
    }

    /// Like [`compile`](Self::compile), for `report.on_change`, which may also read `last`.
    ///
    /// # Errors
    /// See [`compile`](Self::compile).
    pub fn compile_on_change(text: &str) -> Result<Self, CompileError> {
        match Self::compile(text) {
            Err(_) if text.contains(crate::LAST) => {
                Self::compile_with(text, &[&crate::VARIABLES[..], &[crate::LAST]].concat())
            }
            compiled => compiled,
        }
    }

    pub(crate) fn compile_with(text: &str, variables: &[&str]) -> Result<Self, CompileError> {
        let error = |problem| CompileError {
            span: 0..text.len(),
            problem,
        };
        if text.len() > MAX_EXPRESSION_BYTES {
            return Err(error(CompileProblem::TooLong));
        }
        let compiled = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().stack_size(PARSER_STACK_BYTES);
            thread
                .spawn_scoped(scope, || compile(text, variables))
                .ok()?
                .join()
                .ok()
        });
        let compiled = compiled.ok_or_else(|| error(CompileProblem::ParserFailed))?;
        let compiled = compiled.map_err(|error| blame_field_name(text, error))?;
        Ok(Self(Arc::new(compiled)))
    }

    /// Returns the expression if its result can have one of these types.
    ///
    /// # Errors
    /// Fails if it cannot.
    pub fn returning(self, expected: Types) -> Result<Self, CompileError> {
        let found = self.0.types;
        let reason = || format!("the result is {found}; expected {expected}");
        if found.overlaps(expected) {
            Ok(self)
        } else {
            Err(CompileError {
                span: 0..self.as_str().len(),
                problem: CompileProblem::AlwaysFails(reason()),
            })
        }
    }

    /// Returns the fields of `variable` that the expression names, or `None` if it does not read
    /// the variable.
    #[must_use]
    pub fn fields_of(&self, variable: &str) -> Option<Vec<&str>> {
        Some(match self.0.reads.field(variable)? {
            Projection::Whole => Vec::new(),
            Projection::Fields(fields) => fields.iter().map(|(name, _)| &**name).collect(),
        })
    }

    /// Returns whether this expression shows the result of `other`: it reads all that `other`
    /// reads, and one is a part of the other. The text tells apart the elements of a list.
    #[must_use]
    pub fn shows(&self, other: &Self) -> bool {
        let mut both = self.0.reads.clone();
        both.merge(&other.0.reads);
        let is_part =
            self.as_str().contains(other.as_str()) || other.as_str().contains(self.as_str());
        both == self.0.reads && is_part
    }

    /// Returns whether both expressions read a common part of the payload.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.payload_reads().any(|(variable, parts)| {
            other.payload_reads().any(|(other_variable, other_parts)| {
                variable != other_variable || parts.overlaps(other_parts)
            })
        })
    }

    /// Returns each variable through which the expression reads the payload, and the parts read.
    fn payload_reads(&self) -> impl Iterator<Item = (&str, &Projection)> {
        crate::PAYLOAD_VARIABLES
            .into_iter()
            .filter_map(|variable| Some((variable, self.0.reads.field(variable)?)))
    }

    /// Returns the expression as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0.text
    }
}

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl fmt::Debug for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

fn compile(text: &str, variables: &[&str]) -> Result<Compiled, CompileError> {
    let parser = ENV
        .parser()
        .max_recursion_depth(MAX_EXPRESSION_DEPTH as u16);
    let parsed = parser.parse_with_source_info(text);
    let (mut tree, source) = parsed.map_err(|found| syntax_error(text, found.errors.first()))?;
    let mut reads = Projection::default();
    collect_reads(&mut tree, &mut reads);
    let reads_local_time = reads_local_time(&mut tree);
    if reads_local_time {
        reads.insert(&["received_at"]);
    }
    join_request_variables(&mut tree, variables);
    let patterns = Rewriter::run(&mut tree, &source, variables)?;
    let types = types::check(&tree);
    let types = types.map_err(|(id, problem)| Rewriter::error_in(&source, id, problem))?;
    guard_selections(&mut tree);
    let mut optimized = tree.clone();
    let is_reordered = join_loops(&mut optimized);
    waive_charges(&mut optimized, None);
    replace_orderings(&mut optimized);
    index_fields(&mut optimized);
    let mut charged = optimized.clone();
    let has_loop = charge_copies(&mut charged);
    Ok(Compiled {
        types,
        text: text.into(),
        tree,
        optimized,
        charged,
        has_loop,
        is_reordered,
        reads_local_time,
        patterns,
        reads,
    })
}

/// Replaces the error that CEL gives for a name such as `json.switch:0`, which hides its cause.
fn blame_field_name(text: &str, mut error: CompileError) -> CompileError {
    if let CompileProblem::Syntax(_)
    | CompileProblem::UnknownVariable(_)
    | CompileProblem::AlwaysFails(_) = error.problem
        && let Some(field) = field_names::unquoted_at(text, error.span.start)
    {
        error.problem = CompileProblem::UnquotedField {
            owner: field.owner.to_owned(),
            name: field.name.to_owned(),
        };
    }
    error
}

fn syntax_error(text: &str, error: Option<&ParseError>) -> CompileError {
    // The parser has no typed error for its depth limit, and prints a nested one with `Debug`.
    if error.is_some_and(|error| error.msg.contains("Recursion limit of ")) {
        return CompileError {
            span: 0..text.len(),
            problem: CompileProblem::TooDeep,
        };
    }
    let Some(error) = error.filter(|error| error.pos.0 > 0) else {
        let problem = CompileProblem::Syntax("it is incomplete or nests too deeply".to_owned());
        return CompileError {
            span: 0..text.len(),
            problem,
        };
    };
    let [line, column] = [error.pos.0, error.pos.1].map(|n| n.unsigned_abs().saturating_sub(1));
    let line_start: usize = text.split_inclusive('\n').take(line).map(str::len).sum();
    let character = text[line_start..].char_indices().nth(column);
    let span = character.map_or(text.len()..text.len(), |(at, character)| {
        line_start + at..line_start + at + character.len_utf8()
    });
    // The parser lists every token that could follow, by the names of its grammar.
    let message = error.msg.trim_start_matches("Syntax error: ");
    let message = message.split(" expecting {").next().unwrap_or(message);
    let message = message
        .replace("mismatched input", "unexpected")
        .replace("extraneous input", "unexpected")
        .replace("token recognition error at:", "unexpected")
        .replace("no viable alternative at input", "unexpected")
        .replace(" expecting <EOF>", "")
        .replace("'<EOF>'", "end of the expression");
    CompileError {
        span,
        problem: CompileProblem::Syntax(crate::error::shorten(&message)),
    }
}

fn collect_reads(tree: &mut IdedExpr, reads: &mut Projection) {
    match field_path(&tree.expr) {
        Some(path) => reads.insert(&path),
        None => {
            for child in children(&mut tree.expr) {
                collect_reads(child, reads);
            }
        }
    }
}

fn reads_local_time(tree: &mut IdedExpr) -> bool {
    matches!(&tree.expr, Expr::Call(call) if call.func_name == "timestamp" && call.args.len() > 1)
        || children(&mut tree.expr).into_iter().any(reads_local_time)
}

/// Replaces each selection such as `request.json` with the variable of that name, if there is one.
fn join_request_variables(tree: &mut IdedExpr, variables: &[&str]) {
    if let Expr::Select(select) = &tree.expr
        && let Expr::Ident(owner) = &select.operand.expr
        && !select.test
    {
        let name = format!("{owner}.{}", select.field);
        if variables.contains(&name.as_str()) {
            tree.expr = Expr::Ident(name);
        }
    }
    for child in children(&mut tree.expr) {
        join_request_variables(child, variables);
    }
}

/// Returns the variable and the field names of an expression such as `json.a["b"].?c`.
fn field_path(mut expr: &Expr) -> Option<Vec<&str>> {
    const SELECTORS: [&str; 3] = [
        operators::INDEX,
        operators::OPT_INDEX,
        operators::OPT_SELECT,
    ];

    let mut path = Vec::new();
    loop {
        match expr {
            Expr::Ident(name) => {
                path.push(name.as_str());
                path.reverse();
                return Some(path);
            }
            Expr::Select(select) => {
                path.push(&select.field);
                expr = &select.operand.expr;
            }
            Expr::Call(call) if SELECTORS.contains(&call.func_name.as_str()) => {
                let [operand, index] = call.args.as_slice() else {
                    return None;
                };
                let Expr::Literal(LiteralValue::String(field)) = &index.expr else {
                    return None;
                };
                path.push(field.inner());
                expr = &operand.expr;
            }
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_parsed_once_and_forgotten_with_its_last_user() {
        let text = "json.parsed_once > 1";
        let first = Expression::compile(text).unwrap();
        let second = Expression::compile(text).unwrap();
        assert!(Arc::ptr_eq(&first.0, &second.0));
        assert!(Expression::compile_with(text, &["response"]).is_err());

        drop(first);
        drop(Expression::compile_with(text, &["json"]).unwrap());
        assert!(in_use().contains_key(text));
        drop(second);
        assert!(!in_use().contains_key(text));
    }
}
