//! Joins HTTP requests to routes.

pub(crate) mod headers;
pub(crate) mod sink;
pub(crate) mod source;
pub(crate) mod topic;
