//! Limits the bytes of a channel's deliveries in memory.
//!
//! A prefetch count does not limit bytes, `lapin` buffers all that it reads, and other routes need
//! the socket. So the frame sanitizer asks here for each content header, and skips a body that does
//! not fit. `lapin` then sees an empty message.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// What became of the body of a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Body {
    /// It has this many bytes, and is in memory.
    Read(usize),
    /// It has this many bytes, which would not fit even into an empty window.
    TooLarge(usize),
    /// The window was full. The message must return to its queue.
    NoRoom,
}

/// The limits of a window, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WindowLimits {
    /// The most that the bodies have together.
    pub(crate) total: usize,
    /// The largest body that an empty window takes.
    pub(crate) body: usize,
}

/// The windows of one connection, by channel.
#[derive(Debug, Clone, Default)]
pub(super) struct ReadWindows(Arc<Mutex<HashMap<u16, Weak<Mutex<State>>>>>);

/// The window of one channel. It applies until it is dropped.
#[derive(Debug)]
pub(crate) struct ReadWindow(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    limits: WindowLimits,
    /// Delivery tags count up from 1 on each channel.
    last_tag: u64,
    /// The deliveries that have not been released, which the prefetch count bounds.
    bodies: BTreeMap<u64, Body>,
    held_bytes: usize,
    largest_body: usize,
    /// Whether a body has found no room. Later ones are skipped too, so that none overtakes it.
    is_overrun: bool,
}

impl ReadWindows {
    /// Limits a channel that has had no delivery.
    pub(super) fn open(&self, channel: u16, limits: WindowLimits) -> ReadWindow {
        let state = Arc::new(Mutex::new(State {
            limits,
            ..State::default()
        }));
        self.0.lock().insert(channel, Arc::downgrade(&state));
        ReadWindow(state)
    }

    /// Returns the highest tag of the deliveries that have not been released.
    pub(super) fn last_held(&self) -> Option<u64> {
        let windows = self.0.lock();
        let states = windows.values().filter_map(Weak::upgrade);
        let tags = states.filter_map(|state| state.lock().bodies.keys().next_back().copied());
        tags.max()
    }

    /// Records a content header, and returns whether to read its body of `bytes`.
    pub(super) fn admit(&self, channel: u16, bytes: usize) -> bool {
        let Some(state) = self.0.lock().get(&channel).and_then(Weak::upgrade) else {
            return true;
        };
        let mut state = state.lock();
        let body = state.place(bytes);
        state.last_tag += 1;
        let tag = state.last_tag;
        state.bodies.insert(tag, body);
        matches!(body, Body::Read(_))
    }
}

impl State {
    fn place(&mut self, bytes: usize) -> Body {
        let fits_window = bytes <= self.limits.body;
        if fits_window {
            self.largest_body = self.largest_body.max(bytes);
            let total = self.held_bytes.saturating_add(bytes);
            self.is_overrun |= self.held_bytes > 0 && total > self.limits.total;
        }
        if self.is_overrun {
            Body::NoRoom
        } else if fits_window {
            self.held_bytes += bytes;
            Body::Read(bytes)
        } else {
            Body::TooLarge(bytes)
        }
    }
}

impl ReadWindow {
    /// Returns what became of a body, or `None` if its delivery has been released.
    pub(crate) fn body(&self, tag: u64) -> Option<Body> {
        self.0.lock().bodies.get(&tag).copied()
    }

    /// Frees the room of a delivery. Call this before the broker may send another in its place.
    pub(crate) fn release(&self, tag: u64) -> Option<Body> {
        let mut state = self.0.lock();
        let body = state.bodies.remove(&tag)?;
        match body {
            Body::Read(bytes) => state.held_bytes -= bytes,
            Body::TooLarge(_) | Body::NoRoom => {}
        }
        Some(body)
    }

    /// If a body has found no room, reads bodies again and returns the size of the largest that
    /// fits into the window.
    /// Call this only while the channel has no consumer.
    pub(crate) fn take_overrun(&self) -> Option<usize> {
        let mut state = self.0.lock();
        std::mem::take(&mut state.is_overrun).then_some(state.largest_body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_body_is_read_after_one_that_found_no_room() {
        let windows = ReadWindows::default();
        let limits = WindowLimits {
            total: 100,
            body: 200,
        };
        let window = windows.open(1, limits);
        let admit = |tag, bytes| {
            let is_read = windows.admit(1, bytes);
            let body = window.body(tag).unwrap();
            assert_eq!(is_read, body == Body::Read(bytes));
            body
        };
        assert_eq!(admit(1, 150), Body::Read(150), "the window is empty");
        assert_eq!(windows.last_held(), Some(1));
        window.release(1);
        assert_eq!(windows.last_held(), None);
        assert_eq!(admit(2, 60), Body::Read(60));
        assert_eq!(admit(3, 201), Body::TooLarge(201));
        assert_eq!(admit(4, 40), Body::Read(40));
        assert_eq!(window.take_overrun(), None);
        assert_eq!(admit(5, 1), Body::NoRoom);
        window.release(2);
        assert_eq!(admit(6, 1), Body::NoRoom);
        assert_eq!(admit(7, 201), Body::NoRoom);
        assert!(windows.admit(2, 1000), "another channel");
        assert_eq!(window.take_overrun(), Some(150));
        assert_eq!(admit(8, 60), Body::Read(60));
    }
}
