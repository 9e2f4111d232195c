//! Sockets of clients: accept, TLS, login, and the loop of one connection. Floor 4.
//!
//! ```text
//! in:   Driver::receive ─> Inlets::offer ─> the route ─> Inlets::poll ─> Driver::settle
//! out:  the route ─> Outflow ─> Outs::poll_next ─> send ─> the client ─> Outs::settled
//! ```
//!
//! | File | Job |
//! | --- | --- |
//! | `listener`, `socket`, `gate` | who is accepted, and how many |
//! | `host` | what the connections of one listener share |
//! | `driver`, `input` | the loop of one connection |
//! | `login`, `seen` | who a client is, and how operators see it |
//! | `attach`, `opening` | which links it gets, and what they wait for |
//! | `outs`, `kept` | what goes out to it; what comes in is `bridge/clients/inlets.rs` |

mod attach;
mod driver;
mod gate;
mod host;
mod input;
mod kept;
mod listener;
mod login;
mod opening;
mod outs;
mod seen;
mod socket;

pub(crate) use gate::Gate;
pub(crate) use host::Host;
pub(crate) use input::Input;
pub(crate) use listener::accept;
