//! Tests that need real seconds, a flood or a memory reading. They run one at a time.

mod churn;
mod commands;
mod large;
mod measure;
mod quic;
mod unix;
