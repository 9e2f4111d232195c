//! Tests of the AMQP 1.0 codec: test vectors, properties, malformed input, and a comparison with a
//! second implementation.

mod bad_input;
mod differential;
mod generators;
mod props;
mod vectors;
