//! Passes the resynchronization requests of subscribers to the sinks that publish to them.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;
use weida::SubscriptionRequest;

/// The filter with which a subscribing gateway asks a publishing one for its state.
pub(crate) const REQUEST_FILTER: &str = "weida-resync";

/// The sinks that publish at one listener, each as its path and the signal for its requests.
#[derive(Default)]
pub(crate) struct PublishingSinks(Mutex<Vec<(String, Weak<Notify>)>>);

impl PublishingSinks {
    /// Adds a sink for as long as the caller keeps it.
    pub(crate) fn add(&self, path: &str, sink: &Arc<Notify>) {
        let mut sinks = self.0.lock();
        sinks.retain(|(_, sink)| sink.strong_count() > 0);
        sinks.push((path.to_owned(), Arc::downgrade(sink)));
    }

    /// Passes an authorized subscription to the sinks of its path if it is a request.
    pub(crate) fn on_subscription(&self, subscription: &SubscriptionRequest<'_>) {
        if subscription.filter != REQUEST_FILTER {
            return;
        }
        let sinks = self.0.lock();
        let sinks = sinks.iter().filter(|(path, _)| path == subscription.path);
        for sink in sinks.filter_map(|(_, sink)| sink.upgrade()) {
            sink.notify_one();
        }
    }
}
