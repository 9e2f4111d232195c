//! Admission callbacks, with which the application accepts or declines subscriptions.
//!
//! Decisions are local: SUBSCRIBE has no response, and the connection stays open. A filter that a
//! publisher declines is still recorded and counts against `max_subscriptions`. A join that a radio
//! rejects is not recorded. See `docs/internals/design.md#subscriptions-have-no-reply`.

use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::Mutex;
use weida_core::PeerIdentity;

use crate::tls::PeerChain;

/// A subscription passed to an admission callback. `peer` and `peer_chain` are authenticated by the
/// transport.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SubscriptionRequest<'a> {
    /// The authenticated subscriber, or `None` if it is anonymous. Anonymous subscribers cannot be
    /// told apart.
    pub peer: Option<&'a PeerIdentity>,
    /// The subscriber's certificate chain, unless it exceeds the size limit.
    pub peer_chain: Option<&'a PeerChain>,
    /// The publisher's path.
    pub path: &'a str,
    /// The requested filter. It is syntactically valid, but chosen by the subscriber.
    pub filter: &'a str,
}

/// A join passed to the callback of [`Radio::with_admission`](crate::Radio::with_admission). `peer`
/// and `peer_chain` are authenticated by the transport.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Join<'a> {
    /// The authenticated dish, or `None` if it is anonymous. Anonymous dishes cannot be told apart.
    pub peer: Option<&'a PeerIdentity>,
    /// The dish's certificate chain, unless it exceeds the size limit.
    pub peer_chain: Option<&'a PeerChain>,
    /// The requested filter. It is syntactically valid, but chosen by the dish.
    pub filter: &'a str,
}

/// The decision of a publisher's admission callback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Record the filter and send matching messages.
    Record,
    /// Record the filter, but drop matching messages and count them in
    /// [`TopicDrops::declined`](crate::TopicDrops::declined).
    DeclineCopies,
}

/// The outcome of admission for one filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AdmissionDecision {
    Record,
    /// Record the filter but withhold its copies.
    Decline,
    /// Do not record the filter.
    Refuse,
}

type PublisherCallback = dyn Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync;
type RadioCallback = dyn Fn(&Join<'_>) -> bool + Send + Sync;

enum Callback {
    Publisher(Box<PublisherCallback>),
    Radio(Box<RadioCallback>),
}

/// An installed admission callback. The mutex serializes calls.
pub(super) struct AdmissionHook(Mutex<Callback>);

impl AdmissionHook {
    /// Wraps a publisher's callback.
    pub(super) fn for_publisher(
        decide: impl Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync + 'static,
    ) -> Self {
        Self(Mutex::new(Callback::Publisher(Box::new(decide))))
    }

    /// Wraps a radio's callback.
    pub(super) fn for_radio(decide: impl Fn(&Join<'_>) -> bool + Send + Sync + 'static) -> Self {
        Self(Mutex::new(Callback::Radio(Box::new(decide))))
    }

    /// Calls the callback. A panic denies the request.
    pub(super) fn decide(&self, request: &SubscriptionRequest<'_>) -> AdmissionDecision {
        let decide = self.0.lock();
        let (admitted, denial) = match &*decide {
            Callback::Publisher(decide) => {
                let call = || decide(request) == Admission::Record;
                (
                    catch_unwind(AssertUnwindSafe(call)),
                    AdmissionDecision::Decline,
                )
            }
            Callback::Radio(decide) => {
                let join = Join {
                    peer: request.peer,
                    peer_chain: request.peer_chain,
                    filter: request.filter,
                };
                let call = || decide(&join);
                (
                    catch_unwind(AssertUnwindSafe(call)),
                    AdmissionDecision::Refuse,
                )
            }
        };
        match admitted {
            Ok(true) => AdmissionDecision::Record,
            Ok(false) => denial,
            Err(_) => {
                tracing::error!(
                    path = request.path,
                    "admission callback panicked; request denied"
                );
                denial
            }
        }
    }
}
