//! The in-process transport: named buses and streams of shared buffers.
//!
//! A *bus* is the `NAME` of a `weida+inproc://NAME/PATH` address, and is unrelated to the BUS
//! pattern. The name alone identifies the listener. Peers are anonymous.

mod bus;
mod close;
mod link;
mod pipe;

pub(crate) use bus::{BusListener, BusRegistration, find, register, wait_until_bound};
pub(crate) use link::{InprocLink, LinkLimits};
pub(crate) use pipe::{PipeReader, PipeWriter};
