//! Route sinks that write to a ZeroMQ socket. `output` builds their frames.

pub(crate) mod dealer;
pub(crate) mod publish;
pub(crate) mod push;
pub(crate) mod subscriptions;
