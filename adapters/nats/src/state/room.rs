//! Keeps pull requests within the source's share of the memory budget.
//!
//! The library buffers every message that a request allows. A request for a number of messages must
//! therefore expect the server's `max_payload` for each. If that does not fit, it has `max_bytes`.

/// The memory for the messages of a consumer that the route has not admitted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    /// The source's window.
    pub(crate) total_bytes: usize,
    /// The size of the messages that wait for the route.
    pub(crate) held_bytes: usize,
    /// The server's `max_payload`.
    pub(crate) max_payload: usize,
    /// The largest `max_bytes` of a request. With 0, no request has one.
    pub(crate) max_request_bytes: usize,
}

impl Room {
    /// Returns the `batch` and `max_bytes` of a request for up to `messages`, if there is room.
    ///
    /// Open requests may still bring `reserved` bytes, and the next message is expected to have
    /// `next_bytes`.
    pub(super) fn fit(
        &self,
        messages: u32,
        reserved: usize,
        next_bytes: usize,
    ) -> Option<(u32, Option<usize>)> {
        let used = self.held_bytes.saturating_add(reserved);
        let free = self.total_bytes.saturating_sub(used);
        let fitting = u32::try_from(free / self.max_payload.max(1)).unwrap_or(u32::MAX);
        if fitting >= messages {
            return Some((messages, None));
        }
        let max_bytes = self.max_request_bytes.min(self.total_bytes / 2);
        // A message does not name its request, so a request that may use up its bytes must be alone.
        let expected = if reserved == 0 {
            2
        } else {
            2 * messages as usize
        };
        if next_bytes.saturating_mul(expected) < max_bytes {
            return (free >= max_bytes).then_some((messages, Some(max_bytes)));
        }
        // An empty window takes a message of any size.
        let fitting = if used == 0 { fitting.max(1) } else { fitting };
        (fitting > 0).then_some((fitting, None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn requests_fit_into_the_window_whatever_arrives() {
        let half = Some((64, Some(MIB)));
        for (total_mib, held_bytes, reserved, next_bytes, expected) in [
            (256, 1000, 64 * MIB, 100, Some((64, None))),
            (2, 0, 0, 100, half),
            (2, 0, MIB, 100, half),
            (2, 1, MIB, 100, None),
            (2, 0, 0, 100_000, half),
            (2, 1, MIB, 100_000, None),
            (2, 0, 0, MIB, Some((2, None))),
            (0, 0, 0, 100, Some((1, None))),
            (0, 1, 0, 100, None),
        ] {
            let room = Room {
                total_bytes: total_mib * MIB,
                held_bytes,
                max_payload: MIB,
                max_request_bytes: usize::MAX,
            };
            assert_eq!(room.fit(64, reserved, next_bytes), expected, "{room:?}");
        }
    }
}
