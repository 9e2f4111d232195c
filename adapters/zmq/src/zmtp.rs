//! A sans-I/O implementation of ZMTP 3.1 (37/ZMTP) with the NULL, PLAIN and CURVE mechanisms.
//!
//! This module uses no sockets, clocks or tasks, and takes randomness as an argument. No peer input
//! can make it panic, recurse, or allocate out of proportion to the received bytes.

// Tests may index and do arithmetic freely.
#![cfg_attr(
    not(test),
    warn(
        clippy::indexing_slicing,
        clippy::arithmetic_side_effects,
        clippy::cast_possible_truncation
    )
)]

mod cipher;
pub mod command;
pub mod curve;
mod error;
pub mod frame;
mod frames;
#[doc(hidden)]
pub mod fuzzing;
pub mod greeting;
pub mod handshake;
pub mod metadata;
mod reader;
mod socket_type;
pub mod traffic;

pub use command::{Command, is_valid_group};
pub use error::{ProtocolCode, Violation};
pub use frame::{Frame, FrameDecoder, FrameFlags};
pub use frames::Frames;
pub use greeting::{Greeting, MechanismName};
pub use handshake::{Credentials, Established, Handshake, LocalPeer, Mechanism, Progress};
pub use metadata::Metadata;
pub use socket_type::SocketType;
pub use traffic::{Incoming, MessageLimits, TrafficDecoder};
