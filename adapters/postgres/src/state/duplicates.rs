//! Notices when a unique index skips most of a route's rows.

/// About how many of the latest rows count.
const WINDOW: f64 = 50.0;
/// Fewer rows than this are no evidence.
const MIN_ROWS: f64 = 10.0;

/// The share of duplicates among the latest rows.
#[derive(Debug, Default)]
pub(crate) struct DuplicateShare {
    rows: f64,
    share: f64,
    total: u64,
}

impl DuplicateShare {
    pub(crate) fn record(&mut self, rows: usize, duplicates: u64) {
        if rows == 0 {
            return;
        }
        let earlier = self.rows.min(WINDOW);
        self.rows = earlier + rows as f64;
        self.share = (self.share * earlier + duplicates as f64) / self.rows;
        self.total += duplicates;
    }

    /// Returns the number of all duplicates, while most rows are duplicates.
    pub(crate) fn alarming_total(&self) -> Option<u64> {
        (self.rows >= MIN_ROWS && self.share > 0.5).then_some(self.total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_lasts_while_most_recent_rows_are_skipped() {
        let mut share = DuplicateShare::default();
        share.record(3, 2);
        assert_eq!(share.alarming_total(), None);
        share.record(100_000, 0);
        share.record(10, 10);
        assert_eq!(share.alarming_total(), None);
        (0..50).for_each(|_| share.record(1, 1));
        assert_eq!(share.alarming_total(), Some(62));
        share.record(50, 0);
        assert_eq!(share.alarming_total(), None);
    }
}
