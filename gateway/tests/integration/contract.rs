//! The basic checks of the adapter contract, for every protocol.
//!
//! `tests/second_tier/alone/contract.rs` has the whole contract, with a time limit for each step.

mod kafka;

use crate::common::contract::checks::{
    bad_message, failover_if_unreachable, lost_connection, outage,
};
use crate::common::contract::{NO_ACKS, ONE_URL, contract};

contract! {
    outage: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq, weida.
    bad_message: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except { zmq: NO_ACKS }.
    lost_connection: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except {
        zmq: NO_ACKS,
    }.
    failover_if_unreachable: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq; except {
        weida: ONE_URL,
    }.
}
