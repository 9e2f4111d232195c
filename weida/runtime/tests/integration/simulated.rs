//! Tests on a simulated network with virtual time: packet loss, partitions, timeouts and restarts.

mod backpressure;
mod capability;
mod credit;
mod ending;
mod faults;
mod fixture;
mod network;
mod order;
mod outcomes;
mod reports;
mod restart;
mod slow_line;
mod timeouts;
