//! Test utilities shared by the workspace: child processes, fault-injecting relays, certificates
//! and a load generator.
//!
//! This crate depends on no adapter, so adapters can use it in their tests. Servers listen on
//! loopback, use system-assigned ports, and stop when dropped.
//!
//! | Task | API |
//! | --- | --- |
//! | Run a gateway, and read its admin API and metrics | [`Gateway`] |
//! | Run a server or a workspace binary | [`Process`], [`bin`], [`NatsServer`] |
//! | Script an MQTT client | [`raw_mqtt`] |
//! | Script a NATS server or client | [`nats_wire`] |
//! | Wait for a condition | [`eventually`] |
//! | Use virtual time with real sockets | `SteppedClock`, `skip_time` |
//! | Reserve a port for a server that starts late or restarts | [`free_port`], [`free_address`] |
//! | Inject network faults | [`TcpRelay`], [`UdpRelay`], [`SilentPort`] |
//! | Record events for failure output | [`Transcript`] |
//! | Send the messages of a route through a path | [`split`] |
//! | Test an implementation of `Store` | `store_contract` |
//! | Generate certificates | [`TestCa`] |
//! | Extract commands from the README and `docs/` | [`book`] |
//! | Generate load for a benchmark | [`load`] |

pub mod book;
pub mod certs;
#[cfg(feature = "test-util")]
mod clock;
mod command;
mod environment;
mod folder;
pub mod gateway;
mod isolate;
pub mod load;
pub mod memory_limit;
pub mod mosquitto;
mod nats;
pub mod nats_wire;
mod ports;
pub mod process;
pub mod raw_mqtt;
pub mod relay;
mod settings;
mod silent_port;
pub mod split;
#[cfg(feature = "test-util")]
pub mod store_contract;
pub mod transcript;
mod wait;

pub use certs::{TestCa, TestCert, crypto_provider};
#[cfg(feature = "test-util")]
pub use clock::{SteppedClock, skip_time};
pub use command::run_command;
pub use environment::clean_command;
pub use folder::private_dir;
pub use gateway::{Gateway, GatewayBuilder, http_get, http_request};
pub use isolate::in_own_process;
pub use nats::{NatsServer, NatsVersion};
pub use ports::{free_address, free_port};
pub use process::{MissingBin, Process, ProcessBuilder, Ready, Signal, SpawnError, bin};
pub use relay::{Direction, TcpRelay, UdpRelay};
pub use settings::{TIMEOUT, is_long};
pub use silent_port::SilentPort;
pub use transcript::Transcript;
pub use wait::{block_on, eventually, eventually_some, poll_blocking, wait_for, wait_until};
