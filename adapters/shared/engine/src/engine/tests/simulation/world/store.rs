//! The store, which holds the spool and the dead letters.

use std::sync::Arc;

use rand::RngExt as _;

use super::{Fault, World, copy_of};
use crate::Envelope;
use crate::engine::store::{StoreEvent, StoreRequest};
use crate::engine::tests::simulation::history::{Event, StorageEvent};
use crate::engine::{Rows, SpoolRow, StoreUnavailable};

impl World {
    pub(super) fn poll_store(&mut self) {
        while self.core.has_store_requests()
            && let Some(call) = self.core.poll_store()
        {
            match &call {
                StoreRequest::Append(_) => self.record(Event::Store(StorageEvent::Writing(true))),
                StoreRequest::DeadLetter(_, letter) => {
                    let copy = copy_of(&letter.envelope);
                    self.record(Event::Store(StorageEvent::DeadLetterRequested(
                        copy,
                        letter.cause,
                    )));
                }
                StoreRequest::Read(..) | StoreRequest::Remove(_) => {}
            }
            self.calls.push(call);
        }
    }

    pub(super) fn apply(&mut self, call: &StoreRequest) {
        match call {
            StoreRequest::Append(_) if self.fault == Some(Fault::AppendIsNotSynced) => {}
            StoreRequest::Append(rows) => {
                for (seq, row) in rows {
                    self.rows.insert(*seq, Arc::clone(row));
                    self.record(Event::Store(StorageEvent::Spooled(copy_of(row))));
                }
            }
            StoreRequest::Remove(seqs) => {
                for seq in seqs {
                    if let Some(row) = self.rows.remove(seq) {
                        self.record(Event::Store(StorageEvent::Removed(copy_of(&row))));
                    }
                }
            }
            StoreRequest::Read(..) | StoreRequest::DeadLetter(..) => {}
        }
    }

    /// Completes one of the store's calls, in any order.
    pub(super) fn run_store(&mut self) {
        if self.calls.is_empty() {
            return;
        }
        let call = self
            .calls
            .swap_remove(self.random.random_range(0..self.calls.len()));
        let fails = match call {
            StoreRequest::Append(_) => self.store_fails,
            StoreRequest::DeadLetter(..) => self.store_fails || self.dead_letters_full,
            _ => self.store_fails && self.random.random_bool(0.3),
        };
        // A write that reports an error may still have happened.
        if !fails || self.random.random_bool(0.3) {
            self.apply(&call);
        }
        if fails {
            self.record(Event::Store(StorageEvent::Failed));
        }
        let result = if fails { Err(StoreUnavailable) } else { Ok(()) };
        let event = match call {
            StoreRequest::Append(_) => {
                self.record(Event::Store(StorageEvent::Writing(false)));
                StoreEvent::Appended(result)
            }
            StoreRequest::Remove(_) => StoreEvent::Removed(result),
            StoreRequest::Read(rows, max_bytes) => {
                self.log(format_args!("read {rows:?}: {result:?}"));
                StoreEvent::Read(result.map(|()| self.read(rows, max_bytes)))
            }
            StoreRequest::DeadLetter(seq, dead_letter) => {
                if !fails {
                    let copy = copy_of(&dead_letter.envelope);
                    let message = &mut self.messages[self.copies[copy]];
                    message.is_done = true;
                    message.needs_evidence = false;
                    self.record(Event::Store(StorageEvent::DeadLetterStored(copy)));
                }
                StoreEvent::DeadLettered(seq, result)
            }
        };
        self.core.handle_store(event, self.now);
    }

    fn read(&self, selection: Rows, max_bytes: usize) -> Vec<SpoolRow> {
        let mut found: Vec<_> = match selection {
            Rows::Range(range, limit) => self.rows.range(range).take(limit).collect(),
            Rows::List(seqs) => seqs
                .iter()
                .filter_map(|seq| self.rows.get_key_value(seq))
                .collect(),
        };
        // A row has about this size, so a full buffer ends some reads early.
        found.truncate(max_bytes.div_ceil(100));
        let mut envelopes: Vec<_> = found.iter().map(|(_, row)| Envelope::clone(row)).collect();
        if self.fault == Some(Fault::SpoolIsReadBackwards) {
            envelopes.reverse();
        }
        let rows = found
            .iter()
            .zip(envelopes)
            .map(|((seq, _), envelope)| SpoolRow {
                seq: **seq,
                envelope: Some(envelope),
            });
        rows.collect()
    }
}
