//! AMQP against real peers: RabbitMQ 3 and 4 as brokers, and python-qpid-proton and rhea as AMQP
//! 1.0 clients and brokers.

mod backlogs;
mod clients;
mod declaring;
mod exchanges;
mod fidelity;
mod harness;
mod nodes;
mod outages;
mod queues;
mod recovery;
mod regressions;
mod relay;
mod requests;
mod shovels;
mod tls;
