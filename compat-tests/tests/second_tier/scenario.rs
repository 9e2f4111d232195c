//! End-to-end scenarios with the real binaries, real clients and brokers, and in-process weida
//! peers.

mod amqp10_broker;
mod at_least_once;
mod bridged;
mod broker_scenarios;
mod capture;
mod certificates;
mod clients;
#[path = "../shared/counting_peer.rs"]
mod counting_peer;
mod crashes;
mod cross_protocol;
mod durable_links;
mod endurance;
mod examples;
mod fidelity;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../shared/harness.rs"]
mod harness;
mod identity;
mod killed;
mod large_messages;
mod lifecycle;
mod listener_reloads;
mod logging;
mod loops;
mod losses;
mod memory_pressure;
mod migration;
mod mosquitto;
mod nats;
mod outages;
mod quickstart;
mod rabbit;
#[expect(dead_code, reason = "shared with the other test tier")]
#[path = "../shared/raw_mqtt.rs"]
mod raw_mqtt;
#[path = "../shared/raw_server.rs"]
mod raw_server;
mod reloads;
mod requests;
#[path = "../shared/rumqttd.rs"]
mod rumqttd;
mod shutdown;
mod sockets;
mod spool;
mod traces;
#[path = "../shared/zmq_config.rs"]
mod zmq_config;
