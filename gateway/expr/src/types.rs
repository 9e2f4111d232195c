//! Finds the operations that fail for every message, such as `payload.temp`.
//!
//! Each node gets the set of types that its value can have. Instead of repeating the signature of
//! every function, a call is evaluated with one sample of each possible type.

use std::fmt;
use std::sync::Arc;

use cel::common::ast::{CallExpr, Expr, operators};
use cel::common::types::{
    CelBool, CelBytes, CelDouble, CelDuration, CelInt, CelList, CelMap, CelNull, CelOptional,
    CelString, CelUInt,
};
use cel::common::value::Val;
use cel::{Context, ExecutionError, IdedExpr};

use crate::error::{CompileProblem, EvalProblem};
use crate::functions::{CHARGE, ENV, MATCHES, NUMERAL, REPEAT, SEARCH};
use crate::interpreter::interpret;
use crate::order::{GREATEST, LEAST, SORT_BY};
use crate::{REQUEST_PREFIX, time};

/// Makes a value of one type.
type Sample = fn() -> Box<dyn Val>;

/// The types in the order of their bits. JSON has the first eight.
const SAMPLES: [(&str, Sample); 12] = [
    ("null", || Box::new(CelNull)),
    ("bool", || Box::new(CelBool::from(true))),
    ("int", || Box::new(CelInt::from(1_i64))),
    ("uint", || Box::new(CelUInt::from(1_u64))),
    ("double", || Box::new(CelDouble::from(1.0))),
    ("string", || Box::new(CelString::from("1"))),
    ("list", || Box::new(CelList::from(Vec::new()))),
    ("map", || Box::new(CelMap::default())),
    ("bytes", || Box::new(CelBytes::from(vec![b'1']))),
    ("timestamp", || Box::new(time::from_nanos(0))),
    ("duration", || Box::new(CelDuration::default())),
    ("optional", || Box::new(CelOptional::none())),
];
/// A call with more combinations of types is not checked.
const MAX_COMBINATIONS: usize = 200;

/// A set of types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Types(u16);

impl Types {
    /// The result of a condition.
    pub const BOOL: Self = Self(1 << 1);
    /// The values that can be a part of a name, or a header.
    pub const TEXT: Self = Self(Self::ANY.0 & !(Self::LIST.0 | Self::MAP.0 | Self::BYTES.0));
    /// The values that have elements.
    pub const COLLECTION: Self = Self(Self::LIST.0 | Self::MAP.0);
    /// All values.
    pub const ANY: Self = Self((1 << SAMPLES.len()) - 1);

    const NULL: Self = Self(1);
    const NUMBER: Self = Self(0b111 << 2);
    const STRING: Self = Self(1 << 5);
    const LIST: Self = Self(1 << 6);
    const MAP: Self = Self(1 << 7);
    const JSON: Self = Self(0xff);
    const BYTES: Self = Self(1 << 8);
    const TIMESTAMP: Self = Self(1 << 9);
    const OPTIONAL: Self = Self(1 << 11);

    /// Returns the type of a value. All numbers count as one type, because arithmetic mixes them.
    fn of(value: &dyn Val) -> Self {
        let kind = value.get_type().kind();
        let mut samples = SAMPLES.iter();
        match samples.position(|(_, sample)| sample().get_type().kind() == kind) {
            Some(2..=4) => Self::NUMBER,
            Some(bit) => Self(1 << bit),
            None => Self::ANY,
        }
    }

    pub(crate) const fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    fn members(self) -> impl Iterator<Item = (&'static str, Sample)> {
        let samples = SAMPLES.into_iter().enumerate();
        samples.filter_map(move |(bit, sample)| self.overlaps(Self(1 << bit)).then_some(sample))
    }
}

impl fmt::Display for Types {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::ANY => f.write_str("any value"),
            Self::JSON => f.write_str("a JSON value"),
            Self::NUMBER => f.write_str("a number"),
            Self::TEXT => f.write_str("text, a number or a boolean"),
            _ => f.write_str(&Vec::from_iter(self.members().map(|(name, _)| name)).join(" or ")),
        }
    }
}

/// The types of a node, or the ID of the node that always fails.
type Checked = Result<Types, (u64, CompileProblem)>;

fn fail(tree: &IdedExpr, reason: String) -> Checked {
    Err((tree.id, CompileProblem::AlwaysFails(reason)))
}

/// Returns the types of a rewritten tree.
pub(crate) fn check(tree: &IdedExpr) -> Checked {
    Ok(match &tree.expr {
        Expr::Ident(name) => match name.trim_start_matches(REQUEST_PREFIX) {
            "json" => Types::JSON,
            "is_json" => Types::BOOL,
            "payload" => Types::BYTES,
            "topic" | "content_type" | "principal" => Types::STRING,
            "segments" => Types::LIST,
            "form" | "query" | "headers" | "claims" | "lookup" => Types::MAP,
            "received_at" => Types::TIMESTAMP,
            _ => Types::ANY,
        },
        Expr::Literal(literal) => Types::of(literal.to_val().as_ref()),
        Expr::Select(select) => {
            let field = check_field(tree, &select.operand)?;
            if select.test { Types::BOOL } else { field }
        }
        Expr::Call(call) => check_call(tree, call)?,
        Expr::List(list) => {
            list.elements
                .iter()
                .try_for_each(|element| check(element).map(drop))?;
            Types::LIST
        }
        Expr::Map(_) => {
            crate::rewrite::operands(&tree.expr)
                .into_iter()
                .try_for_each(|entry| check(entry).map(drop))?;
            Types::MAP
        }
        Expr::Comprehension(node) => {
            expect(&node.iter_range, Types::COLLECTION)?;
            let init = check(&node.accu_init)?;
            check(&node.loop_step)?;
            let result = check(&node.result)?;
            // A macro whose result is its accumulator keeps the type of that.
            let is_accumulator =
                matches!(&node.result.expr, Expr::Ident(name) if name == "@result");
            if is_accumulator { init } else { result }
        }
        Expr::Struct(_) | Expr::Unspecified => Types::ANY,
    })
}

fn expect(tree: &IdedExpr, expected: Types) -> Checked {
    match check(tree)? {
        found if found.overlaps(expected) => Ok(expected),
        found => fail(tree, format!("expected {expected}, found {found}")),
    }
}

fn check_field(tree: &IdedExpr, operand: &IdedExpr) -> Checked {
    match check(operand)? {
        Types::BYTES => fail(
            tree,
            "bytes have no fields; use `json` for a JSON payload".to_owned(),
        ),
        found if found.overlaps(Types(Types::MAP.0 | Types::OPTIONAL.0)) => {
            Ok(element(operand, found))
        }
        found => fail(tree, format!("{found} has no fields")),
    }
}

/// Returns the types of the elements of `collection`, which has these `types`.
fn element(collection: &IdedExpr, types: Types) -> Types {
    match &collection.expr {
        Expr::Ident(name) if name == "segments" || name == "headers" => Types::STRING,
        _ if types == Types::JSON => Types::JSON,
        _ => Types::ANY,
    }
}

fn check_call(tree: &IdedExpr, call: &CallExpr) -> Checked {
    let name = call.func_name.as_str();
    match (name, call.args.as_slice()) {
        (CHARGE | SEARCH | REPEAT | NUMERAL, [operand, _]) => return check(operand),
        (MATCHES, [text, _]) => return expect(text, Types::STRING).map(|_| Types::BOOL),
        (operators::OPT_SELECT, [operand, _]) => {
            return check_field(tree, operand).map(|_| Types::OPTIONAL);
        }
        (operators::LOGICAL_AND | operators::LOGICAL_OR, [left, right]) => {
            return expect(left, Types::BOOL).and_then(|_| expect(right, Types::BOOL));
        }
        (operators::CONDITIONAL, [condition, left, right]) => {
            expect(condition, Types::BOOL)?;
            let left = check(left)?;
            let right = check(right)?;
            return Ok(if left == right { left } else { Types::ANY });
        }
        (operators::EQUALS | operators::NOT_EQUALS, [left, right]) => {
            let left = check(left)?;
            let right = check(right)?;
            return if left.overlaps(right) || [left, right].contains(&Types::NULL) {
                Ok(Types::BOOL)
            } else {
                fail(tree, format!("{left} never equals {right}"))
            };
        }
        _ => {}
    }
    let operands: Vec<_> = call
        .target
        .as_deref()
        .into_iter()
        .chain(&call.args)
        .collect();
    let types = operands.iter().map(|operand| check(operand));
    let types = types.collect::<Result<Vec<_>, _>>()?;
    // The functions behind `math.least`, `math.greatest` and `sortBy` depend on their elements.
    if matches!(name, GREATEST | LEAST | SORT_BY) {
        return Ok(Types::ANY);
    }
    let result = match try_samples(call, &operands, &types) {
        Ok(result) => result,
        Err(CallError::AlwaysFails(error)) => {
            return fail(tree, EvalProblem::from(error).to_string());
        }
        Err(CallError::WrongTypes) if name == "@+" && types.contains(&Types::MAP) => {
            return fail(
                tree,
                "`+` does not apply to maps; write `a.merge(b)`".to_owned(),
            );
        }
        Err(CallError::WrongTypes) => {
            let types = Vec::from_iter(types.iter().map(Types::to_string)).join(" and ");
            let name = name.trim_matches(['_', '@']);
            return fail(tree, format!("`{name}` does not apply to {types}"));
        }
    };
    Ok(match name {
        operators::INDEX => element(operands[0], types[0]),
        "orValue" | "value" | "dyn" => Types::ANY,
        _ => result,
    })
}

/// The reason why a call cannot succeed for any message.
enum CallError {
    /// No combination of its operands' types is valid.
    WrongTypes,
    /// Its literal operands cause this error.
    AlwaysFails(ExecutionError),
}

/// Evaluates a call for each combination of its operands' types, and returns the types of the
/// results.
fn try_samples(
    call: &CallExpr,
    operands: &[&IdedExpr],
    types: &[Types],
) -> Result<Types, CallError> {
    let mut probe = CallExpr {
        func_name: call.func_name.clone(),
        target: None,
        args: Vec::new(),
    };
    let mut variables = Vec::new();
    for (index, (operand, types)) in operands.iter().zip(types).enumerate() {
        let expr = if matches!(operand.expr, Expr::Literal(_)) {
            operand.expr.clone()
        } else {
            variables.push((format!("v{index}"), Vec::from_iter(types.members())));
            Expr::Ident(format!("v{index}"))
        };
        probe.args.push(IdedExpr { id: 0, expr });
    }
    probe.target = call
        .target
        .is_some()
        .then(|| Box::new(probe.args.remove(0)));
    let probe = IdedExpr {
        id: 0,
        expr: Expr::Call(probe),
    };
    let combinations: usize = variables.iter().map(|(_, samples)| samples.len()).product();
    if combinations > MAX_COMBINATIONS {
        return Ok(Types::ANY);
    }
    let ends_in_literal = matches!(operands, [.., last] if matches!(last.expr, Expr::Literal(_)));
    let mut results = 0;
    for mut combination in 0..combinations {
        let mut context = Context::with_env(Arc::clone(&ENV));
        for (name, samples) in &variables {
            context.add_variable_as_val(name.as_str(), samples[combination % samples.len()].1());
            combination /= samples.len();
        }
        results |= match interpret(&probe, &context) {
            Ok(value) => Types::of(value.as_ref()).0,
            Err(
                ExecutionError::NoSuchOverload(_)
                | ExecutionError::UnsupportedBinaryOperator(..)
                | ExecutionError::ValuesNotComparable(..),
            ) => 0,
            Err(error) if variables.is_empty() => return Err(CallError::AlwaysFails(error)),
            // These errors depend only on the last argument: a time zone, or a size.
            Err(ExecutionError::FunctionError { function, message })
                if ends_in_literal && matches!(&*function, "timezone" | "readInt") =>
            {
                let error = ExecutionError::FunctionError { function, message };
                return Err(CallError::AlwaysFails(error));
            }
            // Another value of the same type may succeed.
            Err(_) => Types::ANY.0,
        };
    }
    if results == 0 {
        return Err(CallError::WrongTypes);
    }
    Ok(Types(results))
}
