//! Captures log output.

use std::fmt::Write;
use std::sync::{Arc, Mutex};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// A subscriber that records log lines at or above a level.
#[derive(Clone)]
pub(crate) struct LogCapture {
    lines: Arc<Mutex<Vec<String>>>,
    level: Level,
}

impl LogCapture {
    /// Runs `test` on a single-threaded runtime and captures its log.
    pub(crate) fn run(level: Level, test: impl AsyncFnOnce(&Self)) {
        if !weida_testkit::in_own_process() {
            return;
        }
        let lines = Self {
            lines: Arc::default(),
            level,
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        tracing::subscriber::with_default(lines.clone(), || runtime.block_on(test(&lines)));
    }

    /// Returns the first line that contains `message`.
    pub(crate) fn find(&self, message: &str) -> Option<String> {
        let lines = self.lines.lock().unwrap();
        lines.iter().find(|line| line.contains(message)).cloned()
    }
}

struct FieldWriter(String);

impl Visit for FieldWriter {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let _: std::fmt::Result = write!(self.0, "{}={value:?} ", field.name());
    }
}

impl Subscriber for LogCapture {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= self.level
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = FieldWriter(String::new());
        event.record(&mut text);
        self.lines.lock().unwrap().push(text.0);
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
