//! A list that does not keep its values alive.

use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use smart_default::SmartDefault;

/// A list in which each value stays until its last [`Arc`] is dropped.
#[derive(Debug, SmartDefault)]
pub struct WeakList<T: ?Sized>(RwLock<Vec<Weak<T>>>);

impl<T: ?Sized> WeakList<T> {
    pub(crate) const fn new() -> Self {
        Self(RwLock::new(Vec::new()))
    }

    /// Appends `value`, and frees the entries of dropped values. Takes linear time.
    pub fn push(&self, value: &Arc<T>) {
        let mut entries = self.0.write();
        entries.retain(|entry| entry.strong_count() > 0);
        entries.push(Arc::downgrade(value));
    }

    /// Returns the values that still exist, oldest first.
    #[must_use]
    pub fn to_vec(&self) -> Vec<Arc<T>> {
        self.0.read().iter().filter_map(Weak::upgrade).collect()
    }
}
