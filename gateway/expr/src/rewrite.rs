//! Validates a syntax tree, and rewrites it to call the functions of [`crate::functions`].
//!
//! Cost is bounded in two ways. Functions whose cost grows faster than the message are rejected
//! here. Loops can still multiply sizes that the sender chooses, as in
//! `json.items.map(item, json.name)`. So every loop, and every value that a loop reads, is charged
//! against the step limit when the expression runs.

use cel::IdedExpr;
use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue, SourceInfo, operators,
};
use weida_time::FormatError;

use crate::error::{CompileError, CompileProblem};
use crate::functions::{self, Pattern};
use crate::tree::{children, wrap};
use crate::{BYTES_PER_STEP, MAX_EXPRESSION_DEPTH, MAX_STEPS, library, order, signatures, time};

/// The variable in which the macros of CEL collect their result.
pub(crate) const ACCUMULATOR: &str = "@result";
const TYPES: [&str; 10] = [
    "bool",
    "bytes",
    "double",
    "int",
    "list",
    "map",
    "null_type",
    "string",
    "type",
    "uint",
];

/// The cost of a subtree.
#[derive(Debug, Clone, Copy)]
struct Summary {
    /// The steps for visiting every node once.
    size: u64,
    /// The steps including repetitions over list literals.
    steps: u64,
}

impl Summary {
    const fn leaf(size: usize) -> Self {
        Self {
            size: size as u64,
            steps: size as u64,
        }
    }

    const fn and(self, other: Self) -> Self {
        Self {
            size: self.size + other.size,
            steps: self.steps.saturating_add(other.steps),
        }
    }
}

pub(crate) struct Rewriter<'a> {
    source: &'a SourceInfo,
    variables: &'a [&'a str],
    /// The variables of the enclosing loops.
    locals: Vec<String>,
    patterns: Vec<Pattern>,
}

impl<'a> Rewriter<'a> {
    /// Rewrites `tree`, and returns the patterns that it then refers to.
    pub(crate) fn run(
        tree: &mut IdedExpr,
        source: &'a SourceInfo,
        variables: &'a [&'a str],
    ) -> Result<Vec<Pattern>, CompileError> {
        let mut rewriter = Self {
            source,
            variables,
            locals: Vec::new(),
            patterns: Vec::new(),
        };
        if rewriter.visit(tree, 0)?.steps > MAX_STEPS {
            Err(rewriter.error(tree.id, CompileProblem::TooExpensive))
        } else {
            Ok(rewriter.patterns)
        }
    }

    fn error(&self, id: u64, problem: CompileProblem) -> CompileError {
        Self::error_in(self.source, id, problem)
    }

    /// Returns the error for the node `id`.
    pub(crate) fn error_in(source: &SourceInfo, id: u64, problem: CompileProblem) -> CompileError {
        let text = &source.source;
        let (first, last) = source.offset_for(id).unwrap_or_default();
        let mut start = text.floor_char_boundary(first as usize);
        let mut end = text
            .ceil_char_boundary((last as usize).saturating_add(1))
            .max(start);
        if text[start..].starts_with('(') {
            // The position of a call is its parenthesis. Point at the name instead.
            let before = text[..start]
                .trim_end_matches(|char: char| char.is_ascii_alphanumeric() || char == '_');
            end = start;
            start = before.len();
        }
        CompileError {
            span: start..end,
            problem,
        }
    }

    /// Visits a subtree whose whole value is used. In a loop, that value is charged if it is read
    /// from a variable.
    fn visit(&mut self, tree: &mut IdedExpr, depth: usize) -> Result<Summary, CompileError> {
        let is_read = match selected_from(&tree.expr) {
            Some(container) => borrowed_variable(container).is_some(),
            None => borrowed_variable(tree).is_some_and(|name| name != ACCUMULATOR),
        };
        let summary = self.visit_node(tree, depth)?;
        if is_read && !self.locals.is_empty() {
            wrap(tree, functions::CHARGE, 1);
        }
        Ok(summary)
    }

    fn visit_node(&mut self, tree: &mut IdedExpr, depth: usize) -> Result<Summary, CompileError> {
        let id = tree.id;
        if depth >= MAX_EXPRESSION_DEPTH {
            return Err(self.error(id, CompileProblem::TooDeep));
        }
        let mut size = 1;
        let mut metered = None;
        match &mut tree.expr {
            Expr::Comprehension(node) => return self.visit_loop(id, node, depth),
            Expr::Call(call) => metered = self.rewrite_call(id, call)?,
            Expr::Ident(name) => self.check_variable(id, name)?,
            Expr::Literal(LiteralValue::String(text)) => size += text.len() / BYTES_PER_STEP,
            Expr::Literal(LiteralValue::Bytes(bytes)) => size += bytes.len() / BYTES_PER_STEP,
            Expr::Struct(_) | Expr::Unspecified => {
                let message = "message literals are not supported".to_owned();
                return Err(self.error(id, CompileProblem::Syntax(message)));
            }
            Expr::List(_) | Expr::Literal(_) | Expr::Map(_) | Expr::Select(_) => {}
        }
        let mut summary = Summary::leaf(size);
        let is_selection = selected_from(&tree.expr).is_some();
        let is_search = matches!(&tree.expr, Expr::Call(call) if call.func_name == operators::IN);
        let reads_number = matches!(&tree.expr, Expr::Call(call)
            if ["double", "int", "uint"].contains(&call.func_name.as_str()));
        for (index, child) in children(&mut tree.expr).into_iter().enumerate() {
            let operand = match (index, borrowed_variable(child)) {
                // A selection costs only what it finds. A table's size is the operator's choice.
                (0, Some(_)) if is_selection => self.visit_node(child, depth + 1)?,
                (1, Some("lookup")) if is_search => self.visit_node(child, depth + 1)?,
                (1, Some(_)) if is_search && !self.locals.is_empty() => {
                    let container = self.visit_node(child, depth + 1)?;
                    wrap(child, functions::SEARCH, 1);
                    container
                }
                _ => self.visit(child, depth + 1)?,
            };
            summary = summary.and(operand);
            if let Some(factor) = metered {
                wrap(child, functions::CHARGE, factor);
            }
            if reads_number {
                prepare_numeral(child);
            }
        }
        Ok(summary)
    }

    fn check_variable(&self, id: u64, name: &str) -> Result<(), CompileError> {
        // An expression cannot spell a name that starts with `@`.
        if self.locals.iter().any(|local| local == name)
            || self.variables.contains(&name)
            || TYPES.contains(&name)
            || name.starts_with('@')
        {
            Ok(())
        } else {
            Err(self.error(id, CompileProblem::UnknownVariable(name.to_owned())))
        }
    }

    fn visit_loop(
        &mut self,
        id: u64,
        node: &mut ComprehensionExpr,
        depth: usize,
    ) -> Result<Summary, CompileError> {
        let mut names = [&node.iter_var, &node.accu_var].into_iter();
        let is_variable = |name: &&String| {
            let mut variables = self.variables.iter();
            variables.any(|variable| variable.split('.').next() == Some(name.as_str()))
        };
        if let Some(name) = names.find(is_variable) {
            return Err(self.error(id, CompileProblem::HiddenVariable(name.clone())));
        }
        let range = self.visit(&mut node.iter_range, depth + 1)?;
        let init = self.visit(&mut node.accu_init, depth + 1)?;
        let literal_length = match &node.iter_range.expr {
            Expr::List(list) => Some(list.elements.len() as u64),
            _ => None,
        };
        let level = self.locals.len();
        self.locals.push(node.accu_var.clone());
        self.locals.push(node.iter_var.clone());
        let condition = self.visit(&mut node.loop_cond, depth + 1)?;
        let mut body = condition.and(self.visit(&mut node.loop_step, depth + 1)?);
        let result = self.visit(&mut node.result, depth + 1)?;
        self.locals.truncate(level);
        wrap(&mut node.iter_range, functions::REPEAT, body.size);
        body.steps = body.steps.saturating_mul(literal_length.unwrap_or(1));
        Ok(range.and(init).and(body).and(result))
    }

    /// Validates and rewrites a call, but not its operands. Returns a factor if the function's cost
    /// or output can be that multiple of its operands.
    fn rewrite_call(&mut self, id: u64, call: &mut CallExpr) -> Result<Option<u64>, CompileError> {
        if let Some(Expr::Ident(namespace)) = call.target.as_ref().map(|target| &target.expr)
            && ["math", "optional", "base64", "hex"].contains(&namespace.as_str())
            && !self.locals.contains(namespace)
        {
            call.func_name = format!("{namespace}.{}", call.func_name);
            call.target = None;
        }
        let name = call.func_name.clone();
        let is_operator = name.contains('@') || OPERATORS.contains(&name.as_str());
        if !is_operator && !signatures::exists(&name, call.target.is_some(), call.args.len()) {
            let arguments = call.args.len();
            return Err(self.error(id, CompileProblem::UnknownFunction { name, arguments }));
        }
        if let Some(payload) = payload_used_as_text(call) {
            return Err(self.error(payload, CompileProblem::PayloadIsBytes));
        }
        let replacement =
            order::replacement(&name).or_else(|| time::replacement(&name, call.args.len()));
        if let Some(replacement) = replacement {
            call.func_name = replacement.to_owned();
        }
        let literal = |argument: &IdedExpr| match &argument.expr {
            Expr::Literal(LiteralValue::String(text)) => Ok(text.inner().to_owned()),
            _ => Err(self.error(argument.id, CompileProblem::VariableArgument(name.clone()))),
        };
        match (name.as_str(), call.args.as_mut_slice()) {
            ("replace", [_, argument, ..])
            | ("join" | "indexOf" | "lastIndexOf", [argument, ..]) => {
                return Ok(Some(literal(argument)?.len().max(1) as u64));
            }
            ("format" | "base64.encode" | "hex.encode" | "hash", _) => return Ok(Some(2)),
            ("formatTime", [format, ..]) if !time::is_format(&literal(format)?) => {
                return Err(self.error(format.id, FormatError::Placeholder.into()));
            }
            ("timestamp", [_, format, _]) => {
                let checked = weida_time::check_format(&literal(format)?);
                checked.map_err(|error| self.error(format.id, error.into()))?;
            }
            // Every byte can become a value.
            ("split", _) => return Ok(Some(BYTES_PER_STEP as u64)),
            ("matches", [.., argument]) => {
                let pattern = Pattern::new(&literal(argument)?);
                let pattern = pattern.map_err(|problem| self.error(argument.id, problem))?;
                argument.expr = Expr::Ident(format!("@{}", self.patterns.len()));
                self.patterns.push(pattern);
                call.args
                    .splice(..0, call.target.take().map(|target| *target));
                call.func_name = functions::MATCHES.to_owned();
            }
            // The interpreter recognizes the steps of a macro, and runs them in linear time.
            (_, [left, right]) if !is_variable(left, ACCUMULATOR) => {
                if let Some(mixed) = functions::mixed_arithmetic(&name)
                    && !(is_integer(left) && is_integer(right))
                {
                    call.func_name = mixed.to_owned();
                }
            }
            _ => {}
        }
        Ok(None)
    }
}

const OPERATORS: [&str; 19] = {
    use operators::*;
    [
        CONDITIONAL,
        LOGICAL_AND,
        LOGICAL_OR,
        LOGICAL_NOT,
        SUBSTRACT,
        ADD,
        MULTIPLY,
        DIVIDE,
        MODULO,
        EQUALS,
        NOT_EQUALS,
        GREATER_EQUALS,
        LESS_EQUALS,
        GREATER,
        LESS,
        NEGATE,
        INDEX,
        OPT_INDEX,
        OPT_SELECT,
    ]
};

/// Returns the operands of a node. For a loop, these are the ones that it evaluates once.
pub(crate) fn operands(expr: &Expr) -> Vec<&IdedExpr> {
    match expr {
        Expr::Call(call) => call
            .target
            .as_deref()
            .into_iter()
            .chain(&call.args)
            .collect(),
        Expr::Comprehension(node) => vec![&node.iter_range, &node.accu_init],
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(map) => {
            let entries = map.entries.iter().map(|entry| match &entry.expr {
                EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
                EntryExpr::StructField(field) => vec![&field.value],
            });
            entries.flatten().collect()
        }
        Expr::Select(select) => vec![&*select.operand],
        Expr::Ident(_) | Expr::Literal(_) | Expr::Struct(_) | Expr::Unspecified => Vec::new(),
    }
}

/// Returns `a` for `a.b`, `a[b]` and their optional forms.
pub(crate) fn selected_from(expr: &Expr) -> Option<&IdedExpr> {
    const SELECTORS: [&str; 3] = [
        operators::INDEX,
        operators::OPT_INDEX,
        operators::OPT_SELECT,
    ];

    match expr {
        Expr::Select(select) => Some(&select.operand),
        Expr::Call(call) if SELECTORS.contains(&call.func_name.as_str()) => call.args.first(),
        _ => None,
    }
}

/// Returns the variable of an expression such as `a.b[c]`, which the interpreter evaluates without
/// copying.
pub(crate) fn borrowed_variable(mut tree: &IdedExpr) -> Option<&str> {
    loop {
        tree = match &tree.expr {
            Expr::Ident(name) => return Some(name),
            Expr::Select(select) => &select.operand,
            Expr::Call(call) if call.func_name == operators::INDEX => call.args.first()?,
            _ => return None,
        };
    }
}

/// Returns the subtree that the charges of the step limit and the guards of selections wrap.
pub(crate) fn without_charges(mut tree: &IdedExpr) -> &IdedExpr {
    use functions::{CHARGE, IF_COLLECTION, IF_MAP, REPEAT, SEARCH};

    while let Expr::Call(call) = &tree.expr
        && [CHARGE, SEARCH, REPEAT, IF_MAP, IF_COLLECTION].contains(&call.func_name.as_str())
    {
        tree = &call.args[0];
    }
    tree
}

/// Trims the operand of a conversion to a number. A literal stays one, so that it is validated.
fn prepare_numeral(operand: &mut IdedExpr) {
    match &mut operand.expr {
        Expr::Literal(LiteralValue::String(text)) => {
            *text = functions::trim_numeral(text.inner()).to_owned().into();
        }
        Expr::Literal(_) => {}
        _ => wrap(operand, functions::NUMERAL, 0),
    }
}

fn is_variable(tree: &IdedExpr, variable: &str) -> bool {
    matches!(&tree.expr, Expr::Ident(name) if name == variable)
}

/// Returns whether an expression is an integer for every message. Numbers in a payload are not.
fn is_integer(tree: &IdedExpr) -> bool {
    match &tree.expr {
        Expr::Literal(LiteralValue::Int(_)) => true,
        Expr::Call(call) => match call.func_name.as_str() {
            "int" | "size" | "indexOf" | "lastIndexOf" => true,
            "unixMillis" | "unixMicros" | "unixNanos" => true,
            name if name.starts_with("get") => true,
            name if name == operators::NEGATE || functions::mixed_arithmetic(name).is_some() => {
                call.args.iter().all(is_integer)
            }
            _ => false,
        },
        _ => false,
    }
}

/// Returns the ID of `payload` in a call that would always fail or be false because it is bytes.
fn payload_used_as_text(call: &CallExpr) -> Option<u64> {
    let is_text = |tree: &IdedExpr| matches!(tree.expr, Expr::Literal(LiteralValue::String(_)));
    let is_list_of_text = |tree: &IdedExpr| match &tree.expr {
        Expr::List(list) => list.elements.iter().any(is_text),
        _ => false,
    };
    let mut operands = call.target.as_deref().into_iter().chain(&call.args);
    let payload = operands.find(|operand| is_variable(operand, "payload"))?;
    let expects_text = match call.func_name.as_str() {
        operators::EQUALS | operators::NOT_EQUALS | operators::ADD => call.args.iter().any(is_text),
        operators::IN => call.args.iter().any(is_list_of_text),
        "int" | "uint" | "double" | "bool" | "matches" => true,
        name if library::is_bytes_method(name, call.args.len()) => false,
        name => call.target.is_some() && !["size", "orValue"].contains(&name),
    };
    expects_text.then_some(payload.id)
}
