//! Tests of memory use. Each runs in its own process, because the measurements are process-wide.

mod churn;
mod large;
