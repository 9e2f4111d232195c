//! Runs the cookbook's recipes for devices, InfluxDB, Elasticsearch and forward proxies, with only
//! their addresses changed. InfluxDB, VictoriaMetrics, Tinyproxy and Mosquitto are real.

mod devices;
mod elasticsearch;
pub(crate) mod harness;
mod influxdb;
mod proxy;
mod victoria_metrics;
