//! The adapter contract: how a route behaves when its destination fails, for every protocol alike.
//!
//! Each test runs one function of `checks` in a real gateway, against one scripted peer of `peers`.
//! Each step must end within [`crate::CONTRACT_TIMEOUT`], except the wait for a dead peer.

use crate::alone::leaks::renames_leak_nothing;
use crate::common::contract::checks::*;
use crate::common::contract::{ALL_URLS, NO_ACKS, NO_CALLS, NO_LOGIN, NO_TCP, ONE_URL, contract};

contract! {
    outage: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq, weida.
    throttling: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except { zmq: NO_ACKS }.
    missing_destination: amqp091, amqp10, nats, postgres, kafka, http, weida; except {
        mqtt: "every MQTT topic exists",
        zmq: NO_ACKS,
    }.
    pause: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except { zmq: NO_ACKS }.
    bad_message: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except { zmq: NO_ACKS }.
    unknown_error_for_all: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except {
        zmq: NO_ACKS,
    }.
    unknown_error_for_one: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except {
        zmq: NO_ACKS,
    }.
    lost_connection: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except {
        zmq: NO_ACKS,
    }.
    poison_message: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except {
        zmq: NO_ACKS,
    }.
    unanswered_message: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except {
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
    dead_connection: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq; except {
        weida: NO_TCP,
    }.
    orderly_close: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq; except {
        weida: NO_TCP,
    }.
    order_after_refusal: mqtt, amqp091, amqp10, nats, postgres, kafka, http, weida; except {
        zmq: NO_ACKS,
    }.
    newest_reason_for_messages: mqtt, amqp091, amqp10, nats, postgres, http, weida; except {
        zmq: NO_ACKS,
        kafka: "the client library passes on the error code, but not the broker's message",
    }.
    newest_reason_for_connections: mqtt, amqp091, amqp10, nats, postgres, kafka, zmq; except {
        http: "HTTP refuses requests, not connections",
        weida: NO_LOGIN,
    }.
    rotated_secret: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq; except {
        weida: NO_LOGIN,
    }.
    renewed_certificate: mqtt, amqp091, amqp10, nats, postgres, kafka, http; except {
        zmq: "ZeroMQ has no TLS",
        weida: NO_LOGIN,
    }.
    failover_if_unreachable: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq; except {
        weida: ONE_URL,
    }.
    failover_if_unavailable: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq; except {
        weida: ONE_URL,
    }.
    failover_if_connections_end: mqtt, amqp091, amqp10, nats, postgres, kafka, http; except {
        zmq: "a PUSH socket sends to every peer that has accepted it",
        weida: ONE_URL,
    }.
    reload_keeps_the_address: mqtt, amqp091, amqp10, nats, postgres, kafka, http; except {
        zmq: ALL_URLS,
        weida: ONE_URL,
    }.
    reload_keeps_other_connections: amqp10, nats, postgres, kafka, http; except {
        mqtt: "the routes share a session",
        amqp091: "the routes that publish share a connection",
        zmq: "the routes share a socket",
        weida: "a weida peer has no broker whose connections are counted",
    }.
    restart_keeps_the_address: mqtt, amqp091, amqp10, nats, postgres, kafka, http; except {
        zmq: ALL_URLS,
        weida: ONE_URL,
    }.
    renames_leak_nothing: mqtt, amqp091, amqp10, nats, postgres, kafka, http, zmq, weida.
    dns_change: mqtt, amqp091, amqp10, nats, postgres, http; except {
        kafka: "the client library resolves names without `weida-net`",
        zmq: "`weida-zmq` resolves names without `weida-net`, whose records the test changes",
        weida: "the runtime resolves names without `weida-net`, whose records the test changes",
    }.
}
