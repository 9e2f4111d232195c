//! Active/standby clusters on JetStream.
//!
//! `acceptance` runs three gateways, three NATS servers and HAProxy under load and faults.
//! `operations` covers import, mismatched settings, compaction and recovery with a single server.

mod acceptance;
mod client;
mod connection;
mod deployment;
mod faults;
mod jetstream;
mod ledger;
mod load;
mod network;
mod operations;
mod plan;
mod probes;
mod report;
