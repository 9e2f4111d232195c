//! W3C Trace Context. weida propagates a trace context but never generates one.

use std::fmt;

use crate::hex::Hex;
use crate::identity::hex_digit;

/// Maximum length of a `traceparent` on the wire, in bytes.
pub const MAX_TRACEPARENT_BYTES: usize = 128;
/// Maximum length of a `tracestate` on the wire, in bytes.
pub const MAX_TRACESTATE_BYTES: usize = 512;
/// The `sampled` bit of [`TraceContext::flags`].
pub const FLAG_SAMPLED: u8 = 0x01;

/// A W3C `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TraceContext {
    /// Trace ID. The constructors reject all zeros.
    pub trace_id: [u8; 16],
    /// Span ID of the sender. The constructors reject all zeros.
    pub span_id: [u8; 8],
    /// Flags; bit 0 is `sampled`.
    pub flags: u8,
}

/// Error parsing a `traceparent`. Receivers treat an invalid value as absent, not as a protocol
/// violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TraceError {
    /// Not 55 bytes.
    #[error("traceparent must be 55 bytes long")]
    Length,
    /// The hyphens are misplaced.
    #[error("traceparent must have hyphens at offsets 2, 35 and 52")]
    Layout,
    /// A byte is not a lowercase hex digit.
    #[error("a traceparent field is not lowercase hex")]
    NotHex,
    /// Version `ff`.
    #[error("traceparent version ff is forbidden")]
    ForbiddenVersion,
    /// Trace id or span id is all zero.
    #[error("traceparent trace ID or span ID is all zeros")]
    ZeroId,
}

impl TraceContext {
    /// Creates a context from raw IDs. Returns `None` if either is all zeros.
    pub const fn new(trace_id: [u8; 16], span_id: [u8; 8], flags: u8) -> Option<Self> {
        if u128::from_ne_bytes(trace_id) == 0 || u64::from_ne_bytes(span_id) == 0 {
            return None;
        }
        Some(Self {
            trace_id,
            span_id,
            flags,
        })
    }

    /// Parses a `traceparent` of version 00 layout.
    ///
    /// # Errors
    ///
    /// Returns a [`TraceError`] if the value is malformed.
    pub fn parse_traceparent(value: &str) -> Result<Self, TraceError> {
        let bytes: &[u8; 55] = value
            .as_bytes()
            .try_into()
            .map_err(|_| TraceError::Length)?;
        if [2, 35, 52].iter().any(|&index| bytes[index] != b'-') {
            return Err(TraceError::Layout);
        }
        let [version] = parse_hex(&bytes[..2])?;
        let trace_id = parse_hex(&bytes[3..35])?;
        let span_id = parse_hex(&bytes[36..52])?;
        let [flags] = parse_hex(&bytes[53..])?;
        if version == 0xFF {
            return Err(TraceError::ForbiddenVersion);
        }
        Self::new(trace_id, span_id, flags).ok_or(TraceError::ZeroId)
    }

    /// Formats the context as a version 00 `traceparent` of 55 bytes.
    pub fn to_traceparent(&self) -> String {
        self.to_string()
    }

    /// Returns the trace ID as 32 lowercase hex digits.
    pub fn trace_id_hex(&self) -> String {
        Hex(&self.trace_id).to_string()
    }

    /// Returns the span ID as 16 lowercase hex digits.
    pub fn span_id_hex(&self) -> String {
        Hex(&self.span_id).to_string()
    }

    /// Returns `true` if the `sampled` flag is set.
    pub const fn is_sampled(&self) -> bool {
        self.flags & FLAG_SAMPLED != 0
    }

    /// Returns a copy with a different span ID, or `None` if `span_id` is all zeros.
    pub const fn with_span_id(&self, span_id: [u8; 8]) -> Option<Self> {
        Self::new(self.trace_id, span_id, self.flags)
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "00-{}-{}-{:02x}",
            Hex(&self.trace_id),
            Hex(&self.span_id),
            self.flags
        )
    }
}

/// Truncates a `tracestate` to the leading entries that fit in [`MAX_TRACESTATE_BYTES`]. Returns
/// `None` if the first entry is too long.
///
/// ```
/// use weida_core::trace::fit_tracestate;
///
/// let long = "x".repeat(600);
/// assert_eq!(fit_tracestate("a=1,b=2"), Some("a=1,b=2"));
/// assert_eq!(fit_tracestate(&format!("a=1,b=2,c={long}")), Some("a=1,b=2"));
/// assert_eq!(fit_tracestate(&format!("c={long},a=1")), None);
/// ```
pub fn fit_tracestate(state: &str) -> Option<&str> {
    let Some(head) = state.as_bytes().get(..=MAX_TRACESTATE_BYTES) else {
        return Some(state);
    };
    state.get(..head.iter().rposition(|byte| *byte == b',')?)
}

fn parse_hex<const N: usize>(digits: &[u8]) -> Result<[u8; N], TraceError> {
    let mut bytes = [0; N];
    for (byte, pair) in bytes.iter_mut().zip(digits.chunks_exact(2)) {
        let digit = |index: usize| {
            if pair[index].is_ascii_uppercase() {
                return Err(TraceError::NotHex);
            }
            hex_digit(pair[index]).ok_or(TraceError::NotHex)
        };
        *byte = digit(0)? << 4 | digit(1)?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of the W3C recommendation.
    const TEXT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn traceparent_round_trips() {
        let context = TraceContext::parse_traceparent(TEXT).unwrap();
        assert_eq!(context.to_traceparent(), TEXT);
        assert_eq!(context.trace_id_hex(), &TEXT[3..35]);
        assert_eq!(context.span_id_hex(), &TEXT[36..52]);
        assert!(context.is_sampled());
        assert_eq!(context.with_span_id([0; 8]), None);
    }

    #[test]
    fn malformed_traceparents_are_rejected() {
        let parse = TraceContext::parse_traceparent;
        assert!(parse(TEXT).is_ok());
        assert_eq!(parse(&TEXT[1..]), Err(TraceError::Length));
        assert_eq!(parse(&TEXT.replace('-', "0")), Err(TraceError::Layout));
        assert_eq!(parse(&TEXT.to_uppercase()), Err(TraceError::NotHex));
        assert_eq!(
            parse(&TEXT.replacen("00", "ff", 1)),
            Err(TraceError::ForbiddenVersion)
        );
        let zero = format!("00-{}-00f067aa0ba902b7-01", "0".repeat(32));
        assert_eq!(parse(&zero), Err(TraceError::ZeroId));
    }
}
