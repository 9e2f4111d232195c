//! Runs the cookbook's recipes for InfluxDB, Elasticsearch and forward proxies, with only their
//! addresses changed. InfluxDB, Tinyproxy and Mosquitto are real.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod elasticsearch;
mod harness;
mod influxdb;
mod proxy;
