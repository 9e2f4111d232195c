//! The HTTP adapter of the weida gateway.
