//! Runs the cookbook's recipes for InfluxDB, Elasticsearch and forward proxies, with only their
//! addresses changed. InfluxDB, Tinyproxy and Mosquitto are real.

mod elasticsearch;
pub(crate) mod harness;
mod influxdb;
mod proxy;
