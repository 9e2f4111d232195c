//! What every transport promises, as one suite that runs on each; and what is
//! peculiar to one. `[weida 13]`

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod flows;
mod inproc;
mod patterns;
mod radio;
mod raw;
mod reports;
mod suite;
mod unix;
mod unix_hostile;
mod unix_hostile_client;
mod world;
