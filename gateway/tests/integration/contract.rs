//! The adapter contract: how a route behaves when its destination fails, for every protocol alike.
//!
//! Each test runs one function of `checks` in a real gateway, against one scripted peer of `peers`.
//! The table below must name every adapter for every check, or it does not compile. An adapter that
//! cannot run a check is listed under `except`, with the reason.

mod checks;
mod gateway;
mod leaks;
mod peers;
mod script;

/// The number of modules in `peers`.
const ADAPTERS: usize = 8;

macro_rules! contract {
    ($($check:ident: $($adapter:ident),+ $(; except { $($exempt:ident: $reason:expr),+ $(,)? })?.)+) => {$(
        mod $check {
            #[expect(dead_code, non_camel_case_types, reason = "rejects an adapter that is named twice")]
            enum Named { $($adapter,)+ $($($exempt,)+)? }
            const _: [&str; crate::contract::ADAPTERS] = [$(stringify!($adapter),)+ $($($reason,)+)?];

            $(#[tokio::test]
            async fn $adapter() {
                Box::pin(crate::contract::checks::$check(&crate::contract::peers::$adapter::Scripted)).await;
            })+
        }
    )+};
}

const NO_ACKS: &str = "ZeroMQ does not acknowledge or refuse messages";
const ALL_URLS: &str = "ZeroMQ connects to all addresses at once";
const ONE_URL: &str = "a route names one weida peer";
const NO_LOGIN: &str = "a weida peer knows the gateway by its key, and has no login to refuse";

contract! {
    outage: mqtt, amqp091, amqp10, nats, kafka, http, zmq, weida.
    throttling: mqtt, amqp091, amqp10, nats, kafka, http, weida; except { zmq: crate::contract::NO_ACKS }.
    missing_destination: amqp091, amqp10, nats, kafka, http, weida; except {
        mqtt: "every MQTT topic exists",
        zmq: crate::contract::NO_ACKS,
    }.
    bad_message: mqtt, amqp091, amqp10, nats, kafka, http, weida; except { zmq: crate::contract::NO_ACKS }.
    unknown_error_for_all: mqtt, amqp091, amqp10, nats, kafka, http, weida; except {
        zmq: crate::contract::NO_ACKS,
    }.
    unknown_error_for_one: mqtt, amqp091, amqp10, nats, kafka, http, weida; except {
        zmq: crate::contract::NO_ACKS,
    }.
    lost_connection: mqtt, amqp091, amqp10, nats, kafka, http, weida; except {
        zmq: crate::contract::NO_ACKS,
    }.
    order_after_refusal: mqtt, amqp091, amqp10, nats, kafka, http, weida; except {
        zmq: crate::contract::NO_ACKS,
    }.
    newest_reason_for_messages: mqtt, amqp091, amqp10, nats, http, weida; except {
        zmq: crate::contract::NO_ACKS,
        kafka: "the client library passes on the error code, but not the broker's message",
    }.
    newest_reason_for_connections: mqtt, amqp091, amqp10, nats, kafka, zmq; except {
        http: "HTTP refuses requests, not connections",
        weida: crate::contract::NO_LOGIN,
    }.
    rotated_secret: mqtt, amqp091, amqp10, nats, kafka, http, zmq; except {
        weida: crate::contract::NO_LOGIN,
    }.
    renewed_certificate: mqtt, amqp091, amqp10, nats, kafka, http; except {
        zmq: "ZeroMQ has no TLS",
        weida: crate::contract::NO_LOGIN,
    }.
    failover_if_unreachable: mqtt, amqp091, amqp10, nats, kafka, http, zmq; except {
        weida: crate::contract::ONE_URL,
    }.
    failover_if_unavailable: mqtt, amqp091, amqp10, nats, kafka, http, zmq; except {
        weida: crate::contract::ONE_URL,
    }.
    failover_if_connections_end: mqtt, amqp091, amqp10, nats, kafka, http; except {
        zmq: "a PUSH socket sends to every peer that has accepted it",
        weida: crate::contract::ONE_URL,
    }.
    reload_keeps_the_address: mqtt, amqp091, amqp10, nats, kafka, http; except {
        zmq: crate::contract::ALL_URLS,
        weida: crate::contract::ONE_URL,
    }.
    restart_keeps_the_address: mqtt, amqp091, amqp10, nats, kafka, http; except {
        zmq: crate::contract::ALL_URLS,
        weida: crate::contract::ONE_URL,
    }.
    renames_leak_nothing: mqtt, amqp091, amqp10, nats, kafka, http, zmq, weida.
    dns_change: mqtt, amqp091, amqp10, nats, http; except {
        kafka: "the client library resolves names without `weida-net`",
        zmq: "`weida-zmq` resolves names without `weida-net`, whose records the test changes",
        weida: "the runtime resolves names without `weida-net`, whose records the test changes",
    }.
}
