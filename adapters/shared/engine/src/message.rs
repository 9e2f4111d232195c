//! A message on its way through a route, and the result of delivering it.
//!
//! An [`envelope`] holds a [`topic`], [`headers`] and a payload. A sink reports an [`outcome`] for
//! it. [`names`] maps topics between protocols, and [`fields`] the properties that they share.

pub mod cloud_events;
pub mod envelope;
pub mod fields;
pub mod form;
pub(crate) mod header_names;
pub mod header_value;
pub mod headers;
pub mod id;
pub mod identity;
pub mod json;
pub mod limits;
pub mod names;
pub mod outcome;
pub mod payload;
pub(crate) mod policy;
pub(crate) mod reason;
pub mod remedy;
pub mod reserved;
pub mod resync;
pub(crate) mod route_id;
pub mod session;
pub(crate) mod terms;
pub mod topic;
pub mod untrusted;
