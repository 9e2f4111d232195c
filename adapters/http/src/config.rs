//! The HTTP keys of the configuration file.

pub(crate) mod broker;
pub(crate) mod listener;
