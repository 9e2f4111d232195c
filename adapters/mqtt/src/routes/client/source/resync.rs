//! Decides what a route does with the retained messages that a broker sends for a subscription (its
//! *retained set*). See [`weida_engine::message::resync`].

use std::task::Context;

use weida_engine::{Resent, ResyncRequests, RetainPolicy, SourceHandle};

use super::BrokerSources;
use super::message::{IncomingPublish, Novelty};
use crate::codec::{TopicFilter, TopicName};
use crate::config::client::BrokerSource;
use crate::routes::headers::is_routed;

/// The way in which a message enters a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Forwarding {
    Live,
    Resent(Resent),
    /// The route has already received the value.
    Skip,
}

/// The resynchronization state of one route.
pub(super) struct SourceResync {
    /// `None` if the route does not forward retained messages as such.
    requests: Option<ResyncRequests>,
    /// Whether a request waits for the next retained set.
    is_requested: bool,
    /// Whether the route forwards all of the current set.
    is_running: bool,
}

impl SourceResync {
    pub(super) fn new(config: &BrokerSource, handle: &SourceHandle) -> Self {
        let keeps_retain = config.route.retain == RetainPolicy::AsPublished;
        // A shared subscription has no retained set. [MQTT5 4.8.2]
        let is_shared = config.filters.iter().any(TopicFilter::is_shared);
        let holds_state = keeps_retain && !is_shared && !config.route.is_request;
        Self {
            requests: holds_state.then(|| handle.resync_requests()),
            is_requested: false,
            is_running: false,
        }
    }

    /// Returns whether the route's destination stores retained messages.
    pub(super) fn is_mirror(&self) -> bool {
        let requests = self.requests.as_ref();
        requests.is_some_and(|requests| requests.count() > 0)
    }

    pub(super) fn forwarding(&self, incoming: &IncomingPublish<'_>) -> Forwarding {
        let is_routed =
            || incoming.via.is_some() || is_routed(&incoming.publish.properties.message);
        match incoming.novelty {
            Novelty::Live | Novelty::Changed => Forwarding::Live,
            Novelty::Unchanged if self.is_running => Forwarding::Resent(Resent::Value),
            Novelty::Unchanged => Forwarding::Skip,
            // As a live message, this would be filtered as an echo, although its origin may have
            // lost it.
            Novelty::New | Novelty::Uncertain if is_routed() => {
                if self.is_mirror() {
                    Forwarding::Resent(Resent::MaybeNew)
                } else {
                    Forwarding::Live
                }
            }
            Novelty::Uncertain if self.requests.is_some() => Forwarding::Resent(Resent::MaybeNew),
            Novelty::New | Novelty::Uncertain => Forwarding::Live,
        }
    }
}

impl BrokerSources {
    /// Receives the requests of the routes' sinks. Returns whether one waits for a retained set.
    pub(crate) fn poll_resync(&mut self, cx: &Context<'_>) -> bool {
        if let Some(waker) = self.resync_wakeup.take_wakeup(cx) {
            let mut cx = Context::from_waker(waker);
            for source in self.sources.iter_mut().filter(|source| source.subscribes) {
                let resync = &mut source.resync;
                while let Some(requests) = &mut resync.requests
                    && requests.poll_next(&mut cx).is_ready()
                {
                    resync.is_requested = true;
                    self.is_resync_requested = true;
                }
            }
        }
        self.is_resync_requested
    }

    /// Lets the routes with a request forward the next retained set. Returns their filters, or on a
    /// new connection those of all mirrors, which may have missed changes.
    pub(crate) fn start_resync(&mut self, is_new_connection: bool) -> Vec<TopicFilter> {
        self.is_resync_requested = false;
        let mut filters = Vec::new();
        for source in self.sources.iter_mut().filter(|source| source.subscribes) {
            let resync = &mut source.resync;
            resync.is_running |= std::mem::take(&mut resync.is_requested);
            if resync.is_running || (is_new_connection && resync.is_mirror()) {
                filters.extend_from_slice(&source.config.filters);
            }
        }
        filters
    }

    /// Records that the retained set is complete.
    pub(crate) fn finish_resync(&mut self) {
        for source in &mut self.sources {
            source.resync.is_running = false;
        }
    }

    /// Returns whether a route forwards `topic` to a destination that stores retained messages.
    pub(in crate::routes) fn is_mirrored(&self, topic: &TopicName) -> bool {
        let mut sources = self.sources.iter();
        sources.any(|source| source.filters.matches(topic) && source.resync.is_mirror())
    }
}
