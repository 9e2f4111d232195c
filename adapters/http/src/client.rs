//! The client side: sends requests to a server, and interprets its responses.

pub(crate) mod connection;
pub(crate) mod redirect;
pub(crate) mod response;
pub(crate) mod secrets;
