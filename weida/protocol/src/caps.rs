//! Size limits of header fields. Decoders check them before allocating or copying.

/// Maximum length of an endpoint path, in bytes.
pub const MAX_ENDPOINT_BYTES: usize = weida_core::MAX_PATH_BYTES;
/// Maximum length of a content type, in bytes.
pub const MAX_CONTENT_TYPE_BYTES: usize = 256;
/// Maximum length of a `traceparent`, in bytes.
pub const MAX_TRACEPARENT_BYTES: usize = weida_core::trace::MAX_TRACEPARENT_BYTES;
/// Maximum length of a `tracestate`, in bytes.
pub const MAX_TRACESTATE_BYTES: usize = weida_core::trace::MAX_TRACESTATE_BYTES;
/// Maximum length of a topic, in bytes.
pub const MAX_TOPIC_BYTES: usize = weida_core::topic::MAX_TOPIC_BYTES;
/// Maximum length of a filter, in bytes.
pub const MAX_FILTER_BYTES: usize = weida_core::filter::MAX_FILTER_BYTES;
/// Maximum length of an ERROR frame's message, in bytes.
pub const MAX_MESSAGE_BYTES: usize = 1024;
/// Length of a producer ID, in bytes.
pub const PRODUCER_BYTES: usize = 32;
/// Maximum number of items in a HELLO list.
pub const MAX_LIST_ITEMS: usize = 64;
/// Maximum number of cursor levels that one transfer can request.
pub const MAX_REPORT_LEVELS: usize = 16;
/// Highest segment layer.
pub const MAX_LAYER: u8 = 15;
/// Maximum nesting depth of non-empty containers in the value of an unknown key.
pub const MAX_SKIP_DEPTH: usize = 8;
/// Maximum length of the CBOR map in a REPORT record, in bytes.
pub const MAX_PATH_RECORD_BYTES: usize = 256;
/// Lowest extension key. Lower keys are reserved for the protocol.
pub const FIRST_EXTENSION_KEY: u64 = 64;
/// Maximum number of items in an extension list.
pub const MAX_EXTENSION_ITEMS: usize = 64;
