//! The connector against real servers: the system's nats-server and a current one.
//!
//! Each test runs with both, because they differ in what they know and in how they say no; where versions between them have ways of
//! their own, with those too.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod buckets;
mod clusters;
mod consumers;
mod given_up;
mod leaving;
mod logins;
mod multiple;
mod order;
mod outages;
mod permissions;
mod probe;
mod requests;
mod streams;
mod subjects;
#[path = "../support/mod.rs"]
mod support;
mod world;

/// One test for each server.
macro_rules! with_both {
    ($($(#[$doc:meta])* $name:ident;)+) => {
        mod system {
            $($(#[$doc])* #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() { super::$name(crate::world::Version::System).await; })+
        }
        mod current {
            $($(#[$doc])* #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() { super::$name(crate::world::Version::Current).await; })+
        }
    };
}

pub(crate) use with_both;
