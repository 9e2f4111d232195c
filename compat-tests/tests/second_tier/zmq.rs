//! Interoperability of `weida-zmq` with two builds of libzmq: the one in pyzmq, and the system's
//! through a C program.

#![expect(
    clippy::print_stdout,
    reason = "the last case printed is the one that failed"
)]

mod features;
mod flows;
mod matrix;
mod peer;
mod refuse;
