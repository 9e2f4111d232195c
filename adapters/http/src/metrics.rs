//! The `weida_gateway_http_*` metrics.

weida_engine::metrics! {
    REQUESTS: Counter "http_requests_total" ["broker", "result"]
        "Requests sent to the server, by result: 2xx, 3xx, 4xx, 5xx, timeout or lost.";
    CONNECTIONS: Counter "http_connections_total" ["broker"]
        "Connections opened for requests to the server.";
    RESPONSES: Counter "http_responses_total" ["listener", "result"]
        "Responses that the listener sent, by result: 2xx, 4xx or 5xx.";
}
