//! Test kit: processes that die on drop, relays that break things, transcripts, certificates, one load generator.
//!
//! It knows weida's words and no adapter, so adapters may use it in their tests. Everything here listens on loopback, takes
//! its ports from the system, and is gone when its value is dropped.
//!
//! | Need | Use |
//! | --- | --- |
//! | run a real server or a command of ours | [`Process`], [`bin`]; a NATS server: [`NatsServer`] |
//! | script a NATS server or client | [`nats_wire`] |
//! | wait for something | [`eventually`] |
//! | a port for a server that starts late, restarts or is absent | [`free_port`], [`free_address`] |
//! | a bad network | [`TcpRelay`], [`UdpRelay`] |
//! | see what happened | [`Transcript`] |
//! | certificates | [`TestCa`] |
//! | what the book tells its readers to type | [`book`] |
//! | measure, ours and theirs alike | [`load`] |

pub mod book;
pub mod certs;
mod isolate;
pub mod load;
mod nats;
pub mod nats_wire;
mod ports;
pub mod process;
pub mod relay;
pub mod transcript;
mod wait;

pub use certs::{TestCa, TestCert};
pub use isolate::in_own_process;
pub use nats::{NatsServer, NatsVersion};
pub use ports::{free_address, free_port};
pub use process::{MissingBin, Process, ProcessBuilder, Ready, Signal, SpawnError, bin};
pub use relay::{Direction, TcpRelay, UdpRelay};
pub use transcript::Transcript;
pub use wait::{eventually, eventually_some};
