//! A raw QUIC peer connected to either runtime, and macros that run a test in each combination.

pub(crate) mod admission;
pub(crate) mod cursors;
pub(crate) mod fixture;
pub(crate) mod implementation;
pub(crate) mod raw;
pub(crate) mod relay;

/// Runs each listed function against both runtimes in both roles.
macro_rules! test_both_runtimes_and_roles {
    ($($name:ident)*) => {$(
        mod $name {
            #[tokio::test]
            async fn server() {
                super::$name(crate::common::hostile::OUR_SERVER).await;
            }

            #[tokio::test]
            async fn client() {
                super::$name(crate::common::hostile::OUR_CLIENT).await;
            }

            #[tokio::test]
            async fn published_server() {
                super::$name(crate::common::hostile::PUBLISHED_SERVER).await;
            }

            #[tokio::test]
            async fn published_client() {
                super::$name(crate::common::hostile::PUBLISHED_CLIENT).await;
            }
        }
    )*};
}

/// Runs each listed function against this workspace's runtime in both roles.
macro_rules! test_our_runtime {
    ($($name:ident)*) => {$(
        mod $name {
            #[tokio::test]
            async fn server() {
                super::$name(crate::common::hostile::OUR_SERVER).await;
            }

            #[tokio::test]
            async fn client() {
                super::$name(crate::common::hostile::OUR_CLIENT).await;
            }
        }
    )*};
}

/// Runs each listed function against both runtimes; the function selects the role.
macro_rules! test_both_runtimes {
    ($($name:ident)*) => {$(
        mod $name {
            #[tokio::test]
            async fn ours() {
                super::$name(crate::common::hostile::implementation::Implementation::Ours).await;
            }

            #[tokio::test]
            async fn published() {
                super::$name(crate::common::hostile::implementation::Implementation::Published).await;
            }
        }
    )*};
}

pub(crate) use {test_both_runtimes, test_both_runtimes_and_roles, test_our_runtime};

use fixture::Case;
use fixture::Role::{Client, Server};
use implementation::Implementation::{Ours, Published};

pub(crate) const OUR_SERVER: Case = Case {
    implementation: Ours,
    role: Server,
};
pub(crate) const OUR_CLIENT: Case = Case {
    implementation: Ours,
    role: Client,
};
pub(crate) const PUBLISHED_SERVER: Case = Case {
    implementation: Published,
    role: Server,
};
pub(crate) const PUBLISHED_CLIENT: Case = Case {
    implementation: Published,
    role: Client,
};
