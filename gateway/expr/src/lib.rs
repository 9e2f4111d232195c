//! CEL expressions for the routes of the weida gateway.
//!
//! [`Expression::compile`] validates one expression. A [`Pipeline`] holds all expressions of a
//! route and evaluates them for a message. `docs/guides/expressions.md` describes the language.
//!
//! The `cel` crate parses and interprets expressions. This crate adds what a gateway needs:
//!
//! | Module | Job |
//! | --- | --- |
//! | `expression` | parses an expression, and finds the parts of the payload that it reads |
//! | `field_names` | recognizes the names of fields that need brackets |
//! | `signatures` | lists the functions that an expression may call |
//! | `rewrite` | rejects unknown names and unbounded cost, and inserts calls to `functions` |
//! | `types` | rejects operations that fail for every message |
//! | `presence` | lets `has()` and `.?` find nothing in a value without fields |
//! | `copies` | charges the values that an expression copies to its memory |
//! | `optimize` | rewrites an expression so that it is evaluated faster |
//! | `functions` | arithmetic of mixed numbers, compiled patterns and the step limit |
//! | `interpreter` | calls the interpreter, and states the stack that it needs |
//! | `library` | functions for binary data, maps and hashes |
//! | `time` | reads and writes times, with the zones of `weida_time` |
//! | `big_integer` | keeps the digits of whole numbers beyond 64 bits |
//! | `document` | decodes JSON and CBOR payloads |
//! | `protobuf` | decodes and encodes Protocol Buffers, and checks paths against their schema |
//! | `sharing` | lets the routes of one source decode a payload once |
//! | `scope` | provides the variables of one message |
//! | `memory` | bounds the memory for the values of all threads |
//! | `failure` | finds the fields on which an expression has failed |
//! | `output` | encodes results |
//! | `split` | builds the parts of a message |
//! | `pipeline` | evaluates a route's expressions in order, and changes the message |
//! | `reply` | computes a payload from a reply and its request |
//! | `response` | reads the outcomes of messages from an HTTP response |

mod big_integer;
mod copies;
mod document;
mod error;
mod expression;
mod failure;
mod field_names;
mod functions;
#[doc(hidden)]
pub mod fuzzing;
mod interpreter;
mod library;
mod lookup;
mod memory;
mod optimize;
mod order;
mod output;
mod pipeline;
mod presence;
mod protobuf;
mod reply;
mod response;
mod rewrite;
mod scope;
mod sharing;
mod signatures;
mod split;
#[cfg(test)]
mod tests;
mod time;
mod tree;
mod types;

pub use error::{CompileError, CompileProblem, EvalError, EvalProblem};
pub use expression::Expression;
pub use functions::steps_on_thread;
pub use interpreter::THREAD_STACK_BYTES;
pub use lookup::Lookup;
pub use memory::set_memory_limit;
pub use output::ReportedValue;
pub use pipeline::{ArrivalStamps, Changes, Expressions, Pipeline, Step, Verdict};
pub use protobuf::{DescriptorError, MessageType, SchemaError};
pub use reply::ReplyTransform;
pub use response::OutcomeExpression;
pub use sharing::release_document;
pub use split::Parts;
pub use types::Types;

/// The variables that an expression can read.
const VARIABLES: [&str; 15] = [
    "json",
    "is_json",
    "cbor",
    "form",
    "protobuf",
    "payload",
    "topic",
    "segments",
    "headers",
    "query",
    "content_type",
    "principal",
    "claims",
    "received_at",
    "lookup",
];

/// The variables through which an expression reads the payload.
pub const PAYLOAD_VARIABLES: [&str; 6] = ["json", "is_json", "cbor", "form", "protobuf", "payload"];

/// The variable of `report.on_change` that holds its previous result.
const LAST: &str = "last";

/// The start of the name of each variable that describes the request of a reply.
const REQUEST_PREFIX: &str = "request.";

/// Maximum length of an expression, in bytes.
const MAX_EXPRESSION_BYTES: usize = 8192;
/// Maximum depth of an expression's syntax tree. It bounds the interpreter's stack.
const MAX_EXPRESSION_DEPTH: usize = 64;
/// Maximum nesting of the arrays and objects in a payload.
const MAX_DOCUMENT_DEPTH: usize = 64;
/// Maximum nesting of a computed value.
const MAX_VALUE_DEPTH: usize = 2 * MAX_DOCUMENT_DEPTH;
/// Maximum number of values that are decoded from one payload. Skipped fields do not count.
const MAX_VALUES: usize = 250_000;
/// Maximum number of parts of one message.
const MAX_PARTS: i64 = 50_000;
/// Maximum work that the loops of one expression may do for one message. A step is one operation,
/// or reading one value or [`BYTES_PER_STEP`] bytes.
const MAX_STEPS: u64 = 2_000_000;
const BYTES_PER_STEP: usize = 16;
