//! The functions that an expression may call.

use std::ops::RangeInclusive;

use weida_engine::config::nearest;

/// The most names that the help for an unknown function suggests.
const MAX_SUGGESTIONS: usize = 4;

const FUNCTION: bool = false;
const METHOD: bool = true;

/// Whether some functions are methods, their numbers of arguments, and their names. CEL's
/// `distinct` and `lists.range` are missing, because their cost is not linear.
const SIGNATURES: [(bool, RangeInclusive<usize>, &str); 10] = [
    (FUNCTION, 0..=0, "optional.none"),
    (
        FUNCTION,
        1..=1,
        "size type dyn bool bytes double int string uint duration hash base64.encode base64.decode \
         hex.encode hex.decode math.abs math.ceil math.floor math.round math.trunc math.sign \
         math.sqrt math.bitNot optional.of optional.ofNonZeroValue",
    ),
    (FUNCTION, 1..=3, "timestamp"),
    (
        FUNCTION,
        2..=2,
        "matches math.bitAnd math.bitOr math.bitXor math.bitShiftLeft math.bitShiftRight",
    ),
    (
        METHOD,
        0..=0,
        "size lowerAscii upperAscii trim hasValue value flatten reverse sort unixMillis unixMicros \
         unixNanos",
    ),
    (
        METHOD,
        0..=1,
        "join getFullYear getMonth getDate getDayOfMonth getDayOfWeek getDayOfYear getHours \
         getMinutes getSeconds getMilliseconds",
    ),
    (
        METHOD,
        1..=1,
        "contains startsWith endsWith matches charAt format or orValue merge without readFloatBE \
         readFloatLE readDoubleBE readDoubleLE",
    ),
    (
        METHOD,
        1..=2,
        "indexOf lastIndexOf split substring formatTime",
    ),
    (
        METHOD,
        2..=2,
        "slice readIntBE readIntLE readUIntBE readUIntLE",
    ),
    (METHOD, 2..=3, "replace"),
];

/// The same for the macros, which the parser has already expanded where they are used correctly.
const MACROS: [(bool, RangeInclusive<usize>, &str); 3] = [
    (FUNCTION, 1..=1, "has math.least math.greatest"),
    (
        METHOD,
        2..=2,
        "all exists exists_one filter sortBy optMap optFlatMap",
    ),
    (METHOD, 2..=3, "map"),
];

/// Returns whether expressions may call this function or method with that many arguments.
pub(crate) fn exists(name: &str, is_method: bool, arguments: usize) -> bool {
    SIGNATURES.iter().any(|(kind, counts, names)| {
        *kind == is_method
            && counts.contains(&arguments)
            && names.split(' ').any(|known| known == name)
    })
}

/// Returns how to call the functions whose names are like `name`, as in `_.replace(_, _)`.
pub(crate) fn similar(name: &str) -> Vec<String> {
    let wanted = stem(name);
    let mut same = Vec::new();
    let mut alike = Vec::new();
    for (is_method, counts, names) in SIGNATURES.iter().chain(&MACROS) {
        let receiver = if *is_method { "_." } else { "" };
        let arguments = vec!["_"; *counts.start()].join(", ");
        for known in names.split(' ') {
            let call = format!("{receiver}{known}({arguments})");
            let known = stem(known);
            if known == wanted {
                same.push(call);
            } else if is_alike(&wanted, &known) {
                alike.push(call);
            }
        }
    }
    let mut calls = if same.is_empty() { alike } else { same };
    calls.truncate(MAX_SUGGESTIONS);
    calls
}

/// Returns the part of a name that other languages share.
fn stem(name: &str) -> String {
    let last = name.rsplit('.').next().unwrap_or(name);
    let stem = last.trim_end_matches("Ascii").replace('_', "");
    stem.to_ascii_lowercase()
}

fn is_alike(wanted: &str, known: &str) -> bool {
    // A shorter name is a part of many unrelated ones.
    let is_part = |part: &str, whole: &str| part.len() >= 4 && whole.contains(part);
    is_part(wanted, known) || is_part(known, wanted) || nearest(wanted, [known]).is_some()
}
