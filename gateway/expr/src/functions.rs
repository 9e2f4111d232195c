//! The functions that expressions can call, and those that [`crate::rewrite`] inserts.

use std::any::Any;
use std::cell::Cell;
use std::cmp::Ordering;
use std::sync::{Arc, LazyLock};

use cel::common::ast::operators;
use cel::common::functions::Function;
use cel::common::types::{
    CelBool, CelBytes, CelDouble, CelInt, CelList, CelMap, CelOptional, CelString, CelUInt,
    DYN_TYPE, INT_TYPE, Kind, STRING_TYPE, Type, UNKNOWN_TYPE,
};
use cel::common::value::{CowVal, StaticVal, Val};
use cel::{DeclarationError, Env, ExecutionError, Value, extensions};
use regex::{Regex, RegexBuilder};
use weida_engine::message::json;

use crate::big_integer::{self, BigInteger};
use crate::error::{CompileProblem, shorten};
use crate::library::{double, integer};
use crate::memory::{FREE_STEPS, reserve_for_steps};
use crate::output::unwrap_optional;
use crate::{BYTES_PER_STEP, MAX_STEPS, MAX_VALUE_DEPTH, copies, library, order, time};

/// `@charge(value, factor)` spends `factor` steps per part of `value`, and returns `value`.
pub(crate) const CHARGE: &str = "@charge";
/// `@search(container, factor)` is like [`CHARGE`], but a map is free, because `in` reads one key.
pub(crate) const SEARCH: &str = "@search";
/// `@repeat(range, steps)` spends `steps` per element of `range`. It returns a list as it is, and
/// the keys of a map in order.
pub(crate) const REPEAT: &str = "@repeat";
/// `@spend(value, steps)` spends `steps`, and returns `value`.
pub(crate) const SPEND: &str = "@spend";
/// `@numeral(value, 0)` prepares a conversion to a number. It returns the [`trim_numeral`] of text,
/// and any other value as it is.
pub(crate) const NUMERAL: &str = "@numeral";
/// `@ifMap(value, 0)` returns a map or an optional map as it is, and otherwise an empty optional.
pub(crate) const IF_MAP: &str = "@ifMap";
/// `@ifCollection(value, 0)` is like [`IF_MAP`], but also returns a list.
pub(crate) const IF_COLLECTION: &str = "@ifCollection";
/// `@matches(text, pattern)` is `matches` with a compiled [`Pattern`].
pub(crate) const MATCHES: &str = "@matches";

/// Maximum size of a compiled regular expression.
const MAX_PATTERN_BYTES: usize = 1 << 20;

/// The operators of CEL, and the functions that replace them to accept mixed numbers.
const ARITHMETIC: [(&str, &str, Function); 5] = [
    (operators::ADD, "@+", arithmetic::<'+'>),
    (operators::SUBSTRACT, "@-", arithmetic::<'-'>),
    (operators::MULTIPLY, "@*", arithmetic::<'*'>),
    (operators::DIVIDE, "@/", arithmetic::<'/'>),
    (operators::MODULO, "@%", arithmetic::<'%'>),
];

/// The ordering operators of CEL, and the functions that [`crate::optimize`] replaces them with.
pub(crate) const ORDERINGS: [(&str, &str, Function); 4] = [
    (operators::LESS, "@<", |args| {
        compare(&args, Ordering::is_lt)
    }),
    (operators::LESS_EQUALS, "@<=", |args| {
        compare(&args, Ordering::is_le)
    }),
    (operators::GREATER, "@>", |args| {
        compare(&args, Ordering::is_gt)
    }),
    (operators::GREATER_EQUALS, "@>=", |args| {
        compare(&args, Ordering::is_ge)
    }),
];

type CallResult<'b, 'v> = Result<CowVal<'b, 'v>, ExecutionError>;

pub(crate) static ENV: LazyLock<Arc<Env>> =
    LazyLock::new(|| Arc::new(environment().expect("every overload is declared once")));

thread_local! {
    /// The steps that the running expression has left, or `None` if it has exceeded the limit. The
    /// interpreter passes no state to functions.
    static STEPS_LEFT: Cell<Option<u64>> = const { Cell::new(None) };
    static STEPS_TAKEN: Cell<u64> = const { Cell::new(0) };
}

fn environment() -> Result<Env, DeclarationError> {
    let mut env = Env::stdlib();
    env.add_extension(extensions::strings)?;
    env.add_extension(extensions::math)?;
    env.add_extension(extensions::lists)?;
    env.add_extension(extensions::encoders)?;
    env.add_extension(library::extension)?;
    env.add_extension(order::extension)?;
    env.add_extension(time::extension)?;
    env.add_extension(big_integer::extension)?;
    env.add_overload(time::DURATION, "text", vec![STRING_TYPE], duration)?;
    let inserted: [(&str, Function); 10] = [
        (copies::COPY, copies::copy),
        (copies::PART, copies::part),
        (CHARGE, charge),
        (SEARCH, search),
        (REPEAT, repeat),
        (SPEND, spend_steps),
        (NUMERAL, numeral),
        (IF_MAP, if_container::<false>),
        (IF_COLLECTION, if_container::<true>),
        (MATCHES, matches),
    ];
    let replacements = ARITHMETIC.into_iter().chain(ORDERINGS);
    let replacements = replacements.map(|(_, name, function)| (name, function));
    for (name, function) in inserted.into_iter().chain(replacements) {
        env.add_overload(name, name, vec![DYN_TYPE, DYN_TYPE], function)?;
    }
    // A sensor that reports `21.5` also reports `22`.
    for name in ["math.ceil", "math.floor", "math.round", "math.trunc"] {
        env.add_overload(name, "whole_number", vec![INT_TYPE], |mut args| {
            Ok(args.swap_remove(0))
        })?;
    }
    Ok(env)
}

/// Returns the function that replaces an arithmetic operator.
pub(crate) fn mixed_arithmetic(operator: &str) -> Option<&'static str> {
    let found = ARITHMETIC
        .iter()
        .find(|(standard, ..)| *standard == operator);
    found.map(|(_, name, _)| *name)
}

/// Returns whether [`mixed_arithmetic`] can return this function.
pub(crate) fn is_mixed_arithmetic(function: &str) -> bool {
    ARITHMETIC.iter().any(|(_, name, _)| *name == function)
}

/// Applies an operator to any two numbers. The result is an integer if both are integers, except
/// for a division with a remainder: `21 / 2` must not differ from `21.0 / 2`.
fn arithmetic<'b, 'v, const OPERATOR: char>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let left = args[0].as_ref();
    let right = args[1].as_ref();
    if matches!(OPERATOR, '/' | '%') && double(right) == Some(0.0) {
        return Err(ExecutionError::DivisionByZero(Value::Null));
    }
    if let (Some(left), Some(right)) = (integer(left), integer(right))
        && (OPERATOR != '/' || left % right == 0)
    {
        let result = match OPERATOR {
            '+' => left + right,
            '-' => left - right,
            '*' => left.saturating_mul(right),
            '/' => left / right,
            _ => left % right,
        };
        return match (i64::try_from(result), u64::try_from(result)) {
            (Ok(result), _) => Ok(CowVal::owned(CelInt::from(result))),
            (_, Ok(result)) => Ok(CowVal::owned(CelUInt::from(result))),
            _ => Err(ExecutionError::Overflow(
                "arithmetic",
                Value::Null,
                Value::Null,
            )),
        };
    }
    // The remainder depends on the digits that a double lacks.
    if OPERATOR == '%' && left.downcast_ref::<BigInteger>().is_some() {
        return Err(wrong_types("%", &args));
    }
    if let (Some(left), Some(right)) = (double(left), double(right)) {
        return Ok(CowVal::owned(CelDouble::from(match OPERATOR {
            '+' => left + right,
            '-' => left - right,
            '*' => left * right,
            '/' => left / right,
            _ => left % right,
        })));
    }
    let kinds = [left, right].map(|value| value.get_type().kind());
    let is_time = |kind: &Kind| matches!(kind, Kind::Timestamp | Kind::Duration);
    let are_times = kinds.iter().all(is_time);
    match (OPERATOR, left.as_adder(), left.as_subtractor()) {
        ('+', Some(adder), _) if are_times || kinds[0] == kinds[1] => {
            Ok(CowVal::Owned(adder.add(right)?.into_owned()))
        }
        ('-', _, Some(subtractor)) if are_times => {
            Ok(CowVal::Owned(subtractor.sub(right)?.into_owned()))
        }
        _ => Err(wrong_types(&OPERATOR.to_string(), &args)),
    }
}

/// Returns whether the order of two values `holds`. A NaN has no order with any number.
fn compare<'b, 'v>(args: &[CowVal<'b, 'v>], holds: fn(Ordering) -> bool) -> CallResult<'b, 'v> {
    let left = args[0].as_ref();
    let right = args[1].as_ref();
    let is_true = match left.as_comparer().map(|left| left.compare(right)) {
        Some(Ok(order)) => holds(order),
        Some(Err(_)) | None => match double(left).zip(double(right)) {
            Some((left, right)) => left.partial_cmp(&right).is_some_and(holds),
            None => return Err(wrong_types("a comparison", args)),
        },
    };
    let result = if is_true {
        &CelBool::TRUE
    } else {
        &CelBool::FALSE
    };
    Ok(CowVal::Borrowed(result))
}

fn wrong_types(function: &str, args: &[CowVal<'_, '_>]) -> ExecutionError {
    let types = args.iter().map(|arg| arg.get_type().name().to_owned());
    ExecutionError::no_such_overload(function, types.collect())
}

/// A regular expression as a CEL value. The interpreter's own `matches` compiles its pattern on
/// every call.
#[derive(Debug, Clone)]
pub(crate) struct Pattern(Regex);

impl Pattern {
    pub(crate) fn new(text: &str) -> Result<Self, CompileProblem> {
        let regex = RegexBuilder::new(text)
            .size_limit(MAX_PATTERN_BYTES)
            .build();
        regex.map(Self).map_err(|error| {
            let message = error.to_string();
            let cause = message.rsplit("error: ").next().unwrap_or_default();
            CompileProblem::Pattern(shorten(cause))
        })
    }
}

impl Val for Pattern {
    fn get_type(&self) -> &Type {
        Self::cel_type()
    }

    fn cel_type() -> &'static Type {
        static TYPE: Type = UNKNOWN_TYPE;
        &TYPE
    }

    fn clone_as_boxed<'v>(&self) -> Box<dyn Val + 'v> {
        Box::new(self.clone())
    }

    fn as_any(&self) -> Option<&dyn Any> {
        Some(self)
    }
}

impl StaticVal for Pattern {}

fn matches<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    match (
        args[0].downcast_ref::<CelString<'_>>(),
        args[1].downcast_ref::<Pattern>(),
    ) {
        (Some(text), Some(pattern)) => Ok(CowVal::owned(CelBool::from(pattern.0.is_match(text)))),
        _ => Err(wrong_types("matches", &args[..1])),
    }
}

/// Returns `text` without surrounding white space, and without what [`json::text`] ignores.
pub(crate) fn trim_numeral(text: &str) -> &str {
    json::text(text.as_bytes()).unwrap_or(text).trim()
}

fn numeral<'b, 'v>(mut args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    if let Some(text) = args[0].downcast_ref::<CelString<'_>>()
        && let trimmed = trim_numeral(text)
        && trimmed.len() < text.len()
    {
        return Ok(CowVal::owned(CelString::from(trimmed.to_owned())));
    }
    Ok(args.swap_remove(0))
}

fn if_container<'b, 'v, const TAKES_LIST: bool>(
    mut args: Vec<CowVal<'b, 'v>>,
) -> CallResult<'b, 'v> {
    let value = unwrap_optional(args[0].as_ref());
    let is_list = TAKES_LIST && value.downcast_ref::<CelList<'_>>().is_some();
    if is_list || value.downcast_ref::<CelMap<'_>>().is_some() {
        Ok(args.swap_remove(0))
    } else {
        Ok(CowVal::owned(CelOptional::none()))
    }
}

/// Calls the `duration` of CEL, which would stop at the first space or unknown unit.
fn duration<'b, 'v>(mut args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let text = time::string(&args, 0).unwrap_or_default();
    let is_valid = time::is_duration(text);
    if text.contains(char::is_whitespace) {
        args[0] = CowVal::owned(CelString::from(text.replace(char::is_whitespace, "")));
    }
    match ENV.find_overload("duration", &args) {
        Some(parse) if is_valid => parse(args),
        Some(_) | None => Err(ExecutionError::function_error("duration", "invalid text")),
    }
}

/// Runs `evaluate` with a new step limit. Returns `None` if it exceeded the limit.
pub(crate) fn with_step_limit<T>(evaluate: impl FnOnce() -> T) -> Option<T> {
    STEPS_LEFT.set(Some(MAX_STEPS));
    let result = evaluate();
    let left = STEPS_LEFT.get();
    let taken = MAX_STEPS - left.unwrap_or(0);
    STEPS_TAKEN.set(STEPS_TAKEN.get().wrapping_add(taken));
    left.map(|_| result)
}

/// Returns the steps that the loops of all expressions have taken on this thread. The number wraps
/// around, so only the difference between two calls has a meaning.
#[must_use]
pub fn steps_on_thread() -> u64 {
    STEPS_TAKEN.get()
}

fn spend(steps: u64) -> Result<(), ExecutionError> {
    let left = STEPS_LEFT.get().and_then(|left| left.checked_sub(steps));
    STEPS_LEFT.set(left);
    if let Some(left) = left
        && MAX_STEPS - left > FREE_STEPS
    {
        reserve_for_steps(MAX_STEPS - left);
    }
    left.map(drop)
        .ok_or_else(|| ExecutionError::InternalError("out of steps".to_owned()))
}

fn factor(args: &[CowVal<'_, '_>]) -> u64 {
    args[1]
        .downcast_ref::<CelUInt>()
        .map_or(1, |factor| *factor.inner())
}

fn spend_steps<'b, 'v>(mut args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    spend(factor(&args))?;
    Ok(args.swap_remove(0))
}

fn repeat<'b, 'v>(mut args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let length = args[0]
        .as_sizer()
        .map_or(0, |range| range.size().inner().unsigned_abs());
    spend(length.saturating_mul(factor(&args)))?;
    let Some(map) = args[0].downcast_ref::<CelMap<'v>>() else {
        return Ok(args.swap_remove(0));
    };
    let mut keys = Vec::from_iter(map.inner().keys());
    keys.sort_unstable();
    let keys = keys.into_iter().map(|key| key.inner().clone_as_boxed());
    Ok(CowVal::owned(CelList::from(Vec::from_iter(keys))))
}

fn search<'b, 'v>(mut args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    if args[0].downcast_ref::<CelMap<'_>>().is_some() {
        Ok(args.swap_remove(0))
    } else {
        charge(args)
    }
}

fn charge<'b, 'v>(mut args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    charge_parts(args[0].as_ref(), factor(&args), 0)?;
    Ok(args.swap_remove(0))
}

fn charge_parts(value: &dyn Val, factor: u64, depth: usize) -> Result<(), ExecutionError> {
    if depth > MAX_VALUE_DEPTH {
        return spend(u64::MAX);
    }
    let text = value.downcast_ref::<CelString<'_>>().map(|text| text.len());
    let bytes = text.or_else(|| {
        value
            .downcast_ref::<CelBytes<'_>>()
            .map(|bytes| bytes.len())
    });
    spend(factor.saturating_mul(1 + (bytes.unwrap_or(0) / BYTES_PER_STEP) as u64))?;
    if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        for element in list.inner() {
            charge_parts(element.as_ref(), factor, depth + 1)?;
        }
    } else if let Some(map) = value.downcast_ref::<CelMap<'_>>() {
        for (key, element) in map.inner() {
            charge_parts(key.inner(), factor, depth + 1)?;
            charge_parts(element.as_ref(), factor, depth + 1)?;
        }
    } else if let Some(inner) = value
        .downcast_ref::<CelOptional<'_>>()
        .and_then(CelOptional::option)
    {
        charge_parts(inner, factor, depth + 1)?;
    }
    Ok(())
}
