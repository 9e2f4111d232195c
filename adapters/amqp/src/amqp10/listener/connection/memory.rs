//! Charges a connection, its links and its buffers to the account of its login.
//!
//! While the account is full, new links are refused, and a client whose messages wait for a route
//! gets no further window. Beyond the essential share, reading stops too, and so does sending
//! while the login's clients leave their output unread.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, Sleep, sleep};
use weida_engine::access::account::{Charge, Claim, Priority, Resource};
use weida_net::TlsClient;

use super::{Driver, Interrupt};

/// The memory of an idle connection.
const CONNECTION_BYTES: usize = 16 << 10;
/// The memory of a link with the longest name.
const LINK_BYTES: usize = 3 << 10;
/// The granularity of the charge for buffers, so that it does not change with every frame.
pub(super) const STEP_BYTES: usize = 8 << 10;
/// How often a connection asks for its turn to finish a message.
const TURN_INTERVAL: Duration = Duration::from_millis(100);
/// How often a connection checks whether its login has room to send again.
const OUTPUT_INTERVAL: Duration = Duration::from_millis(250);
/// A login with less unwritten output is sent messages even without room, so that routes can drain.
const MIN_OUTPUT_BYTES: usize = 1 << 20;

/// Keeps a connection from taking messages while its login has no room. Each connection encodes a
/// copy of its own, so one message can take its size many times.
#[derive(Debug, Default)]
pub(super) struct OutputRoom {
    charge: Option<Charge>,
    retry: Option<Pin<Box<Sleep>>>,
}

impl OutputRoom {
    pub(super) fn has_room(&self) -> bool {
        self.charge.as_ref().is_none_or(|charge| {
            let account = charge.account();
            account.held(Resource::Output) < MIN_OUTPUT_BYTES
                || account.admit_memory(Claim::Delivery, 1, Priority::of_bytes(charge.amount()))
        })
    }

    /// Like [`has_room`](Self::has_room). Without room, the task is woken to ask again.
    pub(super) fn poll_room(&mut self, cx: &mut Context<'_>) -> bool {
        while !self.has_room() {
            let timer = || Box::pin(sleep(OUTPUT_INTERVAL));
            if self
                .retry
                .get_or_insert_with(timer)
                .poll_unpin(cx)
                .is_pending()
            {
                return false;
            }
            self.retry = None;
        }
        true
    }
}

impl Driver {
    /// Starts to charge the connection. Returns `false` if its login has no room for it.
    pub(super) fn open_account(&mut self) -> bool {
        let Some(client) = &self.identity else {
            return false;
        };
        let subject = client.certificate_subject();
        let account = self
            .shared
            .account(subject.as_ref().unwrap_or_else(|| client.principal()));
        if let Some(tls) = &self.tls {
            tls.charge_to(&account);
        }
        self.memory = account.charge_connection(CONNECTION_BYTES);
        self.output_room.charge = Some(account.charge(Resource::Output, 0));
        self.outgoing.set_account(account);
        self.memory.is_some()
    }

    /// Updates the charge, even above the login's share.
    pub(super) fn charge_account(&mut self) {
        let output = self.connection.output().len() + self.connection.unsent_bytes();
        if let Some(charge) = &mut self.output_room.charge {
            charge.set(output / STEP_BYTES * STEP_BYTES);
        }
        let buffers = self.input.bytes.len()
            + self.connection.partial_bytes()
            + self.buffered_bytes()
            + output;
        let links = self.links.len() * LINK_BYTES;
        if let Some(memory) = &mut self.memory {
            memory.set(CONNECTION_BYTES + links + buffers / STEP_BYTES * STEP_BYTES);
        }
    }

    /// Returns whether the login has room for another link.
    pub(super) fn admit_link(&mut self) -> bool {
        self.charge_account();
        let priority = Priority::of_subscription(self.links.len());
        let account = self.memory.as_ref().map(Charge::account);
        account
            .is_none_or(|account| account.admit_memory(Claim::Subscription, LINK_BYTES, priority))
    }

    /// Returns whether the login has used its share, and records that for the alarm.
    pub(super) fn is_account_full(&self, claim: Claim, priority: Priority) -> bool {
        let memory = self.memory.as_ref();
        memory.is_some_and(|memory| !memory.account().admit_memory(claim, 1, priority))
    }

    /// Stops reading an incomplete message while the login has no room and another of its connections
    /// has the turn.
    pub(super) fn update_upload(&mut self) {
        let partial = self.connection.partial_bytes();
        let bytes = partial + self.input.bytes.len();
        // Heartbeats are no progress, but the bytes of a large frame are.
        let progress = partial + self.input.bytes.len() / STEP_BYTES * STEP_BYTES;
        let is_record_waiting = || self.tls.as_ref().is_some_and(TlsClient::is_waiting);
        let is_held_back =
            progress > 0 && (!self.is_reading || self.is_full() || is_record_waiting());
        if progress != self.upload_progress.0 || is_held_back {
            self.upload_progress = (progress, Instant::now());
        }
        if bytes <= STEP_BYTES {
            // A finished message keeps the turn until it is settled. Otherwise each connection
            // could add one while its route is full.
            if self.upload.is_some() && self.buffered_bytes() == 0 {
                self.upload = None;
            }
        } else if !self.awaits_upload
            && let Some(memory) = &self.memory
            && !memory.account().admit_upload(bytes, &mut self.upload)
        {
            self.awaits_upload = true;
            let retry = sleep(TURN_INTERVAL).map(|()| Interrupt::Upload);
            self.interrupts.push(retry.boxed());
        }
        if let Some(tls) = &self.tls {
            tls.set_has_turn(self.upload.is_some());
        }
    }
}
