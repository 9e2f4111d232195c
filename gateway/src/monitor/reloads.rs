//! Tracks the active configuration and the results of reloads.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::{ArcSwap, ArcSwapOption};
use weida_engine::metrics::{Counter, MetricsScope, RELOADS};

use crate::config::ConfigSource;

/// The active configuration, and the results of reloads.
#[derive(Debug)]
pub struct ReloadStatus {
    applied: Counter,
    rejected: Counter,
    unchanged: Counter,
    /// The time of the last reload, and whether it succeeded.
    last: ArcSwapOption<(SystemTime, bool)>,
    file_problem: ArcSwapOption<String>,
    loaded: ArcSwapOption<ConfigSource>,
    overridden_edits: ArcSwap<Vec<String>>,
}

impl ReloadStatus {
    pub(super) fn new(metrics: &MetricsScope) -> Self {
        let counter = |result| metrics.with_label("result", result).counter(&RELOADS);
        Self {
            applied: counter("applied"),
            rejected: counter("rejected"),
            unchanged: counter("unchanged"),
            last: ArcSwapOption::empty(),
            file_problem: ArcSwapOption::empty(),
            loaded: ArcSwapOption::empty(),
            overridden_edits: ArcSwap::default(),
        }
    }

    /// Returns the generation of the active configuration, starting at 1.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.applied.get() + 1
    }

    /// Returns false if the last reload was rejected.
    #[must_use]
    pub fn last_succeeded(&self) -> bool {
        self.last
            .load()
            .as_deref()
            .is_none_or(|(_, succeeded)| *succeeded)
    }

    /// Returns the time of the last reload, if there was one.
    #[must_use]
    pub fn last_at(&self) -> Option<SystemTime> {
        self.last.load().as_deref().map(|(time, _)| *time)
    }

    /// Returns the active configuration as it was written.
    #[must_use]
    pub fn loaded(&self) -> Arc<ConfigSource> {
        self.loaded.load_full().unwrap_or_default()
    }

    /// Sets the configuration that the process started with.
    pub fn set_initial(&self, loaded: Arc<ConfigSource>) {
        self.loaded.store(Some(loaded));
    }

    /// Records a reload that activated `loaded`.
    pub fn record_applied(&self, loaded: Arc<ConfigSource>) {
        self.loaded.store(Some(loaded));
        self.record(&self.applied, true);
    }

    /// Records a reload that found no change.
    pub fn record_unchanged(&self) {
        self.record(&self.unchanged, true);
    }

    /// Records a sentence for each edit of the last reload that a variable overrides.
    pub(crate) fn record_overridden_edits(&self, edits: Vec<String>) {
        self.overridden_edits.store(Arc::new(edits));
    }

    /// Returns the sentences of [`record_overridden_edits`](Self::record_overridden_edits).
    pub(crate) fn overridden_edits(&self) -> Vec<String> {
        self.overridden_edits.load().to_vec()
    }

    /// Records a rejected reload.
    pub fn record_rejected(&self) {
        self.record(&self.rejected, false);
    }

    /// Records why the changed certificate and password files are invalid, if they are. Returns
    /// whether their validity is unchanged.
    pub fn record_file_check(&self, problem: Option<String>) -> bool {
        let are_valid = problem.is_none();
        self.file_problem.swap(problem.map(Arc::new)).is_none() == are_valid
    }

    /// Returns the problem while a changed certificate or password file is invalid.
    #[must_use]
    pub fn file_problem(&self) -> Option<Arc<String>> {
        self.file_problem.load_full()
    }

    fn record(&self, counter: &Counter, succeeded: bool) {
        counter.inc();
        self.last
            .store(Some(Arc::new((SystemTime::now(), succeeded))));
    }
}
