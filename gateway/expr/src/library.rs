//! Functions for binary data, maps and hashes, for which CEL has no extension.
//!
//! The names of those that read numbers are the ones of `Buffer` in Node.js.

use std::collections::{HashMap, HashSet};

use cel::common::functions::Function;
use cel::common::types::{
    BYTES_TYPE, CelBytes, CelDouble, CelInt, CelList, CelMap, CelString, CelUInt, DYN_TYPE,
    INT_TYPE, LIST_TYPE, MAP_TYPE, STRING_TYPE,
};
use cel::common::value::{CowVal, Val};
use cel::{DeclarationError, Env, ExecutionError};
use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use sha2::{Digest as _, Sha256};

use crate::big_integer::BigInteger;
use crate::output;

type CallResult<'b, 'v> = Result<CowVal<'b, 'v>, ExecutionError>;

const BIG: bool = true;
const LITTLE: bool = false;

/// The methods of bytes, each with the number of its integer arguments.
const BYTES_METHODS: [(&str, usize, Function); 9] = [
    ("slice", 2, slice),
    ("readIntBE", 2, read_int::<BIG, true>),
    ("readIntLE", 2, read_int::<LITTLE, true>),
    ("readUIntBE", 2, read_int::<BIG, false>),
    ("readUIntLE", 2, read_int::<LITTLE, false>),
    ("readFloatBE", 1, read_float::<BIG, 4>),
    ("readFloatLE", 1, read_float::<LITTLE, 4>),
    ("readDoubleBE", 1, read_float::<BIG, 8>),
    ("readDoubleLE", 1, read_float::<LITTLE, 8>),
];

pub(crate) fn extension(env: &mut Env) -> Result<(), DeclarationError> {
    for (name, arguments, function) in BYTES_METHODS {
        let arguments = (0..arguments).map(|_| INT_TYPE).collect::<Vec<_>>();
        env.add_member_overload(name, "bytes", BYTES_TYPE, arguments, function)?;
    }
    env.add_overload("hex.encode", "bytes", vec![BYTES_TYPE], hex_encode)?;
    env.add_overload("hex.decode", "string", vec![STRING_TYPE], hex_decode)?;
    env.add_overload("hash", "value", vec![DYN_TYPE], hash)?;
    env.add_member_overload("without", "name", MAP_TYPE, vec![STRING_TYPE], without)?;
    env.add_member_overload("without", "names", MAP_TYPE, vec![LIST_TYPE], without)?;
    env.add_member_overload("merge", "map", MAP_TYPE, vec![MAP_TYPE], merge)
}

pub(crate) fn is_bytes_method(name: &str, arguments: usize) -> bool {
    let mut methods = BYTES_METHODS.iter();
    methods.any(|(known, count, _)| (*known, *count) == (name, arguments))
}

/// Converts a 32-bit float to the double with the same digits, so that 21.3 does not become
/// 21.299999237060547.
pub(crate) fn widen(number: f32) -> CelDouble {
    let double = number.to_string().parse();
    double.unwrap_or_else(|_| f64::from(number)).into()
}

/// Returns an `int`, or a `uint` if the number is too large for that.
pub(crate) fn unsigned(number: u64) -> Box<dyn Val> {
    match i64::try_from(number) {
        Ok(number) => Box::new(CelInt::from(number)),
        Err(_) => Box::new(CelUInt::from(number)),
    }
}

pub(crate) fn integer(value: &dyn Val) -> Option<i128> {
    let signed = value
        .downcast_ref::<CelInt>()
        .map(|n| i128::from(*n.inner()));
    signed.or_else(|| {
        value
            .downcast_ref::<CelUInt>()
            .map(|n| i128::from(*n.inner()))
    })
}

pub(crate) fn double(value: &dyn Val) -> Option<f64> {
    let double = value.downcast_ref::<CelDouble>().map(|n| *n.inner());
    double
        .or_else(|| integer(value).map(|n| n as f64))
        .or_else(|| value.downcast_ref::<BigInteger>().map(|n| n.0 as f64))
}

fn bytes<'a>(args: &'a [CowVal<'_, '_>]) -> &'a [u8] {
    let bytes = args[0].downcast_ref::<CelBytes<'_>>();
    bytes.map_or(&[][..], |bytes| bytes.inner())
}

/// Returns an integer argument. A negative one is out of bounds.
fn position(args: &[CowVal<'_, '_>], index: usize) -> usize {
    let number = args[index].downcast_ref::<CelInt>();
    let number = number.and_then(|number| usize::try_from(*number.inner()).ok());
    number.unwrap_or(usize::MAX)
}

fn out_of_bounds() -> ExecutionError {
    ExecutionError::IndexOutOfBounds(cel::Value::Null)
}

fn slice<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let part = bytes(&args).get(position(&args, 1)..position(&args, 2));
    let part = part.ok_or_else(out_of_bounds)?;
    Ok(CowVal::owned(CelBytes::from(part.to_vec())))
}

/// Reads `size` bytes at the offset that the first argument gives.
fn read(args: &[CowVal<'_, '_>], size: usize, is_big_endian: bool) -> Result<u64, ExecutionError> {
    if !(1..=8).contains(&size) {
        return Err(ExecutionError::function_error(
            "readInt",
            "the size must be 1 to 8 bytes",
        ));
    }
    let rest = bytes(args).get(position(args, 1)..);
    let field = rest.and_then(|rest| rest.get(..size));
    let field = field.ok_or_else(out_of_bounds)?.iter();
    let append = |number: u64, byte: &u8| (number << 8) | u64::from(*byte);
    Ok(if is_big_endian {
        field.fold(0, append)
    } else {
        field.rfold(0, append)
    })
}

fn read_int<'b, 'v, const IS_BIG_ENDIAN: bool, const IS_SIGNED: bool>(
    args: Vec<CowVal<'b, 'v>>,
) -> CallResult<'b, 'v> {
    let size = position(&args, 2);
    let bits = read(&args, size, IS_BIG_ENDIAN)?;
    let unused = 64 - 8 * size;
    Ok(if IS_SIGNED {
        CowVal::owned(CelInt::from((bits << unused).cast_signed() >> unused))
    } else {
        CowVal::Owned(unsigned(bits))
    })
}

fn read_float<'b, 'v, const IS_BIG_ENDIAN: bool, const SIZE: usize>(
    args: Vec<CowVal<'b, 'v>>,
) -> CallResult<'b, 'v> {
    let bits = read(&args, SIZE, IS_BIG_ENDIAN)?;
    Ok(CowVal::owned(match SIZE {
        4 => widen(f32::from_bits(bits as u32)),
        _ => f64::from_bits(bits).into(),
    }))
}

fn hex_encode<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    Ok(CowVal::owned(CelString::from(HEX.encode(bytes(&args)))))
}

fn hex_decode<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let text = args[0].downcast_ref::<CelString<'_>>();
    match HEX.decode(text.map_or("", |text| text.inner()).as_bytes()) {
        Ok(bytes) => Ok(CowVal::owned(CelBytes::from(bytes))),
        Err(error) => Err(ExecutionError::function_error("hex.decode", error)),
    }
}

/// Returns the first 63 bits of the SHA-256 of bytes, of a value's text, or else of its JSON.
fn hash<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let value = args[0].as_ref();
    let bytes = match output::text(value) {
        Ok(text) => text.into_bytes(),
        Err(_) => {
            let encoded = output::payload(value, false);
            encoded
                .map_err(|error| ExecutionError::function_error("hash", error))?
                .0
        }
    };
    let digest = Sha256::digest(bytes);
    let bits = u64::from_be_bytes(std::array::from_fn(|index| digest[index]));
    Ok(CowVal::owned(CelInt::from((bits >> 1).cast_signed())))
}

fn merge<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let maps = args
        .iter()
        .filter_map(|map| map.downcast_ref::<CelMap<'v>>());
    let fields = maps.flat_map(|map| map.inner());
    let fields = fields.map(|(key, value)| (key.clone(), value.clone_as_boxed()));
    let fields: HashMap<_, _> = fields.collect();
    Ok(CowVal::owned(CelMap::from(fields)))
}

fn without<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    fn text<'a>(value: &'a (dyn Val + '_)) -> Option<&'a str> {
        value
            .downcast_ref::<CelString<'_>>()
            .map(|text| text.inner())
    }

    let names: Option<HashSet<_>> = match args[1].downcast_ref::<CelList<'_>>() {
        Some(list) => list
            .inner()
            .iter()
            .map(|name| text(name.as_ref()))
            .collect(),
        None => text(args[1].as_ref()).map(|name| HashSet::from([name])),
    };
    let names =
        names.ok_or_else(|| ExecutionError::function_error("without", "a name is not text"))?;
    let map = args[0].downcast_ref::<CelMap<'v>>();
    let fields = map.into_iter().flat_map(|map| map.inner());
    let kept = fields.filter(|(key, _)| text(key.inner()).is_none_or(|name| !names.contains(name)));
    let kept = kept.map(|(key, value)| (key.clone(), value.clone_as_boxed()));
    Ok(CowVal::owned(CelMap::from(kept.collect::<HashMap<_, _>>())))
}
