//! Route sources that read from a ZeroMQ socket. `input` builds their envelopes.

pub(crate) mod input;
pub(crate) mod pull;
pub(crate) mod router;
pub(crate) mod subscribe;
