//! The parts of HTTP's syntax that hyper leaves to its users.

pub(crate) mod compression;
pub(crate) mod line_protocol;
pub(crate) mod percent;
pub(crate) mod query;

/// Returns whether the lower-case `name` describes the connection or the framing of a body.
pub(crate) fn is_framing(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "content-length"
            | "expect"
            | "host"
            | "http2-settings"
            | "keep-alive"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
    )
}
