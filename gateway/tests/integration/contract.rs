//! The basic checks of the adapter contract, for every protocol.
//!
//! `tests/second_tier/alone/contract.rs` has the whole contract, with a time limit for each step.

mod kafka;

use crate::common::contract::checks::{
    bad_message, failover_if_unreachable, late_reply, lost_connection, one_slow_worker, outage,
    pause, poison_message,
};
use crate::common::contract::{NO_ACKS, NO_CALLS, ONE_URL, contract};

contract! {
    outage: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq, weida.
    pause: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except { zmq: NO_ACKS }.
    bad_message: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except { zmq: NO_ACKS }.
    lost_connection: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except {
        zmq: NO_ACKS,
    }.
    poison_message: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except {
        zmq: NO_ACKS,
    }.
    one_slow_worker: mqtt, amqp091, amqp10, nats, http, weida; except {
        postgres: NO_CALLS,
        kafka: NO_CALLS,
        zmq: "the peer is a PULL socket, and the route times out ZeroMQ requests like those of NATS",
    }.
    late_reply: mqtt, amqp091, amqp10, nats, http, weida; except {
        postgres: NO_CALLS,
        kafka: NO_CALLS,
        zmq: "the peer is a PULL socket",
    }.
    failover_if_unreachable: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq; except {
        weida: ONE_URL,
    }.
}
