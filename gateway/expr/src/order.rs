//! The functions that order the elements of a list. They replace those of CEL, which fail on NaN.

use std::cmp::Ordering;

use cel::common::types::{CelList, DYN_TYPE, LIST_TYPE};
use cel::common::value::{CowVal, Val};
use cel::{DeclarationError, Env, ExecutionError};

use crate::library::{double, integer};

type CallResult<'b, 'v> = Result<CowVal<'b, 'v>, ExecutionError>;

pub(crate) const GREATEST: &str = "@math.greatest";
pub(crate) const LEAST: &str = "@math.least";
const SORT: &str = "@sort";
/// `list.@sortBy(keys)` sorts a list by the key at the same index.
pub(crate) const SORT_BY: &str = "@sortBy";

pub(crate) fn extension(env: &mut Env) -> Result<(), DeclarationError> {
    for (id, arguments) in [("one", 1), ("two", 2)] {
        let types = || (0..arguments).map(|_| DYN_TYPE).collect::<Vec<_>>();
        env.add_overload(GREATEST, id, types(), |args| {
            extreme(GREATEST, &args, Ordering::Greater)
        })?;
        env.add_overload(LEAST, id, types(), |args| {
            extreme(LEAST, &args, Ordering::Less)
        })?;
    }
    env.add_member_overload(SORT, "list", LIST_TYPE, Vec::new(), |args| {
        sort("sort", &args[0], &args[0])
    })?;
    env.add_member_overload(SORT_BY, "list", LIST_TYPE, vec![LIST_TYPE], |args| {
        sort("sortBy", &args[0], &args[1])
    })
}

/// Returns the function that replaces one of CEL. The names with `@` come from its macros.
pub(crate) fn replacement(name: &str) -> Option<&'static str> {
    match name {
        "math.@max" => Some(GREATEST),
        "math.@min" => Some(LEAST),
        "sort" => Some(SORT),
        "@sortByAssociatedKeys" => Some(SORT_BY),
        _ => None,
    }
}

fn elements<'a, 'v>(list: &'a CowVal<'_, 'v>) -> Option<Vec<&'a (dyn Val + 'v)>> {
    let list = list.downcast_ref::<CelList<'v>>()?;
    Some(list.inner().iter().map(AsRef::as_ref).collect())
}

fn is_nan(value: &dyn Val) -> bool {
    double(value).is_some_and(f64::is_nan)
}

/// Compares numbers of any type, with NaN last, or else values of one type.
fn compare(left: &dyn Val, right: &dyn Val) -> Option<Ordering> {
    let Some((first, second)) = double(left).zip(double(right)) else {
        if left.get_type() != right.get_type() {
            return None;
        }
        return left.as_comparer()?.compare(right).ok();
    };
    // Large integers can differ although their doubles are equal.
    let exact = |value: &dyn Val, rounded: f64| integer(value).unwrap_or(rounded as i128);
    Some(match first.partial_cmp(&second) {
        Some(ordering) => ordering.then(exact(left, first).cmp(&exact(right, second))),
        None => first.is_nan().cmp(&second.is_nan()),
    })
}

/// Returns the greatest or least of a list or of the arguments. It is NaN only if all are.
fn extreme<'b, 'v>(name: &str, args: &[CowVal<'b, 'v>], wanted: Ordering) -> CallResult<'b, 'v> {
    let list = match args {
        [list] => elements(list),
        _ => None,
    };
    let numbers = list.unwrap_or_else(|| args.iter().map(|arg| arg.as_ref()).collect());
    if let Some(other) = numbers.iter().find(|value| double(**value).is_none()) {
        let types = vec![other.get_type().name().to_owned()];
        return Err(ExecutionError::no_such_overload(name, types));
    }
    let best = numbers.into_iter().reduce(|best, next| {
        let is_better = is_nan(best) || !is_nan(next) && compare(next, best) == Some(wanted);
        if is_better { next } else { best }
    });
    let is_empty = || ExecutionError::function_error(name.trim_matches('@'), "the list is empty");
    Ok(CowVal::Owned(best.ok_or_else(is_empty)?.clone_as_boxed()))
}

fn sort<'b, 'v>(name: &str, list: &CowVal<'b, 'v>, keys: &CowVal<'b, 'v>) -> CallResult<'b, 'v> {
    let keys = elements(keys).unwrap_or_default();
    // `sort_by` may panic unless the order is total.
    if keys.iter().any(|key| compare(keys[0], *key).is_none()) {
        let message = "the values must all be numbers, or of one type that has an order";
        return Err(ExecutionError::function_error(name, message));
    }
    let mut pairs = Vec::from_iter(keys.into_iter().zip(elements(list).unwrap_or_default()));
    pairs.sort_by(|(left, _), (right, _)| compare(*left, *right).unwrap_or(Ordering::Equal));
    let sorted = pairs.into_iter().map(|(_, value)| value.clone_as_boxed());
    Ok(CowVal::owned(CelList::from(Vec::from_iter(sorted))))
}
