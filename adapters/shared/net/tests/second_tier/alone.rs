//! Tests that must beat a real timer, and so need a quiet machine.

mod http;
mod tls;
