//! Connections, channels, consumers and confirmations, with the traps of the library closed. [amqp 1]

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicNackOptions,
    BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions, ExchangeDeclareOptions,
    QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{ErrorKind, Event, ExchangeKind};
use weida_net::{Disconnect, DisconnectKind};

use super::convert::{from_properties, short, table, to_properties};
use super::pulse::Pulse;
use super::returns::Returns;
use crate::amqp091::config::{Exchange, Queue};
use crate::amqp091::topology::Binding;
use crate::amqp091::value::{Properties, Received, Table};

/// Why something at the broker did not work.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fault {
    /// The broker said no, and closed the channel or the connection over it.
    #[error("the broker returned error {code}: {text}")]
    Refused {
        /// Its reply code.
        code: u16,
        /// Its reason; a mismatch names both values here.
        text: Box<str>,
    },
    /// The connection is gone.
    #[error("the connection to the broker was lost")]
    Lost,
    /// No answer in time.
    #[error("the broker did not respond in time")]
    Silent,
    /// 0-9-1 has no spelling for it.
    #[error("the value cannot be encoded in AMQP 0-9-1")]
    Unsendable,
    /// The negotiated `channel_max` is reached.
    #[error("the connection has no free channel; raise channel_max at the broker")]
    NoChannel,
}

impl Fault {
    /// The broker's reply code.
    pub(crate) const fn code(&self) -> Option<u16> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            Self::Lost | Self::Silent | Self::Unsendable | Self::NoChannel => None,
        }
    }

    /// Describes the end of a connection with this fault.
    pub(crate) fn disconnect(&self) -> Disconnect {
        let (kind, reason) = match self.code() {
            // An operator closed the connection, or the broker is shutting down.
            Some(320) => (DisconnectKind::Refused, "the broker closed the connection"),
            Some(_) => (
                DisconnectKind::Refused,
                "the broker closed the connection with an error",
            ),
            None => (
                DisconnectKind::Lost,
                "the connection to the broker was lost",
            ),
        };
        Disconnect::new(kind, reason).with_detail(self)
    }
}

pub(super) fn fault(error: &lapin::Error) -> Fault {
    match error.kind() {
        ErrorKind::ProtocolError(error) => Fault::Refused {
            code: error.get_id(),
            text: error.get_message().as_str().into(),
        },
        ErrorKind::SerialisationError(_) => Fault::Unsendable,
        ErrorKind::ChannelsLimitReached => Fault::NoChannel,
        _ => Fault::Lost,
    }
}

fn failed(error: lapin::Error) -> Fault {
    fault(&error)
}

/// One connection to a broker.
#[derive(Debug)]
pub(crate) struct Connection {
    inner: lapin::Connection,
    returns: Returns,
    pulse: Pulse,
}

impl Connection {
    pub(super) const fn new(inner: lapin::Connection, returns: Returns, pulse: Pulse) -> Self {
        Self {
            inner,
            returns,
            pulse,
        }
    }

    /// Opens a channel.
    pub(crate) async fn channel(&self) -> Result<Channel, Fault> {
        let inner = Arc::new(self.inner.create_channel().await.map_err(failed)?);
        let returns = self.returns.clone();
        let frame_max = self.inner.configuration().frame_max() as usize;
        Ok(Channel {
            inner,
            returns,
            frame_max,
        })
    }

    /// What happens to the connection from now on. The library keeps events for whoever asked, so there is one reader.
    pub(crate) fn events(&self) -> Events {
        Events {
            stream: Box::pin(self.inner.events_listener()),
            status: self.inner.status().clone(),
            pulse: self.pulse.clone(),
        }
    }

    /// Says goodbye.
    pub(crate) async fn close(&self) {
        // It may be gone already, and then there is nobody to say it to.
        let _: lapin::Result<()> = self.inner.close(200, "OK".into()).await;
    }
}

/// What happened to a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// The broker reads no more publishes, for this reason.
    Blocked(Box<str>),
    /// It reads them again.
    Unblocked,
    /// It is over.
    Ended(Fault),
}

/// The changes of one connection.
pub(crate) struct Events {
    stream: Pin<Box<dyn Stream<Item = Event> + Send>>,
    status: lapin::ConnectionStatus,
    pulse: Pulse,
}

impl Events {
    /// The next change; after [`Change::Ended`] there is none.
    ///
    /// # Cancel safety
    /// Safe.
    pub(crate) async fn next(&mut self) -> Change {
        loop {
            // What ended before anybody listened is told nobody.
            if !self.status.connected() {
                return Change::Ended(self.last_words());
            }
            let event = tokio::select! {
                biased;
                event = self.stream.next() => event,
                () = self.pulse.stopped() => None,
            };
            match event {
                Some(Event::ConnectionBlocked(reason)) => return Change::Blocked(reason.into()),
                Some(Event::ConnectionUnblocked) => return Change::Unblocked,
                Some(Event::Error(error)) if !self.status.connected() => {
                    return Change::Ended(fault(&error));
                }
                None => return Change::Ended(Fault::Lost),
                // Errors of single channels are told here too, and their routes know of them.
                Some(_) => {}
            }
        }
    }

    /// The reason that may be waiting already.
    fn last_words(&mut self) -> Fault {
        let mut last = Fault::Lost;
        let waiting = async {
            while let Some(event) = self.stream.next().await {
                if let Event::Error(error) = event {
                    last = fault(&error);
                }
            }
        };
        let _: Option<()> = futures_util::FutureExt::now_or_never(waiting);
        last
    }
}

/// One channel; a route has its own, so that what one does wrong closes nobody else's.
#[derive(Debug, Clone)]
pub(crate) struct Channel {
    /// Every publish holds it, and a clone of the library's is a dozen reference counts.
    inner: Arc<lapin::Channel>,
    returns: Returns,
    frame_max: usize,
}

/// How a queue is read.
#[derive(Debug, Default)]
pub(crate) struct Consume {
    /// The broker forgets messages as it sends them.
    pub(crate) no_ack: bool,
    pub(crate) exclusive: bool,
    pub(crate) arguments: Table,
}

impl Channel {
    pub(crate) async fn check_queue(&self, name: &str) -> Result<(), Fault> {
        let options = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let checked = self
            .inner
            .queue_declare(short(name)?, options, FieldTable::default());
        checked.await.map(|_queue| ()).map_err(failed)
    }

    pub(crate) async fn check_exchange(&self, name: &str) -> Result<(), Fault> {
        let options = ExchangeDeclareOptions {
            passive: true,
            ..ExchangeDeclareOptions::default()
        };
        let checked = self.inner.exchange_declare(
            short(name)?,
            ExchangeKind::Direct,
            options,
            FieldTable::default(),
        );
        checked.await.map_err(failed)
    }

    pub(crate) async fn declare_exchange(
        &self,
        exchange: &Exchange,
        arguments: Table,
    ) -> Result<(), Fault> {
        let kind = match exchange.kind() {
            "direct" => ExchangeKind::Direct,
            "fanout" => ExchangeKind::Fanout,
            "headers" => ExchangeKind::Headers,
            "topic" => ExchangeKind::Topic,
            other => ExchangeKind::Custom(short(other)?.as_str().to_owned()),
        };
        let options = ExchangeDeclareOptions {
            passive: false,
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: false,
            nowait: false,
        };
        let name = short(&exchange.name)?;
        let declared = self
            .inner
            .exchange_declare(name, kind, options, table(arguments)?);
        declared.await.map_err(failed)
    }

    /// Declares a queue and gives its name, which the broker may have chosen.
    pub(crate) async fn declare_queue(
        &self,
        queue: &Queue,
        arguments: Table,
    ) -> Result<Box<str>, Fault> {
        let options = QueueDeclareOptions {
            passive: false,
            durable: queue.durable,
            exclusive: queue.exclusive,
            auto_delete: queue.auto_delete,
            nowait: false,
        };
        let name = short(&queue.name)?;
        let declared = self.inner.queue_declare(name, options, table(arguments)?);
        let declared = declared.await.map_err(failed)?;
        Ok(declared.name().as_str().into())
    }

    pub(crate) async fn bind(&self, binding: &Binding) -> Result<(), Fault> {
        let source = short(&binding.exchange)?;
        let key = short(&binding.routing_key)?;
        let (queue, options) = (short(&binding.queue)?, QueueBindOptions::default());
        let bound = self
            .inner
            .queue_bind(queue, source, key, options, FieldTable::default());
        bound.await.map_err(failed)
    }

    /// Bounds the deliveries of each consumer that may be unsettled; before the first consumer, or it counts for none.
    pub(crate) async fn prefetch(&self, deliveries: u16) -> Result<(), Fault> {
        let options = BasicQosOptions { global: false };
        let set = self.inner.basic_qos(deliveries, options);
        set.await.map_err(failed)
    }

    /// Asks for a confirmation of every publish.
    pub(crate) async fn confirm(&self) -> Result<(), Fault> {
        let options = ConfirmSelectOptions::default();
        self.inner.confirm_select(options).await.map_err(failed)
    }

    pub(crate) async fn consume(&self, queue: &str, how: Consume) -> Result<Consumer, Fault> {
        let options = BasicConsumeOptions {
            no_local: false,
            no_ack: how.no_ack,
            exclusive: how.exclusive,
            nowait: false,
        };
        let consumer =
            self.inner
                .basic_consume(short(queue)?, "".into(), options, table(how.arguments)?);
        let inner = consumer.await.map_err(failed)?;
        Ok(Consumer { inner })
    }

    /// No more deliveries; those that came already stay unsettled.
    pub(crate) async fn cancel(&self, consumer: &Consumer) -> Result<(), Fault> {
        let tag = consumer.inner.tag();
        let cancelled = self.inner.basic_cancel(tag, BasicCancelOptions::default());
        cancelled.await.map_err(failed)
    }

    /// Acknowledges a delivery, with `multiple` all before it too.
    pub(crate) async fn ack(&self, tag: u64, multiple: bool) -> Result<(), Fault> {
        let sent = self.inner.basic_ack(tag, BasicAckOptions { multiple });
        sent.await.map_err(failed)
    }

    /// Gives a delivery back, to the queue or to its dead letters.
    pub(crate) async fn nack(&self, tag: u64, requeue: bool) -> Result<(), Fault> {
        let options = BasicNackOptions {
            multiple: false,
            requeue,
        };
        self.inner.basic_nack(tag, options).await.map_err(failed)
    }

    /// Returns whether the properties fit into one frame. A larger content header would close the
    /// connection, which other routes share.
    pub(crate) fn fits(&self, properties: &Properties) -> bool {
        properties.frame_len() <= self.frame_max
    }

    /// Publishes and waits for the broker's word. The message is on its way with the first poll, so futures that are polled
    /// in order publish in order. It needs a message id, by which it is known when it comes back.
    pub(crate) fn publish(
        &self,
        exchange: &str,
        routing_key: &str,
        mandatory: bool,
        properties: Properties,
        payload: Bytes,
    ) -> Confirmation {
        let (channel, returns) = (Arc::clone(&self.inner), self.returns.clone());
        let (writer, key) = (Arc::clone(&channel), routing_key.to_owned());
        let id = properties.message_id.clone();
        let options = BasicPublishOptions {
            mandatory,
            immediate: false,
        };
        let names = short(exchange).and_then(|exchange| Ok((exchange, short(routing_key)?)));
        let names = names.and_then(|names| {
            self.fits(&properties)
                .then_some(names)
                .ok_or(Fault::Unsendable)
        });
        // In a box that goes when it is written: the wait for the broker is long, and needs little.
        let written = Box::pin(async move {
            let ((exchange, key), properties) = (names?, to_properties(properties)?);
            let written = writer.basic_publish(exchange, key, options, &payload, properties);
            written.await.map_err(failed)
        });
        Box::pin(async move {
            let confirm = written.await?;
            let confirmed = confirm.await.map_err(failed)?;
            // What went nowhere is acknowledged all the same.
            if returns.take(channel.id(), &key, id.as_deref().unwrap_or_default()) {
                return Ok(Answer::Unroutable);
            }
            Ok(match confirmed {
                lapin::Confirmation::Ack(_) | lapin::Confirmation::NotRequested => {
                    Answer::Confirmed
                }
                lapin::Confirmation::Nack(_) => Answer::Refused,
            })
        })
    }

    /// Says goodbye; what was unsettled goes back to its queue.
    pub(crate) async fn close(&self) {
        // It may be gone already.
        let _: lapin::Result<()> = self.inner.close(200, "OK".into()).await;
        self.returns.forget(self.inner.id());
    }
}

/// The future of a publish. Dropped, the answer is lost and the message is not.
pub(crate) type Confirmation = Pin<Box<dyn Future<Output = Result<Answer, Fault>> + Send>>;

/// What a broker says to a published message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// It is the broker's now.
    Confirmed,
    /// No queue takes it.
    Unroutable,
    /// The queue does not take it, now or ever.
    Refused,
}

/// A queue that is being read.
#[derive(Debug)]
pub(crate) struct Consumer {
    inner: lapin::Consumer,
}

/// A message with its place in the channel.
#[derive(Debug)]
pub(crate) struct Delivered {
    pub(crate) tag: u64,
    pub(crate) message: Received,
}

impl Consumer {
    /// Polls for the next delivery. Returns `None` once the consumer is cancelled, by us or by the
    /// broker, as happens when the queue is deleted.
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Delivered, Fault>>> {
        let delivery = ready!(self.inner.poll_next_unpin(cx));
        Poll::Ready(delivery.map(|delivery| delivery.map(Delivered::new).map_err(failed)))
    }
}

impl Delivered {
    fn new(delivery: lapin::message::Delivery) -> Self {
        Self {
            tag: delivery.delivery_tag,
            message: Received {
                exchange: delivery.exchange.as_str().into(),
                routing_key: delivery.routing_key.as_str().into(),
                redelivered: delivery.redelivered,
                properties: from_properties(&delivery.properties),
                payload: delivery.data.into(),
            },
        }
    }
}
