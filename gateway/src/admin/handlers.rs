//! The request handlers, by resource. Their doc comments become the OpenAPI description.

pub(super) mod bans;
pub(super) mod brokers;
pub(super) mod dead_letter;
pub(super) mod dry_run;
pub(super) mod events;
pub(super) mod history;
pub(super) mod listeners;
pub(super) mod paths;
pub(super) mod peers;
pub(super) mod probes;
pub(super) mod process;
pub(super) mod publish;
pub(super) mod queues;
mod reload_warnings;
pub(super) mod routes;
pub(super) mod sessions;
pub(super) mod spools;
pub(super) mod tap;
pub(super) mod topology;
