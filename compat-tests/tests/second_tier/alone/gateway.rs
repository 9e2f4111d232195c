//! The gateway binary under floods, and its timers and memory.

mod attacks;
mod connection_resets;
mod crowds;
mod floods;
mod many_clients;
mod mqtt_mirrors;
mod peer_loss;
mod signals;
mod sites;
