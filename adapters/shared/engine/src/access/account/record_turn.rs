//! Lets a login without room receive one TLS record at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::Account;

/// The right to finish one TLS record, although its login has no room. It ends on drop.
///
/// It is separate from the turn of a message, which may have to wait for the record.
#[derive(Debug)]
pub struct RecordTurn(Arc<Account>);

impl Account {
    /// Takes the login's turn, unless another of its clients has it.
    pub fn take_record_turn(self: &Arc<Self>) -> Option<RecordTurn> {
        let is_taken = self.is_record_turn_taken.swap(true, Relaxed);
        (!is_taken).then(|| RecordTurn(Arc::clone(self)))
    }
}

impl Drop for RecordTurn {
    fn drop(&mut self) {
        self.0.is_record_turn_taken.store(false, Relaxed);
    }
}
