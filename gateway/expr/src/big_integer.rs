//! Whole numbers beyond 64 bits, such as the ID of a SIM card. CEL has no type for them.

use std::any::Any;
use std::cmp::Ordering;
use std::sync::LazyLock;

use cel::common::traits::Comparer;
use cel::common::types::{CelDouble, CelString, Type};
use cel::common::value::{CowVal, StaticVal, Val};
use cel::{DeclarationError, Env, ExecutionError};

/// 2^63, below which every whole number fits an `int`.
pub(crate) const INT_LIMIT: f64 = 9_223_372_036_854_775_808.0;

/// A whole number that fits neither `int` nor `uint`. It keeps its digits in a result, and counts
/// as a double in arithmetic.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BigInteger(pub(crate) i128);

impl BigInteger {
    fn declared_type() -> Type {
        Type::new_opaque_type("an integer beyond 64 bits")
    }
}

pub(crate) fn extension(env: &mut Env) -> Result<(), DeclarationError> {
    fn number(args: &[CowVal<'_, '_>]) -> i128 {
        args[0].downcast_ref::<BigInteger>().map_or(0, |big| big.0)
    }

    env.add_overload("string", "big", vec![BigInteger::declared_type()], |args| {
        Ok(CowVal::owned(CelString::from(number(&args).to_string())))
    })?;
    env.add_overload("double", "big", vec![BigInteger::declared_type()], |args| {
        Ok(CowVal::owned(CelDouble::from(number(&args) as f64)))
    })
}

impl Val for BigInteger {
    fn get_type(&self) -> &Type {
        Self::cel_type()
    }

    fn cel_type() -> &'static Type {
        static TYPE: LazyLock<Type> = LazyLock::new(BigInteger::declared_type);
        &TYPE
    }

    fn as_comparer(&self) -> Option<&dyn Comparer> {
        Some(self)
    }

    fn equals(&self, other: &dyn Val) -> bool {
        self.compare(other).is_ok_and(Ordering::is_eq)
    }

    fn clone_as_boxed<'v>(&self) -> Box<dyn Val + 'v> {
        Box::new(*self)
    }

    fn as_any(&self) -> Option<&dyn Any> {
        Some(self)
    }
}

impl StaticVal for BigInteger {}

impl Comparer for BigInteger {
    fn compare(&self, other: &dyn Val) -> Result<Ordering, ExecutionError> {
        match other.downcast_ref::<Self>() {
            Some(other) => Ok(self.0.cmp(&other.0)),
            None => CelDouble::from(self.0 as f64).compare(other),
        }
    }
}

/// Advances valid `json` past its next number that the parser has read as a double of at least
/// [`INT_LIMIT`], and returns the text of that number.
pub(crate) fn next_large_number<'a>(json: &mut &'a str) -> Option<&'a str> {
    loop {
        let start = json.find(|char: char| matches!(char, '"' | '-' | '0'..='9'))?;
        let rest = &json[start..];
        if let Some(string) = rest.strip_prefix('"') {
            *json = after_string(string)?;
            continue;
        }
        let is_after_number = |char| !matches!(char, '0'..='9' | '+' | '-' | '.' | 'e' | 'E');
        let (number, after) = rest.split_at(rest.find(is_after_number).unwrap_or(rest.len()));
        *json = after;
        let fits = number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok();
        if !fits
            && number
                .parse()
                .is_ok_and(|value: f64| value.abs() >= INT_LIMIT)
        {
            return Some(number);
        }
    }
}

/// Returns the text after the first quote that no backslash escapes.
fn after_string(text: &str) -> Option<&str> {
    let mut bytes = text.bytes().enumerate();
    loop {
        match bytes.next()? {
            (at, b'"') => return Some(&text[at + 1..]),
            (_, b'\\') => _ = bytes.next(),
            _ => {}
        }
    }
}
