//! Halves a refused batch until the failing row is alone.

/// The most rows in one transaction. Two batches fit into a route's default buffer.
pub(crate) const MAX_ROWS: usize = 2000;

/// The number of rows that the next transaction may have.
#[derive(Debug)]
pub(crate) struct BatchSize {
    /// The limit outside a search. It starts again at one after a failing row, because the next
    /// rows often fail too.
    limit: usize,
    /// How many of the next rows are known to include a failing one.
    suspects: usize,
}

impl BatchSize {
    pub(crate) const FULL: Self = Self {
        limit: MAX_ROWS,
        suspects: 0,
    };

    pub(crate) const fn get(&self) -> usize {
        match self.suspects {
            0 => self.limit,
            suspects => suspects.div_ceil(2),
        }
    }

    pub(crate) fn record_commit(&mut self, rows: usize) {
        self.suspects = self.suspects.saturating_sub(rows);
        self.limit = (self.limit * 4).min(MAX_ROWS);
    }

    /// Records a refused transaction. If it had one row, the caller removes that.
    pub(crate) const fn record_refusal(&mut self, rows: usize) {
        if rows == 1 {
            self.limit = 1;
            self.suspects = 0;
        } else {
            self.suspects = rows;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of transactions for a full batch.
    fn transactions(is_bad: fn(usize) -> bool) -> usize {
        let mut size = BatchSize::FULL;
        let mut next = 0;
        let mut count = 0;
        while next < MAX_ROWS {
            count += 1;
            let rows = size.get().min(MAX_ROWS - next);
            let is_refused = (next..next + rows).any(is_bad);
            if is_refused {
                size.record_refusal(rows);
            } else {
                size.record_commit(rows);
            }
            if !is_refused || rows == 1 {
                next += rows;
            }
        }
        count
    }

    #[test]
    fn failing_rows_are_found_with_few_transactions() {
        assert_eq!(transactions(|_| false), 1);
        assert!(transactions(|row| row == 777) <= 20);
        assert!(transactions(|_| true) <= MAX_ROWS + 11);
    }
}
