//! A queue that takes one word while it is unused.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

use smart_default::SmartDefault;

/// A [`VecDeque`] that is allocated by the first mutable access. Every session has six, and those
/// of an idle client are all empty.
#[derive(Debug, SmartDefault)]
#[expect(clippy::box_collection, reason = "the box is a quarter of the size")]
pub(super) struct LazyDeque<T>(Option<Box<VecDeque<T>>>);

impl<T> LazyDeque<T> {
    /// Like [`VecDeque::pop_front`], but does not allocate an unused queue.
    pub(super) fn pop_front(&mut self) -> Option<T> {
        self.0.as_mut()?.pop_front()
    }

    /// Returns the entries and leaves an unused queue.
    pub(super) fn take(&mut self) -> VecDeque<T> {
        self.0.take().map(|queue| *queue).unwrap_or_default()
    }

    pub(super) fn free_if_empty(&mut self) {
        self.0.take_if(|queue| queue.is_empty());
    }
}

impl<T: 'static> Deref for LazyDeque<T> {
    type Target = VecDeque<T>;

    fn deref(&self) -> &VecDeque<T> {
        self.0.as_deref().unwrap_or(const { &VecDeque::new() })
    }
}

impl<T: 'static> DerefMut for LazyDeque<T> {
    fn deref_mut(&mut self) -> &mut VecDeque<T> {
        self.0.get_or_insert_default()
    }
}
