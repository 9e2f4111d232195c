//! Congestion control for lines that lose packets without being congested.
//!
//! CUBIC takes every loss for congestion, so with 1.5 % loss it uses a quarter of a cellular line.
//! TCP Westwood+ (Grieco and Mascolo, 2004) instead shrinks its window to what the line has just
//! carried in its shortest round trip. That empties a queue if there is one, and costs little if
//! there is none. Both windows are kept here, and the larger one applies.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// The shortest time over which a rate is measured, because acknowledgements arrive in bursts.
const MIN_SAMPLE_TIME: Duration = Duration::from_millis(50);

/// Builds a [`CubicWestwood`] for each path.
pub(super) struct CubicWestwoodFactory(pub(super) Arc<CubicConfig>);

impl ControllerFactory for CubicWestwoodFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(CubicWestwood {
            cubic: Arc::clone(&self.0).build(now, current_mtu),
            acknowledged_bytes: 0,
            westwood: Westwood {
                window: 0,
                mtu: current_mtu.into(),
                acked_in_window: 0,
                last_loss: None,
                sample_start: now,
                sample_bytes: 0,
                capacity: 0,
            },
        })
    }
}

/// Applies the larger of CUBIC's and Westwood's windows.
pub(crate) struct CubicWestwood {
    cubic: Box<dyn Controller>,
    westwood: Westwood,
    /// For the statistics, because quinn reports a new acknowledgement only to its controller.
    pub(crate) acknowledged_bytes: u64,
}

#[derive(Clone)]
struct Westwood {
    /// In bytes. It is 0 until the first loss, so that slow start is CUBIC's.
    window: u64,
    mtu: u64,
    /// The bytes that were acknowledged since the window last changed.
    acked_in_window: u64,
    last_loss: Option<Instant>,
    sample_start: Instant,
    sample_bytes: u64,
    /// The bytes that the line has recently carried per shortest round trip.
    capacity: u64,
}

impl Westwood {
    /// Returns whether a packet was sent before the window was last reduced.
    fn is_before_last_loss(&self, sent: Instant) -> bool {
        self.last_loss.is_some_and(|loss| sent <= loss)
    }

    fn measure(&mut self, now: Instant, bytes: u64, rtt: &RttEstimator) {
        self.sample_bytes += bytes;
        let elapsed = now.saturating_duration_since(self.sample_start);
        if elapsed < rtt.get().max(MIN_SAMPLE_TIME) {
            return;
        }
        let sample = self.sample_bytes as f64 * rtt.min().div_duration_f64(elapsed);
        self.capacity = self.capacity.midpoint(sample as u64);
        self.sample_start = now;
        self.sample_bytes = 0;
    }

    /// Adds one packet per round trip (RFC 9002 §7.3.3).
    fn grow(&mut self, bytes: u64) {
        self.acked_in_window += bytes;
        if self.window > 0 && self.acked_in_window >= self.window {
            self.acked_in_window = 0;
            self.window += self.mtu;
        }
    }
}

impl Controller for CubicWestwood {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.acknowledged_bytes += bytes;
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        self.westwood.measure(now, bytes, rtt);
        // A window that is smaller than CUBIC's is not the one whose packets were acknowledged.
        let is_in_use = self.westwood.window >= self.cubic.window();
        if is_in_use && !app_limited && !self.westwood.is_before_last_loss(sent) {
            self.westwood.grow(bytes);
        }
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        let window = self.window();
        self.cubic
            .on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        let westwood = &mut self.westwood;
        if is_persistent_congestion {
            westwood.capacity = 0;
        } else if westwood.is_before_last_loss(sent) {
            return;
        }
        westwood.window = window.min(westwood.capacity);
        westwood.acked_in_window = 0;
        westwood.last_loss = Some(now);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
        self.westwood.mtu = new_mtu.into();
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(self.westwood.window)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            westwood: self.westwood.clone(),
            acknowledged_bytes: self.acknowledged_bytes,
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
