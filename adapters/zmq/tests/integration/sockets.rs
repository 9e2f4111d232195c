//! Tests of the socket types against each other and against raw peers, over TCP, IPC and `inproc`.

mod admission;
mod basics;
#[cfg(feature = "draft")]
mod draft;
mod endpoints;
mod events;
mod exit;
mod handover;
mod lifecycle;
mod malformed_input;
mod malformed_mechanisms;
mod messages;
mod proxies;
mod queues;
mod refuse;
mod refused;
mod regressions;
mod requests;
mod security;
mod streams;
mod subscriptions;
pub(crate) mod support;
