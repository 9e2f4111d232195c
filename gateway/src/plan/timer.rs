//! Reads `from = { every = DURATION }`.

use std::time::Duration;

use weida_engine::WEIDA;
use weida_engine::adapter::{Flow, SourceCaps};
use weida_engine::config::{Diagnostics, Section};

use super::Timer;

/// Returns the period of the timer of `route`, unless it is invalid.
pub(super) fn read(route: &Section, out: &mut Diagnostics) -> Option<Duration> {
    let section = route.section("from");
    let mut reader = section.reader();
    let timer = reader.read::<Timer>(out);
    reader.finish(out);
    Some(timer?.every?.get())
}

pub(super) fn source_caps(period: Duration) -> SourceCaps {
    let mut caps = SourceCaps::new(&WEIDA);
    caps.origin.flow = Flow::Ticks(period);
    caps.origin.can_retain_undeliverable = false;
    // Ticks are small, but each part of a split one needs its own place, even while others are slow.
    caps.origin.buffer.1 = 1 << 20;
    caps
}
