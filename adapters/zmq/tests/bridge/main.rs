//! The bridge over a fabric in memory, with this library's own sockets and raw peers as the foreign side. [zmq 17]

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod doors;
mod identity;
mod publishing;
mod pushing;
#[path = "../sockets/support.rs"]
#[expect(dead_code, reason = "shared with the tests of the library")]
mod raw;
mod requesting;
mod subscribing;
mod world;
