//! The `weida_gateway_kafka_*` metrics.

weida_engine::metrics! {
    ASSIGNMENTS: Counter "kafka_assignments_total" ["broker", "route"]
        "Times that the route's consumer group assigned partitions to this gateway.";
}
