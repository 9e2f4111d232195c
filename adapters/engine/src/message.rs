//! A message on its way through a route, and the result of delivering it.
//!
//! An [`envelope`] holds a [`topic`], [`headers`] and a payload. A sink reports an [`outcome`] for
//! it. [`names`] maps topics between protocols.

pub mod envelope;
pub mod headers;
pub mod id;
pub mod limits;
pub mod names;
pub mod outcome;
pub mod reserved;
pub mod resync;
pub(crate) mod route_id;
pub mod session;
pub mod topic;
pub mod untrusted;
