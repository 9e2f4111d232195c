//! The stored form of what a source has stated about a message, and of its [`Terms`].
//!
//! A row has only the terms that outlast a reload. The route that reads it decides the rest.

use serde::{Deserialize, Serialize};
use weida_engine::engine::{DeadLetterTarget, Ordering, Unroutable};
use weida_engine::{
    DeadLetterInfo, DropCause, Envelope, Guarantee, Keeps, MaxWait, SourceKind, SourceMode, Terms,
    WriterKeys,
};

/// The source and the terms of a stored message. This release writes only the last variant.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(super) enum SourceRow {
    #[default]
    AsPlanned,
    Unacknowledged,
    Live,
    Queue,
    Log,
    ThroughPath(KindRow, PathRow),
    /// Format 4 has added this and the next variant.
    WhileRoom(KindRow, Option<PathRow>),
    PassedOn,
    /// Format 5 has added this.
    Terms(TermsRow, Option<Box<ForwardedRow>>),
}

/// The stored form of a [`SourceKind`].
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum KindRow {
    AsPlanned,
    Live,
    Queue,
    Log,
}

/// The terms of a message that has come through a path, in formats 3 and 4.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct PathRow {
    resends: bool,
    may_be_discarded: bool,
    on_unroutable: Option<Unroutable>,
    ordering: Ordering,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct TermsRow {
    kind: KindRow,
    guarantee: GuaranteeRow,
    is_kept_while_room: bool,
    keeps_dead_letter: bool,
    from_writer: Option<WriterKeys>,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
enum GuaranteeRow {
    BestEffort,
    /// The message has no [lasting guarantee](Terms::lasting_guarantee).
    AsPlanned,
    UntilSent,
    AtLeastOnce,
}

/// The [`DeadLetterInfo`] of a message on its way to the destination of `dead_letter.to`.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct ForwardedRow {
    /// The name of the [`DropCause`].
    cause: String,
    attempts: u32,
    route: String,
}

impl SourceRow {
    pub(super) fn of(envelope: &Envelope) -> Self {
        let terms = TermsRow {
            kind: match envelope.source_kind {
                // A stored tick is an ordinary message, which no later one replaces.
                SourceKind::AsPlanned | SourceKind::Timer => KindRow::AsPlanned,
                SourceKind::Live => KindRow::Live,
                SourceKind::Queue => KindRow::Queue,
                SourceKind::Log => KindRow::Log,
            },
            guarantee: match envelope.terms.lasting_guarantee() {
                Some(guarantee) if guarantee.resends() => GuaranteeRow::AtLeastOnce,
                Some(_) => GuaranteeRow::UntilSent,
                None if envelope.is_best_effort() => GuaranteeRow::BestEffort,
                None => GuaranteeRow::AsPlanned,
            },
            is_kept_while_room: envelope.is_kept_while_room(),
            keeps_dead_letter: envelope.terms.dead_letter != DeadLetterTarget::Discard,
            from_writer: envelope.terms.from_writer,
        };
        let forwarded = envelope.dead_letter.as_ref().map(|info| ForwardedRow {
            cause: info.reason.as_str().to_owned(),
            attempts: info.attempts,
            route: info.route.to_string(),
        });
        Self::Terms(terms, forwarded.map(Box::new))
    }

    pub(super) fn is_kept_while_room(&self) -> bool {
        self.terms().is_kept_while_room
    }

    /// Gives `envelope` the stored facts and terms. Returns `None` if a value is unknown.
    pub(super) fn restore(&self, envelope: &mut Envelope) -> Option<()> {
        let row = self.terms();
        // A row remains until its message is delivered, so the store is a source that redelivers.
        envelope.source_mode = match row.guarantee {
            GuaranteeRow::BestEffort => SourceMode::Unacknowledged,
            _ => SourceMode::Redelivers,
        };
        envelope.source_kind = match row.kind {
            KindRow::AsPlanned => SourceKind::AsPlanned,
            KindRow::Live => SourceKind::Live,
            KindRow::Queue => SourceKind::Queue,
            KindRow::Log => SourceKind::Log,
        };
        envelope.terms = Terms {
            guarantee: match row.guarantee {
                GuaranteeRow::BestEffort => Guarantee::BestEffort,
                GuaranteeRow::AsPlanned => Guarantee::AtMostOnce,
                GuaranteeRow::UntilSent => Guarantee::UntilSent,
                GuaranteeRow::AtLeastOnce => Guarantee::AtLeastOnce,
            },
            from_writer: row.from_writer,
            ..Terms::NONE
        };
        if row.is_kept_while_room {
            // The store waits for as long as it takes.
            envelope.terms.kept_as = Keeps::WhileRoom(MaxWait::Unlimited);
        }
        if row.keeps_dead_letter {
            envelope.terms.dead_letter = DeadLetterTarget::Store;
        }
        if let Self::Terms(_, Some(forwarded)) = self {
            let mut causes = DropCause::ALL.iter();
            envelope.dead_letter = Some(Box::new(DeadLetterInfo {
                reason: *causes.find(|cause| cause.as_str() == forwarded.cause)?,
                attempts: forwarded.attempts,
                route: forwarded.route.as_str().into(),
            }));
        }
        Some(())
    }

    /// Returns the terms of a row of any format.
    fn terms(&self) -> TermsRow {
        let (kind, path) = match *self {
            Self::Terms(terms, _) => return terms,
            Self::AsPlanned | Self::Unacknowledged | Self::PassedOn => (KindRow::AsPlanned, None),
            Self::Live => (KindRow::Live, None),
            Self::Queue => (KindRow::Queue, None),
            Self::Log => (KindRow::Log, None),
            Self::ThroughPath(kind, path) => (kind, Some(path)),
            Self::WhileRoom(kind, path) => (kind, path),
        };
        let guarantee = match (self, path) {
            (Self::Unacknowledged | Self::PassedOn, _) => GuaranteeRow::BestEffort,
            (_, Some(path)) if path.resends => GuaranteeRow::AtLeastOnce,
            (_, Some(_)) => GuaranteeRow::UntilSent,
            // Only these two could not belong to an at-most-once route.
            (Self::Live | Self::WhileRoom(..), None) => GuaranteeRow::AtLeastOnce,
            (_, None) => GuaranteeRow::AsPlanned,
        };
        TermsRow {
            kind,
            guarantee,
            is_kept_while_room: matches!(self, Self::WhileRoom(..) | Self::PassedOn),
            keeps_dead_letter: path.is_none_or(|path| !path.may_be_discarded),
            from_writer: path.map(|path| WriterKeys {
                on_unroutable: path.on_unroutable,
                ordering: path.ordering,
            }),
        }
    }
}
