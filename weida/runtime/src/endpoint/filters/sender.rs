//! Sends one subscriber's SUBSCRIBE, UNSUBSCRIBE and CREDIT frames to one publisher in order.
//!
//! Each frame uses its own stream, and QUIC does not order streams. A frame therefore waits for the
//! receipt of the previous frame for the same filter, so that unsubscribing and subscribing again
//! take effect in that order.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use weida_core::{Filter, Result};
use weida_protocol::{CreditHeader, FrameKind, SubscriptionHeader};

use crate::connection::{Connection, EncodedHead};
use crate::dispatch::PathRegistration;
use crate::exec::poll_once;
use crate::link::SendHalf;
use crate::pubsub::FilterOptions;

/// Capacity of the command queue. When it is full, the application waits.
const MAX_QUEUED_COMMANDS: usize = 64;

/// A frame to send.
#[derive(Clone, Debug)]
pub(super) enum FilterCommand {
    Subscribe(Filter, FilterOptions),
    Unsubscribe(Filter),
    Credit(Filter, u64),
}

/// A command and the channel for its result.
type QueuedCommand = (FilterCommand, oneshot::Sender<Result<()>>);

/// A handle to the task that sends subscription frames to one publisher.
#[derive(Clone)]
pub(super) struct SubscriptionSender {
    commands: mpsc::Sender<QueuedCommand>,
    connection: Connection,
    registration: Arc<PathRegistration>,
}

/// Reserved capacity for one command.
pub(super) struct CommandPermit(mpsc::OwnedPermit<QueuedCommand>);

/// Completes when a frame has been written.
pub(super) type WriteReceiver = oneshot::Receiver<Result<()>>;

impl SubscriptionSender {
    /// Spawns the sender for the path of `registration` on `connection`.
    pub(super) fn start(connection: &Connection, registration: PathRegistration) -> Self {
        let (commands, inbox) = mpsc::channel(MAX_QUEUED_COMMANDS);
        let registration = Arc::new(registration);
        let task = SenderTask {
            connection: connection.clone(),
            registration: Arc::clone(&registration),
            inbox,
            subscribed: Vec::new(),
            unacknowledged: Vec::new(),
        };
        connection.shared().tasks.spawn(task.run());
        Self {
            commands,
            connection: connection.clone(),
            registration,
        }
    }

    /// Closes this handle. When the last one is gone, the task unsubscribes from all filters and
    /// unregisters the path.
    pub(super) fn close(self) {
        self.registration.mark_closing();
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns whether the connection closes without a code or reason.
    pub(super) fn lacks_close_reason(&self) -> bool {
        self.connection.link().lacks_close_reason()
    }

    /// Reserves capacity for one command. Returns `None` if the task has ended.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(super) async fn reserve(&self) -> Option<CommandPermit> {
        self.commands
            .clone()
            .reserve_owned()
            .await
            .ok()
            .map(CommandPermit)
    }
}

impl CommandPermit {
    /// Queues `command`. It is sent even if the returned receiver is dropped.
    pub(super) fn send(self, command: FilterCommand) -> WriteReceiver {
        let (done, written) = oneshot::channel();
        self.0.send((command, done));
        written
    }
}

struct SenderTask {
    connection: Connection,
    registration: Arc<PathRegistration>,
    inbox: mpsc::Receiver<QueuedCommand>,
    /// Filters that are currently subscribed at the publisher.
    subscribed: Vec<Filter>,
    /// Frames whose receipt is pending, with their filters.
    unacknowledged: Vec<(Filter, SendHalf)>,
}

impl SenderTask {
    async fn run(mut self) {
        let connection = self.connection.clone();
        tokio::select! {
            biased;
            _ = connection.closed() => {}
            () = self.serve() => {}
        }
    }

    async fn serve(&mut self) {
        while let Some((command, done)) = self.inbox.recv().await {
            let sent = self.send_command(command).await;
            let _: Result<(), _> = done.send(sent); // the caller may be gone
        }
        // The subscriber left but the connection is open, so unsubscribe from everything. Keep the
        // path registered until these frames have arrived, so that the next subscriber cannot
        // overtake them.
        for filter in std::mem::take(&mut self.subscribed) {
            if self
                .send_command(FilterCommand::Unsubscribe(filter))
                .await
                .is_err()
            {
                return;
            }
        }
        for (_, frame) in std::mem::take(&mut self.unacknowledged) {
            if frame.received_by_peer().await.is_err() {
                return;
            }
        }
    }

    /// Waits for pending UNSUBSCRIBE frames if the publisher could otherwise exceed its filter
    /// limit and close the connection. Its limit is unknown, so the local one is used as an
    /// estimate.
    async fn wait_for_unsubscribes(&mut self) {
        let max = self.connection.limits().max_subscriptions;
        if self.subscribed.len() + self.unacknowledged.len() <= max {
            return;
        }
        let subscribed = &self.subscribed;
        let unsubscribed = |(pending, _): &mut (Filter, SendHalf)| !subscribed.contains(pending);
        let unsubscribed: Vec<_> = self.unacknowledged.extract_if(.., unsubscribed).collect();
        for (_, frame) in unsubscribed {
            // A rejected or lost frame needs no further wait.
            let _: Result<(), _> = frame.received_by_peer().await;
        }
    }

    async fn send_command(&mut self, command: FilterCommand) -> Result<()> {
        let path = Arc::clone(self.registration.path());
        let (filter, frame) = match command {
            FilterCommand::Subscribe(filter, options) => {
                let header = options.header(&path, &filter);
                let frame = EncodedHead::encode(FrameKind::Subscribe, &header)?;
                if !self.subscribed.contains(&filter) {
                    self.subscribed.push(filter.clone());
                    self.wait_for_unsubscribes().await;
                }
                (filter, frame)
            }
            FilterCommand::Unsubscribe(filter) => {
                let header = SubscriptionHeader::new(&path, &filter);
                let frame = EncodedHead::encode(FrameKind::Unsubscribe, &header)?;
                self.subscribed.retain(|subscribed| *subscribed != filter);
                (filter, frame)
            }
            FilterCommand::Credit(filter, limit) => {
                let header = CreditHeader::new(&path, &filter, limit);
                let frame = EncodedHead::encode(FrameKind::Credit, &header)?;
                (filter, frame)
            }
        };
        self.unacknowledged
            .retain(|(_, frame)| poll_once(frame.received_by_peer()).is_pending());
        while let Some(index) = self
            .unacknowledged
            .iter()
            .position(|(pending, _)| *pending == filter)
        {
            let (_, previous) = self.unacknowledged.swap_remove(index);
            // A rejected or lost frame cannot arrive after this one.
            let _: Result<(), _> = previous.received_by_peer().await;
        }
        let frame = self.connection.send_frame(frame).await?;
        self.unacknowledged.push((filter, frame));
        Ok(())
    }
}
