//! Implements the route engine's [`RouteStore`] trait on top of the gateway's store.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::Instant;
use weida_engine::engine::{
    DeadLetter, RouteEnds, RouteStore, Rows, SpoolContents, SpoolRow, StoreFuture,
    StoreUnavailable, ValueTracker,
};
use weida_engine::store::StoreClock;
use weida_engine::{DeadLetterInfo, Envelope, Outcome, SourceKind, SourceMode, StoreError, Terms};

use super::dead_letter::{DeadLetterQueue, TrackedValues};
use super::moves::PendingMoves;
use super::route_store::{ScopedStore, StoreLimit};
use super::row::MessageRow;
use super::spool::{Spool, SpoolPage};
use crate::plan::DeadLetterBounds;

/// The spool and dead letters of one route.
#[derive(Debug)]
pub(crate) struct RouteStorage {
    pub(super) store: Arc<ScopedStore>,
    pub(super) spool: Arc<Spool>,
    pub(super) dead_letters: Arc<DeadLetterQueue>,
    pub(super) moves: Arc<PendingMoves>,
    pub(super) is_durable: bool,
    pub(super) settings: ArcSwap<StorageSettings>,
}

/// The settings of a route's storage that a reload can change.
#[derive(Debug, Default)]
pub(crate) struct StorageSettings {
    /// The route's name, which its forwarded dead letters carry.
    pub(crate) name: String,
    pub(crate) bounds: DeadLetterBounds,
    /// The route that carries dead letters to another destination, if any. Dead letters that it
    /// does not accept are stored in this route's queue.
    pub(crate) forward: Option<Arc<RouteEnds>>,
    /// The storage of that route.
    pub(crate) forward_storage: Option<Arc<RouteStorage>>,
}

impl RouteStorage {
    pub(crate) fn configure(&self, settings: StorageSettings) {
        self.dead_letters.set_carrier(settings.forward.as_ref());
        self.settings.store(Arc::new(settings));
    }

    pub(crate) const fn dead_letters(&self) -> &Arc<DeadLetterQueue> {
        &self.dead_letters
    }

    pub(crate) fn moves(&self) -> &PendingMoves {
        &self.moves
    }

    /// Returns whether the store survives a restart.
    pub(crate) const fn is_durable(&self) -> bool {
        self.is_durable
    }

    /// Returns the limit because of which the route cannot store more, if there is one.
    pub(crate) fn reached_limit(&self) -> Option<StoreLimit> {
        self.store.reached_limit()
    }

    /// Reads spooled messages that start at the number `from`, up to `max_rows` and about
    /// `max_bytes`. An empty page is the end of the spool.
    pub(crate) async fn read_spool_page(
        &self,
        from: u64,
        max_rows: usize,
        max_bytes: usize,
    ) -> Result<SpoolPage, StoreError> {
        self.spool.read_page(from, max_rows, max_bytes).await
    }

    /// Moves the dead letters of another route to this one, until its queue is full.
    pub(crate) async fn adopt_dead_letters(&self, other: &Self) {
        let bounds = self.settings.load().bounds;
        self.dead_letters.adopt(&other.dead_letters, bounds).await;
    }

    pub(crate) fn clock(&self) -> &StoreClock {
        &self.store.clock
    }

    pub(crate) fn row<'a>(&'a self, envelope: &'a Envelope) -> MessageRow<'a> {
        MessageRow::new(envelope, &self.store)
    }

    pub(crate) fn envelope(&self, row: MessageRow<'_>) -> Option<Envelope> {
        row.envelope(&self.store.clock)
    }

    /// Sends a dead letter through `route`, and returns whether that route delivered it or
    /// dead-lettered it in turn.
    async fn forward(&self, route: &RouteEnds, dead_letter: &DeadLetter) -> bool {
        let mut envelope = Envelope {
            dead_letter: Some(Box::new(DeadLetterInfo {
                reason: dead_letter.cause,
                attempts: dead_letter.attempts,
                route: self.settings.load().name.as_str().into(),
            })),
            source_mode: SourceMode::Redelivers,
            terms: Terms::NONE,
            received_at: Instant::now(),
            prior_age: Duration::ZERO,
            arrival: dead_letter.envelope.arrival_nanos().try_into().ok(),
            ..Envelope::clone(&dead_letter.envelope)
        };
        envelope.clear_expiry();
        let mut source = route.source();
        let mut acks = Vec::new();
        source.push(Some(0), envelope);
        while source.outstanding() > 0 {
            source.acks(&mut acks).await;
        }
        let is_handled = |outcome: &Outcome| {
            outcome.reached().is_some() || matches!(outcome, Outcome::DeadLettered(_))
        };
        acks.iter().any(|ack| is_handled(&ack.outcome))
    }
}

impl RouteStore for RouteStorage {
    fn recovered(&self) -> SpoolContents {
        self.spool.recovered.clone()
    }

    fn first_recovered_at(&self) -> Option<Instant> {
        self.spool.first_recovered_at()
    }

    fn set_spooled_bytes(&self, bytes: u64) {
        self.spool.bytes.store(bytes, Relaxed);
    }

    fn share_for_adopted(&self, held: u64) -> u64 {
        self.spool.share_for_adopted(held)
    }

    fn append(&self, rows: Vec<(u64, Arc<Envelope>)>) -> StoreFuture<'_, ()> {
        Box::pin(self.spool.append(rows))
    }

    fn read(&self, rows: Rows, max_bytes: usize) -> StoreFuture<'_, Vec<SpoolRow>> {
        Box::pin(async move {
            let rows = self.spool.read(rows, max_bytes).await?.into_iter();
            let rows = rows.map(|(seq, row)| {
                let is_intact = row.is_some();
                let envelope = row.and_then(|row| self.envelope(row));
                if is_intact && envelope.is_none() {
                    self.store.report_undecodable(&self.spool.key(seq));
                    return Err(StoreUnavailable);
                }
                Ok(SpoolRow { seq, envelope })
            });
            rows.collect()
        })
    }

    fn remove(&self, rows: Vec<u64>) -> StoreFuture<'_, ()> {
        Box::pin(async {
            self.spool.remove(rows).await;
            Ok(())
        })
    }

    fn dead_letter(&self, mut dead_letter: DeadLetter) -> StoreFuture<'_, ()> {
        // The key is that of the message in its final form.
        let value_key = self.dead_letters.values.key(&dead_letter.envelope);
        let mut original = Arc::unwrap_or_clone(dead_letter.envelope).into_original();
        // A replay starts the timeout again.
        original.deliver_by = None;
        if original.source_kind == SourceKind::Live {
            original.source_kind = SourceKind::AsPlanned;
        }
        dead_letter.envelope = Arc::new(original);
        Box::pin(async move {
            let settings = self.settings.load_full();
            let mut bounds = settings.bounds;
            if let Some(route) = &settings.forward {
                // The spool of that route counts as dead letters. If none can be evicted there, those
                // beyond the limits stay here.
                if let Some(storage) = &settings.forward_storage {
                    let queue = &self.dead_letters;
                    queue
                        .evict_carried(&dead_letter, bounds, route.engine(), &storage.spool)
                        .await;
                }
                let carrier = route.engine().counters();
                match self.dead_letters.bounds_if_full(bounds, &carrier) {
                    Some(full) => bounds = full,
                    None if self.forward(route, &dead_letter).await => return Ok(()),
                    None => {}
                }
            }
            let row = dead_letter.row.map(|seq| self.spool.key(seq));
            self.dead_letters
                .push(&dead_letter, value_key, row, &bounds)
                .await
        })
    }

    fn overflow_room(&self) -> Option<(usize, u64)> {
        self.dead_letters
            .overflow_room(&self.settings.load().bounds)
    }

    fn value_tracker(&self) -> Option<Arc<dyn ValueTracker>> {
        Some(Arc::<TrackedValues>::clone(&self.dead_letters.values))
    }
}
