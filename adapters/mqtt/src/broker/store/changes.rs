//! Uncommitted changes, coalesced to one entry per row.
//!
//! ```text
//!  change ──> collecting ──take_batch──> writing ──on_written──> committed
//!                 ^                         │
//!                 └─────────put_back────────┘
//! ```
//!
//! Each entry holds the commit tokens that wait for its row. If a copy moves to another row, its
//! tokens move with it. If it completes, they commit immediately.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use bytes::Bytes;

use super::commit_tracker::{CommitTracker, PendingWakers};
use super::keys;
use super::keys::Table;
use crate::broker::session::message::Message;
use crate::broker::session::stored_key::StoredKey;
use crate::broker::session::{ContentRef, CopyKey, JournalToken};
use crate::codec::{QoS, SubscriptionIds};

/// Changes by row.
pub(super) type Changes = HashMap<RowId, PendingChange>;

/// The row that a change applies to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum RowId {
    /// The row of a queued copy.
    Copy(CopyKey),
    /// Any other row.
    Row(Bytes),
}

impl RowId {
    pub(super) fn key(&self) -> Bytes {
        match self {
            Self::Copy((queue_id, seq)) => keys::queued(*queue_id, *seq),
            Self::Row(key) => key.clone(),
        }
    }
}

/// The latest uncommitted change of a row.
#[derive(Debug)]
pub(super) struct PendingChange {
    pub(super) change: Change,
    tokens: Tokens,
    pub(super) disk: OnDisk,
}

impl PendingChange {
    /// Returns whether an acknowledgement or a QoS 2 step waits for the change.
    pub(super) fn is_awaited(&self) -> bool {
        !self.tokens.is_empty()
    }
}

/// A change to a row.
#[derive(Debug)]
pub(super) enum Change {
    Put(Bytes),
    Delete,
    /// Stores a queued copy.
    Queued(QueuedCopy),
    /// Replaces a copy with a marker that waits for PUBCOMP.
    Received(ContentRef),
    /// Deletes a copy that completed or moved to the given key.
    Finished(ContentRef, Option<CopyKey>),
}

/// The fields of a copy that are persisted.
#[derive(Debug)]
pub(super) struct QueuedCopy {
    pub(super) message: Arc<Message>,
    pub(super) qos: QoS,
    pub(super) retain: bool,
    pub(super) subscription_ids: SubscriptionIds,
    /// The shared subscription that it came from.
    pub(super) share: Option<StoredKey>,
    /// The copy's previous row, which is deleted in the same batch.
    pub(super) from: Option<CopyKey>,
}

/// Whether a row exists in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OnDisk {
    /// It does not, so deleting it needs no write.
    No,
    /// A failed write may have created it.
    Maybe,
    Yes,
}

/// The commit tokens that wait for a row, usually at most one.
#[derive(Debug, Default)]
pub(super) struct Tokens {
    first: JournalToken,
    more: Vec<JournalToken>,
}

impl Tokens {
    pub(super) const fn new(first: JournalToken) -> Self {
        Self {
            first,
            more: Vec::new(),
        }
    }

    fn is_empty(&self) -> bool {
        self.first == JournalToken::COMMITTED
    }

    /// Adds the tokens from another entry.
    fn join(&mut self, others: Self) {
        if self.is_empty() {
            *self = others;
        } else if !others.is_empty() {
            self.more.push(others.first);
            self.more.extend(others.more);
        }
    }
}

/// The commit trackers for the two parts of a token.
#[derive(Debug, Default)]
pub(super) struct CommitTrackers {
    pub(super) messages: CommitTracker,
    pub(super) sessions: CommitTracker,
}

impl CommitTrackers {
    /// Marks the tokens as committed.
    pub(super) fn commit(&mut self, tokens: &Tokens, wakers: &mut PendingWakers) {
        for token in std::iter::once(&tokens.first).chain(&tokens.more) {
            if token.messages > 0 {
                self.messages.mark_done(token.messages, wakers);
            }
            if token.sessions > 0 {
                self.sessions.mark_done(token.sessions, wakers);
            }
        }
    }
}

/// Selects the changes for a batch. The narrower filters are used while the store is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchFilter {
    All,
    /// Deletions, PUBREC markers, and session, subscription and will rows.
    Metadata,
    /// Deletions only, which succeed even on a full disk.
    Deletions,
    /// No changes. The batch only probes the store.
    Probe,
}

/// All uncommitted changes.
#[derive(Debug, Default)]
pub(super) struct PendingChanges {
    collecting: Changes,
    /// The batch that is being written.
    writing: Option<Arc<Changes>>,
    pub(super) commits: CommitTrackers,
}

impl PendingChanges {
    #[cfg(test)]
    pub(super) fn size(&self) -> usize {
        self.collecting.len() + self.commits.messages.size() + self.commits.sessions.size()
    }

    /// Returns the size of the value that is about to be written to a row, or 0.
    pub(super) fn value_bytes(&self, key: &Bytes) -> usize {
        let entry = self.collecting.get(&RowId::Row(key.clone()));
        match entry.map(|entry| &entry.change) {
            Some(Change::Put(value)) => value.len(),
            _ => 0,
        }
    }

    /// Sets or deletes a row. `is_new` means that the caller knows of no existing row.
    pub(super) fn put(
        &mut self,
        key: Bytes,
        value: Option<Bytes>,
        tokens: Tokens,
        is_new: bool,
        wakers: &mut PendingWakers,
    ) {
        let row = RowId::Row(key);
        let (before, disk) = self.take_previous(&row, is_new);
        let mut tokens = tokens;
        if let Some(before) = before {
            tokens.join(before.tokens);
        }
        let change = match value {
            None if disk == OnDisk::No => return self.commits.commit(&tokens, wakers),
            None => Change::Delete,
            Some(value) => Change::Put(value),
        };
        self.insert(row, change, tokens, disk);
    }

    /// Stores a copy at `to` and atomically deletes its row at `from`.
    pub(super) fn queue_copy(
        &mut self,
        to: CopyKey,
        mut copy: QueuedCopy,
        from: Option<CopyKey>,
        token: JournalToken,
    ) {
        let mut tokens = Tokens::new(token);
        if let Some(from) = from {
            tokens.join(self.move_out(from, to, &mut copy));
        }
        self.insert(RowId::Copy(to), Change::Queued(copy), tokens, OnDisk::No);
    }

    /// Removes a copy from its old row and returns the tokens that waited for that row.
    fn move_out(&mut self, from: CopyKey, to: CopyKey, copy: &mut QueuedCopy) -> Tokens {
        let row = RowId::Copy(from);
        let (before, disk) = self.take_previous(&row, false);
        let mut tokens = Tokens::default();
        if let Some(before) = before {
            tokens = before.tokens;
            if let Change::Queued(old) = before.change {
                copy.from = old.from;
            }
        }
        if disk == OnDisk::No {
            // The row was never written, so link its predecessor directly to the new row.
            if let Some(older) = copy.from {
                self.link(older, to);
            }
        } else {
            copy.from = Some(from);
            let content = ContentRef::Message(Arc::clone(&copy.message));
            let change = Change::Finished(content, Some(to));
            self.insert(row, change, Tokens::default(), disk);
        }
        tokens
    }

    /// Records PUBREC for a QoS 2 copy. This commits the publisher's token; PUBREL waits for
    /// `token`.
    pub(super) fn record_pubrec(
        &mut self,
        key: CopyKey,
        message: &Arc<Message>,
        token: JournalToken,
        wakers: &mut PendingWakers,
    ) {
        let row = RowId::Copy(key);
        let disk = self.cancel(&row, wakers).1;
        let change = Change::Received(ContentRef::Message(Arc::clone(message)));
        self.insert(row, change, Tokens::new(token), disk);
    }

    /// Records that a copy completed, which commits the publisher's token. Returns whether a row
    /// has to be deleted.
    pub(super) fn finish(
        &mut self,
        key: CopyKey,
        content: ContentRef,
        wakers: &mut PendingWakers,
    ) -> bool {
        let row = RowId::Copy(key);
        let (before, disk) = self.cancel(&row, wakers);
        if disk == OnDisk::No {
            return false;
        }
        let content = match (content, before) {
            // The replaced change would have released the content, so this one must.
            (ContentRef::Released, Some(Change::Received(last))) => last,
            (content, _) => content,
        };
        let change = Change::Finished(content, None);
        self.insert(row, change, Tokens::default(), disk);
        true
    }

    /// Commits the row's tokens, including those in the batch being written, and removes its
    /// pending change.
    fn cancel(&mut self, row: &RowId, wakers: &mut PendingWakers) -> (Option<Change>, OnDisk) {
        if let Some(writing) = self.writing.as_ref().and_then(|batch| batch.get(row)) {
            self.commits.commit(&writing.tokens, wakers);
        }
        let (before, disk) = self.take_previous(row, false);
        let change = before.map(|before| {
            self.commits.commit(&before.tokens, wakers);
            before.change
        });
        (change, disk)
    }

    fn take_previous(&mut self, row: &RowId, is_new: bool) -> (Option<PendingChange>, OnDisk) {
        let before = self.collecting.remove(row);
        let is_written = || {
            let mut writing = self.writing.iter();
            writing.any(|writing| writing.contains_key(row))
        };
        let disk = match &before {
            Some(before) => before.disk,
            None if is_new && !is_written() => OnDisk::No,
            None => OnDisk::Yes,
        };
        (before, disk)
    }

    fn insert(&mut self, row: RowId, change: Change, tokens: Tokens, disk: OnDisk) {
        let pending = PendingChange {
            change,
            tokens,
            disk,
        };
        self.collecting.insert(row, pending);
    }

    /// Removes the changes for the next batch.
    pub(super) fn take_batch(&mut self, filter: BatchFilter) -> Arc<Changes> {
        let changes = match filter {
            BatchFilter::All => std::mem::take(&mut self.collecting),
            BatchFilter::Probe => Changes::new(),
            BatchFilter::Metadata | BatchFilter::Deletions => {
                let select = |(row, entry): (&RowId, &PendingChange)| {
                    self.is_selected(filter, row, entry).then(|| row.clone())
                };
                let rows: Vec<RowId> = self.collecting.iter().filter_map(select).collect();
                let taken = rows.into_iter();
                taken
                    .filter_map(|row| self.collecting.remove_entry(&row))
                    .collect()
            }
        };
        let changes = Arc::new(changes);
        self.writing = Some(Arc::clone(&changes));
        changes
    }

    /// Returns whether a partial batch includes the change.
    fn is_selected(&self, filter: BatchFilter, row: &RowId, entry: &PendingChange) -> bool {
        let table = match row {
            RowId::Copy(_) => None,
            RowId::Row(key) => key.first().copied(),
        };
        let is_table = |expected: Table| table == Some(expected as u8);
        match &entry.change {
            // A copy's old row must be deleted in the batch that writes its new row.
            Change::Finished(_, Some(to)) => !self.has_unwritten_row(*to),
            Change::Finished(_, None) => true,
            Change::Received(_) => filter == BatchFilter::Metadata && entry.disk == OnDisk::Yes,
            // A will must be deleted in the batch that writes its published copies.
            Change::Delete => !is_table(Table::Will),
            Change::Queued(_) => false,
            Change::Put(_) => {
                filter == BatchFilter::Metadata
                    && (is_table(Table::Session)
                        || is_table(Table::Filter)
                        || is_table(Table::Will))
            }
        }
    }

    /// Returns whether the copy that moved to `key` has a row that is still unwritten.
    fn has_unwritten_row(&self, mut key: CopyKey) -> bool {
        loop {
            let entry = self.collecting.get(&RowId::Copy(key));
            match entry.map(|entry| &entry.change) {
                Some(Change::Queued(_)) => return true,
                Some(Change::Finished(_, Some(to))) => key = *to,
                _ => return false,
            }
        }
    }

    /// Commits the tokens of a written batch.
    pub(super) fn on_written(&mut self, changes: &Changes, wakers: &mut PendingWakers) {
        self.writing = None;
        for entry in changes.values() {
            self.commits.commit(&entry.tokens, wakers);
        }
    }

    /// Drops the reference to a failed batch. Call [`put_back`](Self::put_back) next.
    pub(super) fn on_failed(&mut self) {
        self.writing = None;
    }

    /// Merges a failed batch back, with newer changes taking precedence. `rejected` means that the
    /// store certainly wrote nothing.
    pub(super) fn put_back(
        &mut self,
        changes: Changes,
        rejected: bool,
        wakers: &mut PendingWakers,
    ) {
        let mut moved = Vec::new();
        let mut linked = Vec::new();
        for (row, old) in changes {
            let disk = if rejected {
                old.disk
            } else {
                old.disk.max(OnDisk::Maybe)
            };
            let mut newer = match self.collecting.entry(row) {
                Entry::Vacant(free) => {
                    free.insert(PendingChange { disk, ..old });
                    continue;
                }
                Entry::Occupied(newer) => newer,
            };
            let entry = newer.get_mut();
            entry.disk = disk;
            match &mut entry.change {
                Change::Finished(_, Some(to)) => {
                    if let Change::Queued(copy) = &old.change
                        && let Some(older) = copy.from
                        && disk == OnDisk::No
                    {
                        linked.push((older, *to));
                    }
                    moved.push((*to, old.tokens));
                }
                Change::Finished(content, None) => {
                    if let (ContentRef::Released, Change::Received(last)) = (&*content, old.change)
                    {
                        *content = last;
                    }
                }
                // PUBREC has already committed these tokens.
                Change::Received(_) => {}
                Change::Put(_) | Change::Delete | Change::Queued(_) => {
                    entry.tokens.join(old.tokens)
                }
            }
            let is_deletion = matches!(entry.change, Change::Finished(..) | Change::Delete);
            if is_deletion && disk == OnDisk::No {
                let removed = newer.remove();
                self.commits.commit(&removed.tokens, wakers);
            }
        }
        for (from, to) in linked {
            self.link(from, to);
        }
        for (to, tokens) in moved {
            self.forward_tokens(to, tokens, wakers);
        }
    }

    /// Links a stored row to the copy's current row, skipping intermediate rows that were never
    /// written.
    fn link(&mut self, from: CopyKey, to: CopyKey) {
        if let Some(entry) = self.collecting.get_mut(&RowId::Copy(from))
            && let Change::Finished(_, moved) = &mut entry.change
        {
            *moved = Some(to);
        }
        if let Some(entry) = self.collecting.get_mut(&RowId::Copy(to))
            && let Change::Queued(copy) = &mut entry.change
        {
            copy.from = Some(from);
        }
    }

    /// Attaches tokens to the copy's current row, or commits them if that row is written or the
    /// copy is complete.
    fn forward_tokens(&mut self, mut key: CopyKey, tokens: Tokens, wakers: &mut PendingWakers) {
        loop {
            let Some(entry) = self.collecting.get_mut(&RowId::Copy(key)) else {
                return self.commits.commit(&tokens, wakers);
            };
            match &entry.change {
                Change::Finished(_, Some(to)) => key = *to,
                Change::Queued(_) => return entry.tokens.join(tokens),
                _ => return self.commits.commit(&tokens, wakers),
            }
        }
    }
}
