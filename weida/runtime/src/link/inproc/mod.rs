//! The in-process transport: named buses and streams of shared buffers.
//!
//! The bus name is the complete address. Peers are anonymous.

mod bus;
mod link;
mod pipe;

pub(crate) use bus::{BusListener, BusRegistration, find, register, wait_until_bound};
pub(crate) use link::{InprocLink, LinkLimits};
pub(crate) use pipe::{PipeReader, PipeWriter};
