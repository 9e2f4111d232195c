//! Numbers a producer gives its messages, one row for each scope. `[wire 13]`

use std::collections::HashMap;

/// The next number of each scope this side numbers.
///
/// A scope is never forgotten while the table lives: one that came back would
/// start again at 0, and its receiver would see repeats. So the table fills to
/// its bound, and scopes past it go unnumbered. `[weida INV-6]`
#[derive(Debug)]
pub(crate) struct Numbers {
    next: HashMap<Box<str>, u64>,
    max_scopes: usize,
}

impl Numbers {
    /// An empty table of at most `max_scopes` scopes; allocates with its first.
    pub(crate) fn new(max_scopes: usize) -> Self {
        Self {
            next: HashMap::new(),
            max_scopes,
        }
    }

    /// Takes the next number of `scope`, from 0; `None` for a scope past the
    /// bound.
    pub(crate) fn take(&mut self, scope: &str) -> Option<u64> {
        if let Some(next) = self.next.get_mut(scope) {
            let number = *next;
            *next += 1;
            return Some(number);
        }
        if self.next.len() >= self.max_scopes {
            return None;
        }
        self.next.insert(scope.into(), 1);
        Some(0)
    }

    /// Gives back the number of a message that never started.
    ///
    /// Only the latest number can be had again. An earlier one stays a hole:
    /// given to a later message, it would put that one before messages already
    /// on their way.
    pub(crate) fn give_back(&mut self, scope: &str, number: u64) {
        match self.next.get_mut(scope) {
            Some(next) if number == 0 && *next == 1 => {
                self.next.remove(scope);
            }
            Some(next) if *next == number + 1 => *next = number,
            Some(_) | None => {}
        }
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.next.capacity()
    }

    /// Scopes that have a number.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.next.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s8_14_scopes_count_apart_from_zero() {
        let mut numbers = Numbers::new(16);
        let taken = ["/a", "/b", "/a", "/a"].map(|scope| numbers.take(scope));
        assert_eq!(taken, [Some(0), Some(0), Some(1), Some(2)]);
    }

    #[test]
    fn a_number_given_back_is_used_again_unless_a_later_one_is_out() {
        let mut numbers = Numbers::new(16);
        assert_eq!(numbers.take("/a"), Some(0));
        numbers.give_back("/a", 0);
        assert_eq!(numbers.len(), 0, "an unused scope has no entry");
        assert_eq!([numbers.take("/a"), numbers.take("/a")], [Some(0), Some(1)]);
        numbers.give_back("/a", 0);
        assert_eq!(numbers.take("/a"), Some(2), "0 remains a gap");
        numbers.give_back("/a", 2);
        assert_eq!(numbers.take("/a"), Some(2));
        numbers.give_back("/unknown", 7);
        assert_eq!(numbers.len(), 1);
    }

    /// What the users of a publisher choose fills the table to its bound; what
    /// comes after is not numbered, and what was there goes on.
    #[test]
    fn inv_6_scopes_past_the_bound_are_not_numbered() {
        let mut numbers = Numbers::new(16);
        for n in 0..10_000_u32 {
            assert_eq!(numbers.take(&n.to_string()), (n < 16).then_some(0), "{n}");
        }
        assert_eq!((numbers.take("15"), numbers.len()), (Some(1), 16));
        assert_eq!(Numbers::new(0).take("a"), None);
    }
}
