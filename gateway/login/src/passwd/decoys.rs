//! The hashes that are checked only to make all refusals take the same time.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{PasswordFile, hash};

/// The most decoys. Beyond that, the cheapest are left out.
const MAX_DECOYS: usize = 6;

/// One hash of each cost that occurs in some password files.
#[derive(Default)]
pub(crate) struct Decoys(BTreeMap<Duration, Box<str>>);

impl Decoys {
    pub(crate) fn add(&mut self, file: &PasswordFile) {
        for (hash, _) in file.kinds() {
            self.0
                .entry(hash::cost(hash))
                .or_insert_with(|| hash.into());
            if self.0.len() > MAX_DECOYS {
                self.0.pop_first();
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Duration, &str)> {
        self.0.iter().map(|(cost, hash)| (*cost, &**hash))
    }
}
