//! Datagram flows: unreliable, unordered messages that are never retransmitted.
//!
//! ```text
//! Flow ─▶ DATAGRAM id|payload ─▶ FlowTable ─▶ DatagramQueue ─▶ IncomingFlow
//!   └──── FLOW stream (open while the flow is) ────▶ FlowWatcher ──┘
//! ```
//!
//! On QUIC, each datagram carries its flow ID. Local transports have no datagrams, so the FLOW
//! stream carries them as records. Each side drops its oldest datagrams when its buffer is full.
//! Flows require the datagram capability. See
//! `docs/internals/wire-protocol.md#flows-and-datagrams`.

mod incoming;
mod meta;
mod sender;
mod stream;

pub use incoming::IncomingFlow;
pub use meta::{FlowInfo, FlowMeta, FlowStats};
pub(crate) use sender::{DatagramError, DatagramSender};
pub(crate) use stream::{CloseMode, end, open_stream, serve};
