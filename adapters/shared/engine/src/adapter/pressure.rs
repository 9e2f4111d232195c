//! The memory pressure of the process. The gateway sets it, and adapters apply it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// The severity of memory pressure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum PressureLevel {
    /// Memory is sufficient.
    #[default]
    None = 0,
    /// Listeners reject new sessions, and routes shrink their buffers.
    High = 1,
    /// Adapters also stop reading new messages. They still read acknowledgements.
    Full = 2,
}

/// A shared handle to the memory pressure of the process. It starts at [`PressureLevel::None`].
///
/// ```
/// use weida_engine::adapter::pressure::{Pressure, PressureLevel};
///
/// let gateway = Pressure::default();
/// let adapter = gateway.clone();
/// gateway.set(PressureLevel::High);
/// assert!(adapter.refuses_sessions() && !adapter.stops_reading());
/// ```
#[derive(Debug, Clone, Default)]
pub struct Pressure(Arc<AtomicU8>);

impl Pressure {
    /// Sets the level for all clones.
    pub fn set(&self, level: PressureLevel) {
        self.0.store(level as u8, Ordering::Relaxed);
    }

    /// Returns the current level.
    #[must_use]
    pub fn level(&self) -> PressureLevel {
        match self.0.load(Ordering::Relaxed) {
            0 => PressureLevel::None,
            1 => PressureLevel::High,
            _ => PressureLevel::Full,
        }
    }

    /// Returns whether listeners must reject new sessions, as if a limit had been reached.
    #[must_use]
    pub fn refuses_sessions(&self) -> bool {
        self.level() >= PressureLevel::High
    }

    /// Returns whether adapters must stop reading new messages.
    #[must_use]
    pub fn stops_reading(&self) -> bool {
        self.level() == PressureLevel::Full
    }
}
