//! The replies that follow the first reply to a request.
//!
//! A reload can restart a source while a responder is still replying. A reply subject is valid on
//! any connection, so the next source of the route sends the remaining replies.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::{Arc, Weak};

use futures_util::stream::{BoxStream, SelectAll, StreamExt as _};
use parking_lot::Mutex;
use weida_engine::{Outcome, ReplyStream, RouteId};

use crate::codec::Subject;

/// The open reply streams of one route. The route's sink bounds their number and size.
#[derive(Default)]
pub(super) struct LaterReplies(Mutex<SelectAll<BoxStream<'static, (Subject, Outcome)>>>);

impl LaterReplies {
    pub(super) fn add(&self, subject: Subject, replies: ReplyStream) {
        let replies = replies.map(move |reply| (subject.clone(), Outcome::Reply(reply)));
        self.0.lock().push(replies.boxed());
    }

    /// Returns the next reply and its subject, or `None` if no stream is open.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(super) async fn next(&self) -> Option<(Subject, Outcome)> {
        poll_fn(|cx| self.0.lock().poll_next_unpin(cx)).await
    }
}

/// The [`LaterReplies`] of all routes. It is a
/// [shared value](weida_engine::ComponentContext::shared).
#[derive(Default)]
pub(super) struct LaterRepliesByRoute(Mutex<HashMap<BrokerAndRoute, Weak<LaterReplies>>>);

type BrokerAndRoute = (Arc<str>, RouteId);

impl LaterRepliesByRoute {
    /// Returns the replies of a route. A reload builds the next source before it stops the current
    /// one, so both get the same value.
    pub(super) fn get(&self, broker: &Arc<str>, route: &RouteId) -> Arc<LaterReplies> {
        let key = (Arc::clone(broker), route.clone());
        let mut routes = self.0.lock();
        routes.retain(|_, replies| replies.strong_count() > 0);
        let known = routes.get(&key).and_then(Weak::upgrade);
        let replies = known.unwrap_or_default();
        routes.insert(key, Arc::downgrade(&replies));
        replies
    }
}
