//! Admits the peers of a socket: logins, ACL rules and the client list of the admin API.

pub(crate) mod acl;
pub(crate) mod auth;
pub(crate) mod client;
pub(crate) mod gate;
mod memory;
