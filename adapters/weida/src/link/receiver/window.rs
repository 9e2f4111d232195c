//! The window that tells the sender how many bytes it may send ahead.

use weida::RawConnection;

use crate::link::frame::Frame;
use crate::link::sender::MIN_WINDOW_BYTES;
use crate::link::shares::PeerShare;

/// The largest window, which is that of a QUIC stream.
const MAX_WINDOW_BYTES: u64 = 1 << 20;

/// The window is renewed after this many bytes.
const WINDOW_STEP_BYTES: u64 = 8 << 10;

/// One stream's part of the windows of its connection and its target.
pub(super) struct Window {
    share: PeerShare,
    /// The number of bytes read at which the window is renewed.
    renew_at: u64,
}

impl Window {
    pub(super) const fn new(share: PeerShare) -> Self {
        Self { share, renew_at: 0 }
    }

    /// Returns the current size in bytes, for a target that can read `target_bytes` ahead.
    pub(super) fn size(&self, connection: &RawConnection, target_bytes: usize) -> u64 {
        let shares = self.share.of_peer.shares() as u64;
        connection.set_window_shares(shares);
        // The streams share only half, so that stalled routes cannot use the window up.
        let of_connection = connection.receive_window() / 2 / shares;
        of_connection
            .min(target_bytes as u64)
            .clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES)
    }

    /// Asks for a connection window in which the other streams can pass what this one leaves unread.
    pub(super) fn on_stalled(&self, connection: &RawConnection) {
        let shares = self.share.of_peer.shares() as u64;
        connection.request_window(2 * MIN_WINDOW_BYTES * (shares + 1));
    }

    /// Returns the frame that renews the window, if that is due after `read` bytes.
    pub(super) const fn renew(&mut self, read: u64, size: u64) -> Option<Frame> {
        if read < self.renew_at {
            return None;
        }
        self.renew_at = read + WINDOW_STEP_BYTES;
        Some(Frame::Window { read, size })
    }
}
