//! Finds the fields on which an expression has failed.
//!
//! The interpreter's errors have no position. So the operands are evaluated again, down to the
//! innermost one that fails in the same way.

use cel::common::ast::{ComprehensionExpr, EntryExpr, Expr};
use cel::common::types::{CelList, CelMap, CelString};
use cel::common::value::Val;
use cel::{Context, ExecutionError, IdedExpr};

use crate::error::{EvalProblem, shorten};
use crate::field_names::is_identifier;
use crate::functions::with_step_limit;
use crate::interpreter::interpret;
use crate::rewrite::{operands, selected_from, without_charges};
use crate::{REQUEST_PREFIX, output};

/// The variables that have fields.
const DOCUMENTS: [&str; 8] = [
    "json", "cbor", "form", "query", "protobuf", "headers", "segments", "lookup",
];

/// Describes the `error` of `tree`, with the names of the fields that caused it.
pub(crate) fn explain(
    tree: &IdedExpr,
    context: &Context<'_, '_>,
    error: &ExecutionError,
) -> EvalProblem {
    let mut search = Search {
        error,
        locals: Vec::new(),
        inputs: Vec::new(),
        output: Vec::new(),
    };
    let problem = EvalProblem::from(error.clone());
    if with_step_limit(|| search.descend(tree, context)).is_none() {
        return problem;
    }
    match problem {
        EvalProblem::MissingField(key) => {
            let input = search.inputs.first();
            let in_table = input.and_then(|path| path.strip_prefix("lookup."));
            match in_table.and_then(|path| path.split(['.', '[']).next()) {
                Some(table) => EvalProblem::MissingKey(table.to_owned(), key),
                None => EvalProblem::MissingField(key),
            }
        }
        EvalProblem::Operation(mut text) => {
            if !search.inputs.is_empty() {
                text += &format!("; it reads `{}`", shorten(&search.inputs.join("` and `")));
            }
            if !search.output.is_empty() {
                text += &format!(
                    "; it computes the field {:?}",
                    shorten(&search.output.join("."))
                );
            }
            EvalProblem::Operation(text)
        }
        other => other,
    }
}

struct Search<'a> {
    error: &'a ExecutionError,
    /// The variables of the enclosing loops, each with the path of its element if that is known.
    locals: Vec<(&'a str, Option<String>)>,
    /// The paths of the fields that the failing operation reads, such as `json.readings[3].temp`.
    inputs: Vec<String>,
    /// The keys of the map literals around the failing operation.
    output: Vec<String>,
}

impl<'a> Search<'a> {
    fn fails(&self, tree: &IdedExpr, context: &Context<'_, '_>) -> bool {
        interpret(tree, context).err().as_ref() == Some(self.error)
    }

    /// Finds the innermost operation of `tree` that fails.
    fn descend(&mut self, tree: &'a IdedExpr, context: &Context<'_, '_>) {
        let mut all = operands(&tree.expr).into_iter();
        if let Some(failing) = all.find(|operand| self.fails(operand, context)) {
            self.output.extend(key_of(failing, &tree.expr, context));
            self.descend(failing, context);
        } else if let Expr::Comprehension(node) = &tree.expr {
            self.descend_into_loop(node, context);
        } else {
            self.collect_inputs(tree, context);
        }
    }

    fn descend_into_loop<'v>(&mut self, node: &'a ComprehensionExpr, context: &Context<'_, 'v>) {
        let Ok(init) = interpret(&node.accu_init, context) else {
            return;
        };
        let Ok(range) = interpret(&node.iter_range, context) else {
            return;
        };
        let Some(elements) = range.downcast_ref::<CelList<'v>>() else {
            return self.collect_inputs(&node.iter_range, context);
        };
        let mut scope = context.new_inner_scope();
        scope.add_variable_as_val(node.accu_var.as_str(), init.into_owned());
        for (index, element) in elements.inner().iter().enumerate() {
            scope.add_variable_as_val(node.iter_var.as_str(), element.clone_as_boxed());
            if !self.fails(&node.loop_step, &scope) {
                continue;
            }
            let collection = interpret(without_charges(&node.iter_range), context);
            let is_map = collection.is_ok_and(|value| value.downcast_ref::<CelMap<'_>>().is_some());
            let selector = if is_map {
                selector(element.as_ref())
            } else {
                format!("[{index}]")
            };
            let path = self.path(&node.iter_range, context);
            self.locals
                .push((&node.iter_var, path.map(|path| path + &selector)));
            return self.descend(&node.loop_step, &scope);
        }
        // `optMap` and `sortBy` are loops without elements, which only bind a variable.
        self.descend(&node.result, &scope);
    }

    fn collect_inputs(&mut self, tree: &IdedExpr, context: &Context<'_, '_>) {
        match self.path(tree, context) {
            Some(path) if self.inputs.contains(&path) => {}
            Some(path) => self.inputs.push(path),
            None => {
                for operand in operands(&tree.expr) {
                    self.collect_inputs(operand, context);
                }
            }
        }
    }

    /// Returns the path of the field that `tree` selects, with the values of its indexes.
    fn path(&self, tree: &IdedExpr, context: &Context<'_, '_>) -> Option<String> {
        let expr = &without_charges(tree).expr;
        if let Expr::Ident(name) = expr {
            return match self.locals.iter().rfind(|(local, _)| local == name) {
                Some((_, path)) => path.clone(),
                None => DOCUMENTS
                    .contains(&name.trim_start_matches(REQUEST_PREFIX))
                    .then(|| name.clone()),
            };
        }
        let container = self.path(selected_from(expr)?, context)?;
        match expr {
            Expr::Select(select) => Some(format!("{container}.{}", select.field)),
            _ => {
                let index = interpret(operands(expr).get(1)?, context).ok()?;
                Some(container + &selector(index.as_ref()))
            }
        }
    }
}

/// Returns `.name` for a key that is a word, and otherwise `[key]`.
fn selector(key: &dyn Val) -> String {
    match key.downcast_ref::<CelString<'_>>().map(|text| text.inner()) {
        Some(name) if is_identifier(name) => format!(".{name}"),
        Some(text) => format!("[{text:?}]"),
        None => format!("[{}]", output::text(key).unwrap_or_default()),
    }
}

/// Returns the key of `value`, if `parent` is a map literal.
fn key_of(value: &IdedExpr, parent: &Expr, context: &Context<'_, '_>) -> Option<String> {
    let Expr::Map(map) = parent else {
        return None;
    };
    let key = map.entries.iter().find_map(|entry| match &entry.expr {
        EntryExpr::MapEntry(entry) if std::ptr::eq(&entry.value, value) => Some(&entry.key),
        EntryExpr::MapEntry(_) | EntryExpr::StructField(_) => None,
    })?;
    output::text(interpret(key, context).ok()?.as_ref()).ok()
}
