//! Tests that load and validate configurations through the library API.

mod acl;
mod advice;
mod amqp;
mod defaults;
mod direct_routes;
mod equivalence;
mod expressions;
mod flow;
mod growth;
mod guarantees;
mod loading;
mod nats;
mod paths;
mod queues;
mod reference;
mod reference_pages;
mod report;
mod rules;
mod sockets;
mod terms;
mod variables;
