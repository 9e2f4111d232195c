//! The services that a hub offers to other gateways, by path.

use std::collections::HashMap;
use std::sync::Arc;

use weida::codes;
use weida_broker::QueueKind;

use super::responders::Responders;
use super::subscribers::Subscribers;
use crate::errors::NOT_AUTHORIZED;
use crate::link::frame::{Purpose, RefusalCode};
use crate::routes::queue::ServedQueue;
use crate::routes::route::WeidaRoute;

/// The paths of one configuration.
#[derive(Default)]
pub(crate) struct Services {
    pub(in crate::routes) paths: HashMap<String, Service>,
    /// The publishers of the paths that have durable subscriptions in `paths`.
    pub(in crate::routes) durable_publishers: HashMap<String, Service>,
    /// The size limit of each listener.
    pub(in crate::routes) max_message_bytes: HashMap<String, usize>,
}

impl Services {
    /// Returns the service at `path` for a stream with this purpose.
    pub(super) fn get(&self, path: &str, purpose: &Purpose) -> Option<&Service> {
        match (purpose, self.durable_publishers.get(path)) {
            (Purpose::Subscribe { .. }, Some(publisher)) => Some(publisher),
            _ => self.paths.get(path),
        }
    }
}

/// The route, queue or publisher at one path.
#[derive(Clone)]
pub(in crate::routes) enum Service {
    /// A route that takes pushes or requests.
    Route(Arc<WeidaRoute>),
    Queue(ServedQueue),
    Publisher {
        subscribers: Arc<Subscribers>,
        compress: bool,
        /// The route that takes pushes, if peers may write to the path.
        peer_writer: Option<Arc<WeidaRoute>>,
    },
    /// With a path per peer, only the key of that peer may reply.
    Requests(Arc<Responders>, Option<weida::Fingerprint>),
}

impl Service {
    /// Returns the route that takes what a site sends with this purpose.
    pub(super) fn route(&self, purpose: &Purpose) -> Option<&Arc<WeidaRoute>> {
        let route = match self {
            Self::Route(route)
            | Self::Publisher {
                peer_writer: Some(route),
                ..
            }
            | Self::Queue(ServedQueue {
                route,
                has_inlet: true,
                ..
            }) => route,
            Self::Queue(_) | Self::Publisher { .. } | Self::Requests(..) => return None,
        };
        let fits = match purpose {
            Purpose::Push { .. } => !route.spec().route.is_request,
            Purpose::Request => route.spec().route.is_request || matches!(self, Self::Queue(_)),
            _ => false,
        };
        fits.then_some(route)
    }

    /// Checks that the site with `key` can use this service for `purpose`.
    pub(super) fn check(
        &self,
        purpose: &Purpose,
        key: Option<weida::Fingerprint>,
    ) -> Result<(), RefusalCode> {
        let is_shared = |queue: &ServedQueue| queue.lease.queue.kind() == QueueKind::Shared;
        let fits = match (self, purpose) {
            (Self::Requests(_, Some(owner)), Purpose::Reply) if key != Some(*owner) => {
                return Err(NOT_AUTHORIZED);
            }
            (Self::Queue(queue), Purpose::Push { .. } | Purpose::Request) => is_shared(queue),
            (Self::Queue(queue), Purpose::Consume { name, .. }) => {
                is_shared(queue) == name.is_empty()
            }
            (Self::Publisher { .. }, Purpose::Subscribe { .. })
            | (Self::Requests(..), Purpose::Reply) => true,
            _ => false,
        };
        if fits || self.route(purpose).is_some() {
            Ok(())
        } else {
            Err(codes::UNSUPPORTED)
        }
    }

    /// Returns whether a stream that sends from `self` can continue when `next` replaces it.
    pub(super) fn is_continued_by(&self, next: &Self) -> bool {
        match (self, next) {
            (Self::Queue(old), Self::Queue(new)) => {
                Arc::ptr_eq(&old.lease, &new.lease) && old.compress == new.compress
            }
            (
                Self::Publisher {
                    subscribers: old,
                    compress,
                    ..
                },
                Self::Publisher {
                    subscribers: new,
                    compress: next,
                    ..
                },
            ) => Arc::ptr_eq(old, new) && compress == next,
            (Self::Requests(old, key), Self::Requests(new, next)) => {
                Arc::ptr_eq(old, new) && key == next
            }
            _ => false,
        }
    }
}
