//! The application's say in whose copies are sent. `[weida PS-16]`, DESIGN D12
//!
//! A decision here is local. Nothing on the wire answers a SUBSCRIBE, and the
//! connection lives. A filter that a publisher declines stays recorded and keeps
//! its place under `max_subscriptions`; a join that a radio refuses is not
//! recorded. `[weida S17-13, S17-14]`, `[wire 21]`

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, PoisonError};

use weida_core::PeerIdentity;

use crate::radio::Join;
use crate::tls::PeerChain;

/// One filter a subscriber asks for. Peer and chain are what the transport
/// proved; nothing in here is a claim about who somebody is.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SubscriptionRequest<'a> {
    /// Who asks; `None` if the peer proved nothing. Two `None` are two peers.
    pub peer: Option<&'a PeerIdentity>,
    /// The certificate chain behind a proved key, if it was small enough to be
    /// kept.
    pub peer_chain: Option<&'a PeerChain>,
    /// The publisher's path.
    pub path: &'a str,
    /// The filter, well-formed. It selects topics; it grants nothing.
    pub filter: &'a str,
}

/// What becomes of a filter's copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Recorded, and its copies are sent.
    Record,
    /// Recorded, and its copies are not sent but counted as
    /// [`TopicDrops::declined`](crate::TopicDrops::declined).
    DeclineCopies,
}

/// What becomes of one filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Record,
    /// Recorded, and its copies are not sent.
    Decline,
    /// Not recorded.
    Refuse,
}

type DecideCopies = dyn Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync;
type DecideJoins = dyn Fn(&Join<'_>) -> bool + Send + Sync;

enum Decide {
    Copies(Box<DecideCopies>),
    Joins(Box<DecideJoins>),
}

/// An installed decision. One call at a time.
pub(super) struct Hook(Mutex<Decide>);

impl Hook {
    /// A publisher's.
    pub(super) fn on_copies(
        decide: impl Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync + 'static,
    ) -> Self {
        Self(Mutex::new(Decide::Copies(Box::new(decide))))
    }

    /// A radio's.
    pub(super) fn on_joins(decide: impl Fn(&Join<'_>) -> bool + Send + Sync + 'static) -> Self {
        Self(Mutex::new(Decide::Joins(Box::new(decide))))
    }

    /// What the application says. A panic says no: what cannot decide must not
    /// let anybody in.
    pub(super) fn decide(&self, request: &SubscriptionRequest<'_>) -> Verdict {
        let decide = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (answer, no) = match &*decide {
            Decide::Copies(decide) => {
                let yes = || decide(request) == Admission::Record;
                (catch_unwind(AssertUnwindSafe(yes)), Verdict::Decline)
            }
            Decide::Joins(decide) => {
                let join = Join::of(request);
                let yes = || decide(&join);
                (catch_unwind(AssertUnwindSafe(yes)), Verdict::Refuse)
            }
        };
        match answer {
            Ok(true) => Verdict::Record,
            Ok(false) => no,
            Err(_) => {
                tracing::error!(
                    path = request.path,
                    "admission callback panicked; request denied"
                );
                no
            }
        }
    }
}

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hook").finish_non_exhaustive()
    }
}
