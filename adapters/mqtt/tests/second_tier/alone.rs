//! Listener tests that need real time, a flood or a memory reading, and so a quiet machine.

mod isolation;
mod memory;
mod resource_exhaustion;
mod revocation;
