//! Messages that are too large for the gateway's memory.
//!
//! The dead letter of such a message has no payload, and a rejection would discard the only copy
//! unless the queue has dead-lettering of its own. So the source never settles the delivery.

/// Describes the problem of a source that has left a message of `bytes` at the broker.
pub(crate) fn left_at_broker(bytes: usize) -> String {
    format!(
        "a message of {bytes} bytes does not fit into memory, and stays at the broker without an \
         acknowledgement; remove it there, or raise the memory limit"
    )
}
