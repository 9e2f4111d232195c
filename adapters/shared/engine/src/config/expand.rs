//! Expands the variables in the strings of a tree, and reports those that have no usable value.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::tree::{Node, Table, Value, join};
use super::variables::{Expansion, Position, Problem, StringKind, first_variable};
use super::{Context, Diagnostic, Diagnostics, Location, Section};
use crate::report;

/// One pass over a tree.
pub(super) struct Expander<'a> {
    pub(super) context: &'a Context,
    pub(super) kind_of: fn(&[&str]) -> StringKind,
    /// The keys that lead to the current node.
    pub(super) keys: Vec<String>,
    pub(super) found: BTreeMap<Position, Expansion>,
}

impl Expander<'_> {
    pub(super) fn table(&mut self, table: &mut Table) {
        for entry in &mut table.entries {
            self.keys.push(entry.key.clone());
            self.node(&mut entry.node);
            self.keys.pop();
        }
    }

    fn node(&mut self, node: &mut Node) {
        match &mut node.value {
            Value::Table(table) => self.table(Arc::make_mut(table)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.node(item)),
            Value::Text(text) if text.contains("${") => {
                let keys = Vec::from_iter(self.keys.iter().map(String::as_str));
                let key = keys.last().copied().unwrap_or_default();
                let lookup = |name: &str| self.context.raw_variable(name);
                let mut expansion = Expansion::new(key, text, (self.kind_of)(&keys), lookup);
                if let [.., "headers", name] | [.., "headers", "set", name] = keys[..] {
                    expansion.header = Some(name.to_owned());
                }
                text.clone_from(&expansion.text);
                self.found.insert(node.origin.order(), expansion);
            }
            _ => {}
        }
    }
}

impl Section {
    /// Reports the variables that were not expanded. Call this after all other checks: it replaces
    /// their diagnostics for these keys, which are about the unexpanded text.
    ///
    /// A missing variable is error E015. In a secret or in the path of a file, it is
    /// [unavailable](Diagnostics::unavailable) like the secret or the file itself.
    pub fn check_variables(&self, out: &mut Diagnostics) {
        check_table(&self.table, &self.path, out);
    }
}

fn check_table(table: &Table, path: &str, out: &mut Diagnostics) {
    for entry in &table.entries {
        let path = join(path, &entry.key);
        if let Some(name) = first_variable(&entry.key) {
            report!(out, error "E015" at Location::new(&entry.origin, path.clone()),
                "the variable {name} is in a key, but only values are expanded";
                help: "write the key without the variable");
        }
        if let Value::Array(items) = &entry.node.value {
            for (index, item) in items.iter().enumerate() {
                match item.table() {
                    Some(inner) => check_table(inner, &join(&path, &item.label(index)), out),
                    None => check_value(item, &path, out),
                }
            }
        } else {
            check_value(&entry.node, &path, out);
        }
    }
}

fn check_value(node: &Node, path: &str, out: &mut Diagnostics) {
    match &node.value {
        Value::Table(inner) => return check_table(inner, path, out),
        Value::Array(items) => return items.iter().for_each(|item| check_value(item, path, out)),
        _ => {}
    }
    let problems = node.origin.expansion().map(|string| &string.problems);
    let Some(problems) = problems.filter(|problems| !problems.is_empty()) else {
        return;
    };
    let is_here = |entry: &Diagnostic| entry.path == path;
    let is_lack = out
        .iter()
        .any(|entry| is_here(entry) && entry.is_unavailable());
    // Another item of the same array may have been reported already.
    out.retain(|entry| !is_here(entry) || entry.code == "E015");
    let location = Location::new(&node.origin, path.to_owned());
    for (name, problem) in problems {
        let message = format!("`{path}` needs the environment variable {name}");
        match problem {
            Problem::Unset if is_lack => {
                report!(out, unavailable "E013" at &location, "{message}, which is not set or empty";
                    help: "set {name} where the gateway starts");
            }
            Problem::Unset => {
                report!(out, error "E015" at &location, "{message}, which is not set or empty";
                    help: "set {name} where the gateway starts, or give it a default with \
                           `${{{name}:-VALUE}}`; for the text itself, write `$${{`");
            }
            Problem::NotUtf8 => {
                report!(out, error "E015" at &location, "{message}, which is not UTF-8";
                    help: "set {name} to UTF-8 text");
            }
            Problem::Unsupported => {
                report!(out, error "E015" at &location,
                    "`{path}` has the variable {name} in an unsupported form";
                    help: "write `${{{name}}}`, or `${{{name}:-VALUE}}` with a default that has no \
                           variable; for the text itself, write `$${{`");
            }
            Problem::InExpression => {
                let key = name.to_ascii_lowercase();
                report!(out, error "E058" at &location,
                    "`{path}` has the variable {name} in an expression, which is not expanded";
                    help: "add `lookup.{key} = \"${{{name}}}\"` to the route, and write \
                           `lookup.{key}` without quotes in the expression");
            }
        }
    }
}
