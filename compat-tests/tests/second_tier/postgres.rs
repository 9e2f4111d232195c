//! Routes into the system's PostgreSQL, directly and through PgBouncer.

mod failures;
pub(crate) mod fixture;
mod rows;
mod setup;
mod times;
