//! Local transports: in-process buses and Unix sockets.
//!
//! They use the same frames and HELLO negotiation as QUIC, but no TLS. In-process peers are
//! anonymous, and Unix socket peers are identified by the kernel. See
//! `docs/wire-protocol.md#local-transports`.

pub(crate) mod inproc;
pub(crate) mod unix;
