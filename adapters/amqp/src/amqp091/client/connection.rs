//! Wrappers around `lapin`'s connections, channels, consumers and publisher confirms.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicNackOptions,
    BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions, ExchangeDeclareOptions,
    QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{Event, ExchangeKind};
use tokio::time::sleep;
use weida_engine::SourceHandle;
use weida_net::Progress;

use super::binding::Binding;
use super::convert::{from_properties, short_string, table, to_properties};
use super::download::Pace;
use super::error::{ClientError, map_error};
use super::heartbeat::HeartbeatMonitor;
use super::read_window::{ReadWindow, ReadWindows, WindowLimits};
use super::returns::ReturnTracker;
use crate::amqp091::client::value::{Properties, ReceivedMessage, Table};
use crate::amqp091::config::{Exchange, Queue};

/// One connection to a broker.
#[derive(Debug)]
pub(crate) struct Connection {
    inner: lapin::Connection,
    returns: ReturnTracker,
    windows: ReadWindows,
    heartbeat: HeartbeatMonitor,
    pub(crate) progress: Progress,
}

impl Connection {
    pub(super) const fn new(
        inner: lapin::Connection,
        returns: ReturnTracker,
        windows: ReadWindows,
        heartbeat: HeartbeatMonitor,
        progress: Progress,
    ) -> Self {
        Self {
            inner,
            returns,
            windows,
            heartbeat,
            progress,
        }
    }

    pub(crate) const fn pace(&self) -> Pace {
        self.heartbeat.pace
    }

    /// Returns whether the broker has stopped sending heartbeats.
    pub(crate) fn is_silent(&self) -> bool {
        self.heartbeat.is_silent()
    }

    /// Records a consumer. If all queues outlast the connection, it ends as soon as a download needs
    /// [`Pace::Slow`].
    pub(crate) fn add_consumer(&self, is_queue_kept: bool) {
        self.heartbeat.add_consumer(is_queue_kept);
    }

    /// Returns whether the connection has ended in a download on `channel` that needs
    /// [`Pace::Slow`].
    pub(crate) fn needs_slow_pace(&self, channel: &Channel) -> bool {
        self.heartbeat.needs_slow_pace(channel.inner.id())
    }

    /// Waits until [`Pace::Slow`] is no longer needed.
    pub(crate) async fn downloads_ended(&self) {
        let held = || self.windows.last_held();
        self.heartbeat.downloads_ended(held).await;
    }

    /// Keeps a route from showing as idle while a large message arrives on its channel.
    pub(crate) async fn report_downloads(
        &self,
        channel: &Channel,
        route: SourceHandle,
    ) -> Infallible {
        const INTERVAL: Duration = Duration::from_secs(3);
        loop {
            sleep(INTERVAL).await;
            if self.heartbeat.is_downloading(channel.inner.id(), INTERVAL) {
                route.report_progress();
            }
        }
    }

    /// Opens a channel.
    pub(crate) async fn channel(&self) -> Result<Channel, ClientError> {
        let inner = Arc::new(self.inner.create_channel().await?);
        let returns = self.returns.clone();
        let frame_max = self.inner.configuration().frame_max() as usize;
        Ok(Channel {
            inner,
            returns,
            frame_max,
            progress: self.progress.clone(),
        })
    }

    /// Limits the bytes that the deliveries of a new channel have in memory.
    pub(crate) fn read_window(&self, channel: &Channel, limits: WindowLimits) -> ReadWindow {
        self.windows.open(channel.inner.id(), limits)
    }

    /// Returns the connection's future events. Call this only once, because `lapin` buffers events
    /// for every listener.
    pub(crate) fn events(&self) -> ConnectionEvents {
        ConnectionEvents {
            stream: Box::pin(self.inner.events_listener()),
            status: self.inner.status().clone(),
            heartbeat: self.heartbeat.clone(),
        }
    }

    /// Resets the connection. `lapin` would keep it until its heartbeats fail.
    pub(crate) fn give_up(&self) {
        self.progress.give_up();
        self.heartbeat.expire();
    }

    /// Closes the connection gracefully.
    pub(crate) async fn close(&self) {
        // The connection may be closed already.
        let _: lapin::Result<()> = self.inner.close(200, "OK".into()).await;
    }
}

/// A change in the state of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConnectionEvent {
    /// The broker has blocked publishing, for the given reason.
    Blocked(Box<str>),
    /// The broker accepts publishes again.
    Unblocked,
    /// The connection is closed.
    Closed(ClientError),
}

/// The event stream of one connection.
pub(crate) struct ConnectionEvents {
    stream: Pin<Box<dyn Stream<Item = Event> + Send>>,
    status: lapin::ConnectionStatus,
    heartbeat: HeartbeatMonitor,
}

impl ConnectionEvents {
    /// Waits for the next event. [`ConnectionEvent::Closed`] is the last one.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn next(&mut self) -> ConnectionEvent {
        loop {
            // `lapin` does not replay an error that occurred before the listener was registered.
            if !self.status.connected() {
                return ConnectionEvent::Closed(self.last_error());
            }
            let event = tokio::select! {
                biased;
                event = self.stream.next() => event,
                () = self.heartbeat.expired() => None,
            };
            match event {
                Some(Event::ConnectionBlocked(reason)) => {
                    return ConnectionEvent::Blocked(reason.into());
                }
                Some(Event::ConnectionUnblocked) => return ConnectionEvent::Unblocked,
                Some(Event::Error(error)) if !self.status.connected() => {
                    return ConnectionEvent::Closed(map_error(&error));
                }
                None => return ConnectionEvent::Closed(ClientError::Lost),
                // Channel errors arrive here too. The affected route handles them.
                Some(_) => {}
            }
        }
    }

    /// Returns the most recent buffered error, or `Lost` if no error is buffered.
    fn last_error(&mut self) -> ClientError {
        let mut last = ClientError::Lost;
        let drain = async {
            while let Some(event) = self.stream.next().await {
                if let Event::Error(error) = event {
                    last = map_error(&error);
                }
            }
        };
        let _: Option<()> = futures_util::FutureExt::now_or_never(drain);
        last
    }
}

/// An AMQP channel. Each route has its own, so that a channel exception affects only that route.
#[derive(Debug, Clone)]
pub(crate) struct Channel {
    /// Wrapped in an `Arc` because every publish clones it, and cloning a `lapin::Channel` updates
    /// about a dozen reference counts.
    inner: Arc<lapin::Channel>,
    returns: ReturnTracker,
    frame_max: usize,
    pub(crate) progress: Progress,
}

/// The options of `basic.consume`.
#[derive(Debug, Default)]
pub(crate) struct ConsumeOptions {
    /// Whether the broker considers messages acknowledged as soon as it sends them.
    pub(crate) no_ack: bool,
    pub(crate) exclusive: bool,
    pub(crate) arguments: Table,
}

impl Channel {
    pub(crate) async fn check_queue(&self, name: &str) -> Result<(), ClientError> {
        let options = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let checked = self
            .inner
            .queue_declare(short_string(name)?, options, FieldTable::default());
        checked.await?;
        Ok(())
    }

    pub(crate) async fn check_exchange(&self, name: &str) -> Result<(), ClientError> {
        let options = ExchangeDeclareOptions {
            passive: true,
            ..ExchangeDeclareOptions::default()
        };
        let checked = self.inner.exchange_declare(
            short_string(name)?,
            ExchangeKind::Direct,
            options,
            FieldTable::default(),
        );
        Ok(checked.await?)
    }

    pub(crate) async fn declare_exchange(
        &self,
        exchange: &Exchange,
        arguments: Table,
    ) -> Result<(), ClientError> {
        let kind = ExchangeKind::Custom(short_string(exchange.kind())?.as_str().to_owned());
        let options = ExchangeDeclareOptions {
            passive: false,
            durable: exchange.durable,
            auto_delete: false,
            internal: false,
            nowait: false,
        };
        let name = short_string(&exchange.name)?;
        let declared = self
            .inner
            .exchange_declare(name, kind, options, table(arguments)?);
        Ok(declared.await?)
    }

    /// Declares a queue and returns its name, which the broker may have chosen.
    pub(crate) async fn declare_queue(
        &self,
        queue: &Queue,
        arguments: Table,
    ) -> Result<Box<str>, ClientError> {
        let options = QueueDeclareOptions {
            passive: false,
            durable: queue.durable,
            exclusive: queue.exclusive,
            auto_delete: queue.auto_delete,
            nowait: false,
        };
        let name = short_string(&queue.name)?;
        let declared = self.inner.queue_declare(name, options, table(arguments)?);
        let declared = declared.await?;
        Ok(declared.name().as_str().into())
    }

    pub(crate) async fn bind(
        &self,
        binding: &Binding,
        arguments: Table,
    ) -> Result<(), ClientError> {
        let source = short_string(&binding.exchange)?;
        let key = short_string(&binding.routing_key)?;
        let queue = short_string(&binding.queue)?;
        let options = QueueBindOptions::default();
        let bound = self
            .inner
            .queue_bind(queue, source, key, options, table(arguments)?);
        Ok(bound.await?)
    }

    /// Limits the unacknowledged deliveries per consumer. Applies only to consumers created
    /// afterwards.
    pub(crate) async fn set_prefetch(&self, deliveries: u16) -> Result<(), ClientError> {
        let options = BasicQosOptions { global: false };
        Ok(self.inner.basic_qos(deliveries, options).await?)
    }

    /// Enables publisher confirms.
    pub(crate) async fn enable_confirms(&self) -> Result<(), ClientError> {
        let options = ConfirmSelectOptions::default();
        Ok(self.inner.confirm_select(options).await?)
    }

    pub(crate) async fn consume(
        &self,
        queue: &str,
        consume_options: ConsumeOptions,
    ) -> Result<Consumer, ClientError> {
        let options = BasicConsumeOptions {
            no_local: false,
            no_ack: consume_options.no_ack,
            exclusive: consume_options.exclusive,
            nowait: false,
        };
        let consumer = self.inner.basic_consume(
            short_string(queue)?,
            "".into(),
            options,
            table(consume_options.arguments)?,
        );
        let inner = consumer.await?;
        Ok(Consumer { inner })
    }

    /// Cancels the consumer. Deliveries that were already received stay unacknowledged.
    pub(crate) async fn cancel(&self, consumer: &Consumer) -> Result<(), ClientError> {
        let tag = consumer.inner.tag();
        let cancelled = self.inner.basic_cancel(tag, BasicCancelOptions::default());
        Ok(cancelled.await?)
    }

    /// Acknowledges a delivery and, with `multiple`, all earlier ones.
    pub(crate) async fn ack(&self, tag: u64, multiple: bool) -> Result<(), ClientError> {
        let options = BasicAckOptions { multiple };
        Ok(self.inner.basic_ack(tag, options).await?)
    }

    /// Rejects a delivery. The broker requeues it or dead-letters it.
    pub(crate) async fn nack(&self, tag: u64, requeue: bool) -> Result<(), ClientError> {
        let options = BasicNackOptions {
            multiple: false,
            requeue,
        };
        Ok(self.inner.basic_nack(tag, options).await?)
    }

    /// Returns whether the properties fit into one frame. A larger content header would close the
    /// connection, which other routes share.
    pub(crate) fn fits_in_frame(&self, properties: &Properties) -> bool {
        properties.frame_len() <= self.frame_max
    }

    /// Publishes a message and waits for the publisher confirm.
    ///
    /// The message is sent on the first poll, so futures that are polled in order publish in order.
    /// It must have an [ID](Properties::id), which identifies it if the broker returns it.
    pub(crate) fn publish(
        &self,
        exchange: &str,
        routing_key: &str,
        mandatory: bool,
        properties: Properties,
        payload: Bytes,
    ) -> PublisherConfirm {
        let channel = Arc::clone(&self.inner);
        let returns = self.returns.clone();
        let writer = Arc::clone(&channel);
        let key = routing_key.to_owned();
        let id = Box::<str>::from(properties.id());
        let options = BasicPublishOptions {
            mandatory,
            immediate: false,
        };
        let names =
            short_string(exchange).and_then(|exchange| Ok((exchange, short_string(routing_key)?)));
        let names = names.and_then(|names| {
            self.fits_in_frame(&properties)
                .then_some(names)
                .ok_or(ClientError::Unencodable)
        });
        // Boxed separately so that this large future is freed before the long wait for the confirm.
        let written = Box::pin(async move {
            let (exchange, key) = names?;
            let properties = to_properties(properties)?;
            let written = writer.basic_publish(exchange, key, options, &payload, properties);
            written.await.map_err(ClientError::from)
        });
        Box::pin(async move {
            let confirm = written.await?;
            let confirmed = confirm.await?;
            // The broker also acknowledges a message that it returned.
            if returns.take(channel.id(), &key, &id) {
                return Ok(PublishResult::Unroutable);
            }
            Ok(match confirmed {
                lapin::Confirmation::Ack(_) | lapin::Confirmation::NotRequested => {
                    PublishResult::Confirmed
                }
                lapin::Confirmation::Nack(_) => PublishResult::Nacked,
            })
        })
    }

    /// Closes the channel. The broker requeues its unacknowledged deliveries.
    pub(crate) async fn close(&self) {
        // The channel may be closed already.
        let _: lapin::Result<()> = self.inner.close(200, "OK".into()).await;
        self.returns.clear_channel(self.inner.id());
    }
}

/// The pending result of a publish. Dropping it does not recall a message that was sent.
pub(crate) type PublisherConfirm =
    Pin<Box<dyn Future<Output = Result<PublishResult, ClientError>> + Send>>;

/// The broker's response to a published message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PublishResult {
    /// The broker accepted the message (`basic.ack`).
    Confirmed,
    /// The message reached no queue (`basic.return`).
    Unroutable,
    /// The broker rejected the message (`basic.nack`), temporarily or permanently.
    Nacked,
}

/// A consumer of a queue.
#[derive(Debug)]
pub(crate) struct Consumer {
    inner: lapin::Consumer,
}

/// A received message with its delivery tag.
#[derive(Debug)]
pub(crate) struct ChannelDelivery {
    pub(crate) tag: u64,
    pub(crate) message: ReceivedMessage,
}

impl Consumer {
    /// Polls for the next delivery. Returns `None` once the consumer is cancelled, by us or by the
    /// broker, as happens when the queue is deleted.
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<ChannelDelivery, ClientError>>> {
        let delivery = ready!(self.inner.poll_next_unpin(cx));
        Poll::Ready(delivery.map(|delivery| Ok(ChannelDelivery::new(delivery?))))
    }
}

impl ChannelDelivery {
    fn new(delivery: lapin::message::Delivery) -> Self {
        Self {
            tag: delivery.delivery_tag,
            message: ReceivedMessage {
                exchange: delivery.exchange.as_str().into(),
                routing_key: delivery.routing_key.as_str().into(),
                redelivered: delivery.redelivered,
                properties: from_properties(&delivery.properties),
                payload: delivery.data.into(),
            },
        }
    }
}
