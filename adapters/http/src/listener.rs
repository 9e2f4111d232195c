//! Accepts HTTP clients, and turns their requests into messages.
//!
//! ```text
//! accept (entrance, hyper) -> login -> handler (ACL, body) -> routes::source
//! ```

pub(crate) mod accept;
mod connection;
mod handler;
pub(crate) mod login;
mod memory;
pub(crate) mod server;
mod session;
