//! Counts a wrong password whose client has not waited for the answer.

use std::fmt;

/// A login attempt in the limit on guessing. The default counts nowhere.
#[derive(Default)]
pub struct Guess(pub(super) Option<Box<dyn FnOnce() + Send + Sync>>);

impl Guess {
    /// Counts the password as wrong.
    pub fn count_as_wrong(self) {
        if let Some(count) = self.0 {
            count();
        }
    }
}

impl fmt::Debug for Guess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guess").finish_non_exhaustive()
    }
}
