//! PostgreSQL adapter for the weida gateway.
