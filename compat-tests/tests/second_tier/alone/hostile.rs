//! Floods and stalls from a raw QUIC peer, and the memory that they cost a runtime.

mod admission;
mod bounds;
mod cursors;
mod floods;
mod hello;
mod memory;
mod ordering;
mod segments;
