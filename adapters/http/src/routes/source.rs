//! Passes a message to its routes, and waits until they have taken responsibility for it.

pub(crate) mod response;
pub(crate) mod signature;

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::timeout;
use weida_engine::message::form;
use weida_engine::{
    Ack, Envelope, HeaderNames, HeadersError, Outcome, Route, SourceHandle, SourceMode,
};

use self::response::Response;
use self::signature::SignatureVerifier;
use super::topic::Filter;

/// How long a route may take to accept a message. It is shorter than the timeout of most clients,
/// so that they get a definite response.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(25);

/// A route that starts at the listener.
#[derive(Debug)]
pub(crate) struct RouteSource {
    pub(crate) route: Route,
    pub(crate) filters: Vec<Filter>,
    pub(crate) methods: Vec<http::Method>,
    pub(crate) signature: Option<SignatureVerifier>,
    /// The credentials that the route forwards.
    pub(crate) kept_headers: HeaderNames,
    /// Forked for each message.
    pub(crate) handle: SourceHandle,
}

/// The message of a request, without and with its query.
#[derive(Debug)]
pub(crate) struct RequestMessage {
    plain: Envelope,
    with_query: Option<Envelope>,
}

impl RequestMessage {
    pub(crate) fn new(plain: Envelope, query: &str) -> Result<Self, HeadersError> {
        let mut with_query = None;
        if !query.is_empty() {
            form::attach_query(with_query.insert(plain.clone()), query)?;
        }
        Ok(Self { plain, with_query })
    }

    /// Returns the message that `source` gets. A signature does not cover the query.
    pub(crate) const fn for_route(&self, source: &RouteSource) -> &Envelope {
        match &self.with_query {
            Some(envelope) if source.signature.is_none() => envelope,
            _ => &self.plain,
        }
    }
}

/// Sends a message through all of `routes`. Returns the response with the highest status class,
/// and among successes a reply. A route that filters the message counts only if all routes do.
pub(crate) async fn publish(routes: &[&RouteSource], message: &RequestMessage) -> Option<Response> {
    let results = routes
        .iter()
        .map(|source| source.publish(routes, message.for_route(source)));
    let results = join_all(results).await;
    let rank = |(response, is_filtered): &(Response, bool)| {
        let status = response.status();
        (
            !*is_filtered,
            status.as_u16() / 100,
            status != http::StatusCode::ACCEPTED,
        )
    };
    results
        .into_iter()
        .max_by_key(rank)
        .map(|(response, _)| response)
}

impl RouteSource {
    /// Returns whether a header of the client is a credential that the route does not forward. A
    /// signature that one of the request's `routes` verifies is one, because it would let a
    /// subscriber repeat the request.
    fn withholds(&self, routes: &[&Self], name: &str) -> bool {
        let is_signature =
            |verifier: &SignatureVerifier| verifier.config.header.eq_ignore_ascii_case(name);
        let mut verifiers = routes.iter().filter_map(|route| route.signature.as_ref());
        (HeaderNames::is_credential(name) || verifiers.any(is_signature))
            && !self.kept_headers.keeps_credential(name)
    }

    /// Returns the response, and whether the route filtered the message.
    async fn publish(&self, routes: &[&Self], envelope: &Envelope) -> (Response, bool) {
        let mut envelope = envelope.clone();
        envelope.source_mode = SourceMode::redelivers_if(!self.route.is_request);
        if envelope
            .headers
            .iter()
            .any(|(name, _)| self.withholds(routes, name))
        {
            envelope
                .headers
                .retain(|name, _| !self.withholds(routes, name));
        }
        let mut handle = self.handle.fork();
        let session = envelope.session.as_ref();
        let principal = session.and_then(|session| session.principal.clone());
        if self.route.add_client_headers
            && let Some(principal) = principal
            && let Err(error) = envelope
                .headers
                .push("gateway.principal", principal.as_str())
        {
            let status = http::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return (response::text(status, error), false);
        }
        handle.push(Some(0), envelope);
        let mut limit = ROUTE_TIMEOUT;
        if self.route.is_request {
            limit += self.route.timeout.unwrap_or_default();
        }
        let ack = timeout(limit, next_ack(&mut handle))
            .await
            .ok()
            .or_else(|| {
                // The client sends the message again, so the route must not keep this copy.
                handle.recall();
                next_ack(&mut handle).now_or_never()
            });
        let is_filtered = ack
            .as_ref()
            .is_some_and(|ack| ack.outcome == Outcome::Filtered);
        if self.route.is_request {
            (response::for_request(ack), is_filtered)
        } else {
            (response::for_message(ack), is_filtered)
        }
    }
}

async fn next_ack(handle: &mut SourceHandle) -> Ack {
    let mut acks = Vec::new();
    loop {
        handle.acks(&mut acks).await;
        if let Some(ack) = acks.pop() {
            return ack;
        }
        if handle.is_suspended() {
            handle.recall();
        }
    }
}
