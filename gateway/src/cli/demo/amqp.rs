//! A minimal AMQP 1.0 client for the demo: one connection with one sending link.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};
use weida_amqp::amqp10::codec::{
    Attach, Begin, DecodeError, Decoded, Flow, FrameError, Message, Open, Performative,
    ProtocolHeader, Role, Section, Source, Target, Transfer, decode_frame, encode_empty,
};

const HANDLE: u32 = 0;
/// The session window.
const WINDOW: u32 = 100;
/// The largest frame that is read.
const FRAME_BYTES: usize = 1 << 20;
/// The heartbeat interval, unless the server asks for a shorter one.
const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// One connection with its link.
pub(super) struct Link {
    stream: TcpStream,
    input: BytesMut,
    /// Encoded frames that are not written yet.
    output: BytesMut,
    last_sent: Instant,
    /// Maximum interval between two outgoing frames. The server closes an idle connection (AMQP 1.0
    /// §2.4.5).
    heartbeat: Duration,
    delivery_count: u32,
    /// How many more messages a sender may send.
    credit: u32,
}

/// A connection error.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("AMQP connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("the gateway closed the AMQP connection")]
    Closed,
    #[error("invalid AMQP frame from the gateway: {0}")]
    Frame(#[from] FrameError),
    #[error("invalid AMQP frame from the gateway: {0}")]
    Decode(#[from] DecodeError),
    #[error("the gateway closed the AMQP link: {0}")]
    Rejected(String),
}

impl Link {
    /// Attaches a link that sends to `address`.
    pub(super) async fn sender(server: SocketAddr, id: &str, address: &str) -> Result<Self, Error> {
        let attach = Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some(address))),
            initial_delivery_count: Some(0),
            ..Attach::new("demo-to", HANDLE, Role::Sender)
        };
        Self::connect(server, id, attach).await
    }

    async fn connect(server: SocketAddr, id: &str, attach: Attach) -> Result<Self, Error> {
        let mut link = Self {
            stream: TcpStream::connect(server).await?,
            input: BytesMut::new(),
            output: BytesMut::new(),
            last_sent: Instant::now(),
            heartbeat: DEFAULT_HEARTBEAT_INTERVAL,
            delivery_count: 0,
            credit: 0,
        };
        link.stream
            .write_all(ProtocolHeader::Amqp.as_bytes())
            .await?;
        while ProtocolHeader::take(&mut link.input)?.is_none() {
            link.read().await?;
        }
        link.write(&Performative::Open(Open::new(id)), &[]).await?;
        let begin = Begin {
            remote_channel: None,
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: HANDLE,
        };
        link.write(&Performative::Begin(begin), &[]).await?;
        link.write(&Performative::Attach(Box::new(attach)), &[])
            .await?;
        loop {
            match link.next().await? {
                Performative::Open(open) => {
                    if let Some(millis @ 1..) = open.idle_timeout_millis {
                        link.heartbeat = DEFAULT_HEARTBEAT_INTERVAL
                            .min(Duration::from_millis(millis.into()) / 2);
                    }
                }
                // A rejected link lacks its source or target, and a detach follows.
                Performative::Attach(attach)
                    if attach.source.is_some() && attach.target.is_some() =>
                {
                    return Ok(link);
                }
                _ => {}
            }
        }
    }

    /// Waits for link credit and sends a pre-settled message.
    pub(super) async fn send(&mut self, subject: &str, payload: &str) -> Result<(), Error> {
        while self.credit == 0 {
            self.next().await?;
        }
        let mut message = Message {
            body: vec![Section::Data(Bytes::copy_from_slice(payload.as_bytes()))],
            ..Message::default()
        };
        message.properties.subject = Some(subject.into());
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        let transfer = Transfer {
            handle: HANDLE,
            delivery_id: Some(self.delivery_count),
            delivery_tag: Some(Bytes::copy_from_slice(&self.delivery_count.to_be_bytes())),
            settled: Some(true),
            ..Transfer::default()
        };
        self.delivery_count = self.delivery_count.wrapping_add(1);
        self.credit -= 1;
        self.write(&Performative::Transfer(transfer), &bytes).await
    }

    /// Keeps an otherwise unused connection alive until it fails. Cancel safe.
    pub(super) async fn keep_alive(&mut self) -> Result<Infallible, Error> {
        loop {
            self.next().await?;
        }
    }

    async fn write(&mut self, performative: &Performative, payload: &[u8]) -> Result<(), Error> {
        performative.encode(0, payload, &mut self.output);
        self.flush().await
    }

    async fn flush(&mut self) -> Result<(), Error> {
        self.last_sent = Instant::now();
        Ok(self.stream.write_all_buf(&mut self.output).await?)
    }

    /// Reads the next performative and applies link credit. Cancel safe.
    async fn next(&mut self) -> Result<Performative, Error> {
        loop {
            match decode_frame(&mut self.input, FRAME_BYTES)? {
                // A heartbeat.
                Decoded::Frame(frame) if frame.body.is_empty() => {}
                Decoded::Frame(frame) => {
                    let (performative, _payload) = Performative::decode(&frame.body)?;
                    let error = match &performative {
                        Performative::Detach(detach) => &detach.error,
                        Performative::End(error) | Performative::Close(error) => error,
                        Performative::Flow(flow) => {
                            self.update_credit(flow);
                            return Ok(performative);
                        }
                        _ => return Ok(performative),
                    };
                    let error = error.as_ref().map(|error| error.condition.to_string());
                    return Err(error.map_or(Error::Closed, Error::Rejected));
                }
                Decoded::Incomplete(_) => self.read().await?,
            }
        }
    }

    /// Applies the link credit in a flow frame (AMQP 1.0 §2.6.7). A session-level flow frame has no
    /// link credit.
    fn update_credit(&mut self, flow: &Flow) {
        if let Some(credit) = flow.link_credit {
            let in_flight = self
                .delivery_count
                .wrapping_sub(flow.delivery_count.unwrap_or(0));
            self.credit = credit.saturating_sub(in_flight);
        }
    }

    /// Reads more input, or sends a heartbeat if one is due first.
    async fn read(&mut self) -> Result<(), Error> {
        tokio::select! {
            read = self.stream.read_buf(&mut self.input) => match read? {
                0 => Err(Error::Closed),
                _ => Ok(()),
            },
            () = sleep_until(self.last_sent + self.heartbeat) => {
                encode_empty(&mut self.output);
                self.flush().await
            }
        }
    }
}
