//! The errors of compiling and evaluating expressions.

use std::ops::Range;

use cel::ExecutionError;
use weida_engine::{DropCause, HeadersError};
use weida_time::FormatError;

use crate::{
    MAX_EXPRESSION_BYTES, MAX_EXPRESSION_DEPTH, MAX_PARTS, MAX_STEPS, VARIABLES, field_names,
    signatures,
};

/// The error for an expression that cannot be compiled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct CompileError {
    /// The bytes of the expression that the error refers to. Both ends are character boundaries.
    pub span: Range<usize>,
    /// What is wrong.
    pub problem: CompileProblem,
}

/// The reason why an expression cannot be compiled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CompileProblem {
    /// The text is not CEL. Contains the parser's message.
    #[error("{0}")]
    Syntax(String),
    /// The parser could not be started, or panicked.
    #[error("the parser failed")]
    ParserFailed,
    /// The text is too long.
    #[error("it is longer than {MAX_EXPRESSION_BYTES} bytes")]
    TooLong,
    /// The syntax tree is too deep.
    #[error("it nests more than {MAX_EXPRESSION_DEPTH} operations")]
    TooDeep,
    /// The name is not a variable.
    #[error("unknown variable `{0}`")]
    UnknownVariable(String),
    /// The name of a field needs brackets.
    #[error("the name `{name}` cannot follow a dot")]
    UnquotedField {
        /// The path before the field, such as `json`.
        owner: String,
        /// The field's name.
        name: String,
    },
    /// No function has this name and number of arguments.
    #[error("unknown function `{name}` with {arguments} argument(s)")]
    UnknownFunction {
        /// The function's name.
        name: String,
        /// The number of arguments, without the receiver.
        arguments: usize,
    },
    /// A loop variable has the name of a message variable.
    #[error("the loop variable hides the variable `{0}`")]
    HiddenVariable(String),
    /// `payload` is used like a string.
    #[error("`payload` holds bytes, not text")]
    PayloadIsBytes,
    /// An operation fails for every message. Contains the reason.
    #[error("it can never work: {0}")]
    AlwaysFails(String),
    /// The pattern of `matches` is invalid.
    #[error("invalid regular expression: {0}")]
    Pattern(String),
    /// The format of a time is invalid.
    #[error("invalid time format: {0}")]
    TimeFormat(#[from] FormatError),
    /// The sender of a message could choose an argument that multiplies a function's cost.
    #[error("its cost is unbounded: this argument of `{0}` is not a string literal")]
    VariableArgument(String),
    /// The loops over literals alone exceed the step limit.
    #[error("its cost is too high: it needs more than {MAX_STEPS} steps")]
    TooExpensive,
}

impl CompileProblem {
    /// Returns advice on how to fix the expression.
    #[must_use]
    pub fn help(&self) -> String {
        let help = match self {
            Self::UnknownVariable(name) if name == crate::LAST => {
                "write `json.last` for a field of the payload; only `report.on_change` has `last`"
            }
            Self::UnknownVariable(name) => {
                return format!(
                    "write `json.{name}` for a field of the payload, or \"{name}\" for text; the \
                     variables are `{}`",
                    VARIABLES.join("`, `")
                );
            }
            Self::UnquotedField { owner, name } => {
                let mut help = format!(
                    "write `{owner}[{name:?}]`, or `{owner}[?{name:?}].hasValue()` to test for it"
                );
                if name.contains('-') {
                    help += "; to subtract, put spaces around `-`";
                }
                return help;
            }
            Self::UnknownFunction { name, .. } => {
                let list = "the page \"Filter and reshape messages\" lists the functions";
                let similar = signatures::similar(name);
                if !similar.is_empty() {
                    return format!(
                        "did you mean `{}`? Otherwise, {list}",
                        similar.join("` or `")
                    );
                }
                list
            }
            Self::Syntax(message) if message.contains("has()") => {
                "write `has(json.temp)`, or `json[?\"switch:0\"].hasValue()` for a name in brackets"
            }
            Self::Syntax(_) | Self::ParserFailed => {
                "expressions are written in CEL, as in `json.temp > 30 && json.unit == \"C\"`"
            }
            Self::TooLong | Self::TooDeep | Self::TooExpensive => "simplify the expression",
            Self::HiddenVariable(_) => "rename the loop variable",
            Self::PayloadIsBytes => "write `string(payload)`",
            Self::AlwaysFails(reason) if reason.contains("` failed: ") => "correct the argument",
            Self::AlwaysFails(_) => {
                "check the types, and convert a value with `int()`, `double()`, `string()` or \
                 `timestamp()`"
            }
            Self::Pattern(_) => "use a raw string for backslashes, as in r\"^\\d+$\"",
            Self::TimeFormat(_) => {
                "use the placeholders of `strftime`, as in \"%d.%m.%Y %H:%M:%S\""
            }
            Self::VariableArgument(_) => "write the argument as text in quotes",
        };
        help.to_owned()
    }
}

/// The error for a message on which an expression fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} `{expression}` in `{key}`: {problem}{}", Self::PREFIX, self.hint())]
pub struct EvalError {
    /// The route key that holds the expression, such as `when`.
    pub key: String,
    /// The text of the expression, shortened if it is long.
    pub expression: String,
    /// Why it failed.
    pub problem: EvalProblem,
}

impl EvalError {
    /// The start of the error's text. Stored dead letters are recognized by it.
    pub const PREFIX: &str = "cannot evaluate";

    /// Returns advice on a field that is missing because CEL has cut its name at a hyphen.
    fn hint(&self) -> String {
        if let EvalProblem::MissingField(field) = &self.problem
            && let Some(name) = field_names::with_hyphen(&self.expression, field)
        {
            return format!("; if `{name}` is one name, write it as `[{name:?}]`");
        }
        String::new()
    }

    /// Returns the cause under which the message is counted.
    #[must_use]
    pub const fn cause(&self) -> DropCause {
        match self.problem {
            EvalProblem::TooLarge { .. } => DropCause::TooLarge,
            EvalProblem::Headers(_) => DropCause::HeadersTooLarge,
            _ => DropCause::BadPayload,
        }
    }
}

/// The reason why an expression fails. It is logged, so it names types instead of values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EvalProblem {
    /// The payload cannot be decoded.
    #[error("cannot read the payload as {format}: {reason}")]
    Payload {
        /// `JSON`, `CBOR` or `Protobuf`.
        format: &'static str,
        /// The decoder's message.
        reason: String,
    },
    /// A field, key or header does not exist.
    #[error("the message has no field {0:?}")]
    MissingField(String),
    /// A lookup table lacks a key. Contains the table's name and the key.
    #[error("the table `lookup.{0}` has no key {1:?}; for a default, use `[?key].orValue(..)`")]
    MissingKey(String, String),
    /// An operator or a function failed.
    #[error("{0}")]
    Operation(String),
    /// The result has the wrong type for the expression's key.
    #[error("the result has the type {got}; expected {expected}")]
    ResultType {
        /// The CEL type of the result.
        got: String,
        /// The types that the key accepts.
        expected: &'static str,
    },
    /// The result cannot be encoded.
    #[error("cannot encode the result: {0}")]
    Encode(String),
    /// The transformed payload exceeds the route's limit.
    #[error("the result has {got_bytes} bytes; `max_message_bytes` is {max_bytes}")]
    TooLarge {
        /// The size of the result.
        got_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The computed headers or name values exceed the limit for headers.
    #[error(transparent)]
    Headers(#[from] HeadersError),
    /// The result of `split` has too many elements.
    #[error("the result has more than {MAX_PARTS} elements")]
    TooManyParts,
    /// The values of the message exceed the limit of [`set_memory_limit`](crate::set_memory_limit).
    #[error(
        "the values of this message need more than {} MiB; send smaller messages, or raise \
         `limits.memory_high`",
        max_bytes >> 20
    )]
    OutOfMemory {
        /// The limit.
        max_bytes: usize,
    },
    /// The step limit was reached.
    #[error("it needs more than {MAX_STEPS} steps for this message")]
    TooExpensive,
}

impl From<ExecutionError> for EvalProblem {
    fn from(error: ExecutionError) -> Self {
        use ExecutionError as E;

        Self::Operation(match error {
            E::NoSuchKey(key) => return Self::MissingField(shorten(&key)),
            E::NoSuchOverload(error) => {
                let name = error.function().trim_matches(['_', '@']);
                format!(
                    "`{name}` does not apply to {}",
                    error.argument_types().join(" and ")
                )
            }
            E::ValuesNotComparable(left, right) => {
                format!("cannot compare {} with {}", left.type_of(), right.type_of())
            }
            E::UnsupportedBinaryOperator(name, left, right) => {
                format!(
                    "`{name}` does not apply to {} and {}",
                    left.type_of(),
                    right.type_of()
                )
            }
            E::UnexpectedType { got, want } => format!("expected {want}, found {got}"),
            // The library prints the state of its parser.
            E::FunctionError { function, .. } if function == "duration" => {
                "`duration` failed: expected up to 10,000 years in the units h, m, s, ms, us and \
                 ns, such as \"1h30m\", or \"120h\" for 5 days"
                    .to_owned()
            }
            E::FunctionError { function, message } => {
                format!("`{function}` failed: {}", shorten(&message))
            }
            E::DivisionByZero(_) | E::RemainderByZero(_) => "division by zero".to_owned(),
            E::Overflow(..) => "integer overflow".to_owned(),
            E::IndexOutOfBounds(_) => "the index is out of bounds".to_owned(),
            E::DuplicateKey(_) => "a map has the same key twice".to_owned(),
            _ => "an operand has an unsupported type".to_owned(),
        })
    }
}

/// Returns the start of `text` on one line.
pub(crate) fn shorten(text: &str) -> String {
    const MAX_BYTES: usize = 200;

    let start = &text[..text.floor_char_boundary(MAX_BYTES)];
    let line = start.split_whitespace().collect::<Vec<_>>().join(" ");
    line + if start.len() < text.len() { "…" } else { "" }
}
