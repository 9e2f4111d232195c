//! Tests of the adapter against real servers: the system's nats-server and a current one.
//!
//! Most tests run with both, because their features and error messages differ. Some also run with
//! the versions in between.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod buckets;
mod clusters;
mod consumers;
mod fixture;
mod gaps;
mod limits;
mod logins;
mod max_deliver;
mod mirrors;
mod multiple;
mod order;
mod outages;
mod permissions;
mod probe;
mod remote;
mod requests;
mod shutdown;
mod slow_lines;
mod streams;
mod subjects;
#[path = "../integration/support.rs"]
mod support;

/// Declares each test once for each of the two servers.
macro_rules! with_both {
    ($($(#[$doc:meta])* $name:ident;)+) => {
        mod system {
            $($(#[$doc])* #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() { super::$name(crate::fixture::Version::System).await; })+
        }
        mod current {
            $($(#[$doc])* #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() { super::$name(crate::fixture::Version::Current).await; })+
        }
    };
}

pub(crate) use with_both;
