//! Sockets of clients: accept, TLS, login, and the loop of one connection. Floor 4.

mod attach;
mod driver;
mod gate;
mod host;
mod input;
mod kept;
mod links;
mod listener;
mod login;
mod opening;
mod seen;
mod socket;

pub(crate) use gate::Gate;
pub(crate) use host::Host;
#[cfg(feature = "amqp10")]
pub(crate) use input::Input;
pub(crate) use listener::Listener;
