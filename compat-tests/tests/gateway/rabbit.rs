//! AMQP 0-9-1 tests that need no RabbitMQ server.

mod connection_resets;
