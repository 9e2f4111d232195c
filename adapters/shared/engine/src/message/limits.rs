//! Fixed limits that both ends of a route must agree on. All other limits are configurable.

/// The maximum size of a message's headers in bytes, counting 16 bytes of overhead for each.
pub const MAX_HEADERS_BYTES: usize = 256 * KIB;

/// The maximum number of gateways that a message may pass through. Fixed by the weida wire protocol
/// (header extension key 65).
pub const MAX_VIA: usize = 16;

/// The maximum length of a content type in bytes. Fixed by the weida wire protocol.
pub const MAX_CONTENT_TYPE_BYTES: usize = 256;

const KIB: usize = 1024;
