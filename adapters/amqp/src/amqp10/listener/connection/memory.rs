//! Charges a connection, its links and its buffers to the account of its login.
//!
//! While the account is full, new links are refused, and a client whose messages wait for a route
//! gets no further window. Beyond the essential share, reading stops too.

use tokio::io::{AsyncRead, AsyncWrite};
use weida_engine::access::account::Priority;

use super::{Driver, UPLOAD_BYTES};

/// The memory of an idle connection.
const CONNECTION_BYTES: usize = 16 << 10;
/// The memory of a link with the longest name.
const LINK_BYTES: usize = 3 << 10;
/// The granularity of the charge for buffers, so that it does not change with every frame.
const STEP_BYTES: usize = 8 << 10;

impl<S: AsyncRead + AsyncWrite + Send + 'static> Driver<S> {
    /// Starts to charge the connection. Returns `false` if its login has no room for it.
    pub(super) fn open_account(&mut self) -> bool {
        let Some(client) = &self.identity else {
            return false;
        };
        let subject = client.certificate_subject();
        let account = self
            .shared
            .account(subject.as_ref().unwrap_or_else(|| client.principal()));
        self.memory = account.charge_connection(CONNECTION_BYTES);
        self.outgoing.set_account(account);
        self.memory.is_some()
    }

    /// Updates the charge, even above the login's share.
    pub(super) fn charge_account(&mut self) {
        let buffers = self.input.bytes.len()
            + self.connection.partial_bytes()
            + self.buffered_bytes()
            + self.connection.output().len();
        let links = self.links.len() * LINK_BYTES;
        if let Some(memory) = &mut self.memory {
            memory.set(CONNECTION_BYTES + links + buffers / STEP_BYTES * STEP_BYTES);
        }
    }

    /// Returns whether the login has room for another link.
    pub(super) fn admit_link(&mut self) -> bool {
        self.charge_account();
        let priority = if self.links.is_empty() {
            Priority::Essential
        } else {
            Priority::Normal
        };
        let memory = self.memory.as_ref();
        memory.is_none_or(|memory| memory.account().admit_memory(LINK_BYTES, priority))
    }

    /// Returns whether the login has used its share, and records that for the alarm.
    pub(super) fn is_account_full(&self, priority: Priority) -> bool {
        let memory = self.memory.as_ref();
        memory.is_some_and(|memory| !memory.account().admit_memory(1, priority))
    }

    /// Closes the connection if the rest of its login leaves no room for its incomplete messages.
    /// Waiting would not help, because such messages can fill the account themselves.
    pub(super) fn limit_upload(&mut self) {
        if self.connection.partial_bytes() <= UPLOAD_BYTES || self.connection.is_closed() {
            return;
        }
        // This connection does not count, so that a single client can always finish its message.
        if let Some(memory) = &mut self.memory {
            memory.set(0);
        }
        if self.is_account_full(Priority::Essential) {
            self.reject_over_limit("this user has used its share of the gateway's memory");
        }
    }
}
