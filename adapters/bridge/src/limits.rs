//! Bounds that the two sides of a route have to agree on; everything else is a key of a listener or route
//! [gateway 10] [reconciled R16].

/// Bytes of headers on one message, counting 16 bytes of overhead for each.
pub const MAX_META_BYTES: usize = 256 * KIB;

/// Gateways in a loop mark; one more is a loop. Fixed by weida extension key 65. [gateway 8.3]
pub const MAX_VIA: usize = 16;

/// Bytes of a content type. Fixed by the wire. [wire 8]
pub const MAX_CONTENT_TYPE_BYTES: usize = 256;

const KIB: usize = 1024;
