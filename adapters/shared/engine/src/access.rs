//! Who may connect to a listener ([`auth`]), and what each client may do there ([`acl`]).

pub mod account;
pub mod acl;
pub mod auth;
pub mod sockets;
