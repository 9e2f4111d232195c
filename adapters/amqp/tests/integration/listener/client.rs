//! A frame-level AMQP 1.0 client.

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use weida_amqp::amqp10::codec::{
    Attach, Begin, Decoded, DeliveryState, Detach, Disposition, Flow, FrameKind, Message, Open,
    Performative, ProtocolHeader, Role, SaslCode, SaslFrame, Section, Source, Target, Transfer,
    decode_frame,
};

use crate::listener::harness::TIMEOUT;

pub(crate) struct Client {
    stream: TcpStream,
    input: BytesMut,
    /// Frames that arrived while the test waited for another one.
    buffered: VecDeque<(Performative, Bytes)>,
    next_delivery_id: u32,
}

impl Client {
    /// Connects without SASL, and begins one session.
    pub(crate) async fn connect(addr: SocketAddr) -> Self {
        Self::try_connect(addr).await.unwrap()
    }

    /// Like [`connect`](Self::connect), but returns the condition of a refusal.
    pub(crate) async fn try_connect(addr: SocketAddr) -> Result<Self, Box<str>> {
        let mut client = Self::dial(addr).await;
        client.write(ProtocolHeader::Amqp.as_bytes()).await;
        client.open().await?;
        Ok(client)
    }

    /// Like [`connect`](Self::connect), but with a small receive buffer.
    pub(crate) async fn connect_with_small_buffer(addr: SocketAddr) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(16 << 10).unwrap();
        let mut client = Self::from_stream(socket.connect(addr).await.unwrap());
        client.write(ProtocolHeader::Amqp.as_bytes()).await;
        client.open().await.unwrap();
        client
    }

    pub(crate) async fn dial(addr: SocketAddr) -> Self {
        Self::from_stream(TcpStream::connect(addr).await.unwrap())
    }

    fn from_stream(stream: TcpStream) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            buffered: VecDeque::new(),
            next_delivery_id: 0,
        }
    }

    /// Logs in with `PLAIN`, and returns the SASL outcome.
    pub(crate) async fn login(addr: SocketAddr, response: &[u8]) -> (Self, Option<SaslCode>) {
        let mut client = Self::dial(addr).await;
        client.write(ProtocolHeader::Sasl.as_bytes()).await;
        let mut init = BytesMut::new();
        SaslFrame::Init {
            mechanism: "PLAIN".into(),
            response: Some(Bytes::copy_from_slice(response)),
        }
        .encode(&mut init);
        client.write(&init).await;
        client.header().await;
        loop {
            match client.frame().await {
                Some((FrameKind::Sasl, body)) => {
                    if let SaslFrame::Outcome(code) = SaslFrame::decode(&body).unwrap() {
                        return (client, Some(code));
                    }
                }
                _ => return (client, None),
            }
        }
    }

    /// Logs in and opens the connection. Returns the error condition if the listener closes it.
    pub(crate) async fn connect_as(addr: SocketAddr, response: &[u8]) -> Result<Self, Box<str>> {
        let (mut client, code) = Self::login(addr, response).await;
        assert_eq!(code, Some(SaslCode::Ok));
        client.write(ProtocolHeader::Amqp.as_bytes()).await;
        client.open().await.map(|()| client)
    }

    async fn open(&mut self) -> Result<(), Box<str>> {
        self.header().await;
        self.send_frame(Performative::Open(Open::new("test"))).await;
        self.send_frame(Performative::Begin(Begin {
            remote_channel: None,
            next_outgoing_id: 0,
            incoming_window: 10_000,
            outgoing_window: 10_000,
            handle_max: 100,
        }))
        .await;
        let response =
            self.wait(|frame| matches!(frame, Performative::Begin(_) | Performative::Close(_)));
        match response.await.unwrap() {
            (Performative::Close(error), _) => Err(error.unwrap().condition),
            _ => Ok(()),
        }
    }

    async fn header(&mut self) {
        while self.input.len() < 8 {
            assert!(self.read().await, "expected a protocol header");
        }
        let _: BytesMut = self.input.split_to(8);
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        // Some tests write to a connection that the listener has closed.
        let _: std::io::Result<()> = self.stream.write_all(bytes).await;
    }

    pub(crate) async fn send_frame(&mut self, performative: Performative) {
        self.send_frame_with(performative, &[]).await;
    }

    async fn send_frame_with(&mut self, performative: Performative, payload: &[u8]) {
        let mut frame = BytesMut::new();
        performative.encode(0, payload, &mut frame);
        self.write(&frame).await;
    }

    async fn read(&mut self) -> bool {
        let read = timeout(TIMEOUT, self.stream.read_buf(&mut self.input)).await;
        matches!(read.expect("timed out waiting for a frame"), Ok(1..))
    }

    async fn frame(&mut self) -> Option<(FrameKind, Bytes)> {
        loop {
            match decode_frame(&mut self.input, usize::MAX).unwrap() {
                Decoded::Frame(frame) => return Some((frame.kind, frame.body)),
                Decoded::Incomplete(_) => {
                    if !self.read().await {
                        return None;
                    }
                }
            }
        }
    }

    /// Returns the next performative that matches, and buffers the others. Returns `None` if the
    /// connection ends.
    pub(crate) async fn wait(
        &mut self,
        predicate: impl Fn(&Performative) -> bool,
    ) -> Option<(Performative, Bytes)> {
        if let Some(index) = self.buffered.iter().position(|(frame, _)| predicate(frame)) {
            return self.buffered.remove(index);
        }
        loop {
            let (_, body) = self.frame().await?;
            if body.is_empty() {
                continue;
            }
            let (performative, payload) = Performative::decode(&body).unwrap();
            if predicate(&performative) {
                return Some((performative, payload));
            }
            self.buffered.push_back((performative, payload));
        }
    }

    /// Waits until the listener closes the socket, without parsing its output.
    pub(crate) async fn wait_for_eof(&mut self) -> bool {
        while self.read().await {}
        true
    }

    /// Waits until the listener closes the connection.
    pub(crate) async fn wait_for_disconnect(&mut self) -> bool {
        self.wait(|_| false).await.is_none()
    }

    /// Attaches a link. Returns the error condition if it is refused.
    pub(crate) async fn attach(&mut self, attach: Attach) -> Result<Attach, Box<str>> {
        let handle = attach.handle;
        self.send_frame(Performative::Attach(Box::new(attach)))
            .await;
        let response = self
            .wait(|frame| matches!(frame, Performative::Attach(_)))
            .await;
        let Some((Performative::Attach(response), _)) = response else {
            panic!("expected attach");
        };
        let refused = match response.role {
            Role::Receiver => response.target.is_none(),
            Role::Sender => response.source.is_none(),
        };
        if !refused {
            return Ok(*response);
        }
        let detached = self
            .wait(|frame| matches!(frame, Performative::Detach(frame) if frame.handle == handle));
        let Some((Performative::Detach(detach), _)) = detached.await else {
            panic!("no detach");
        };
        assert!(detach.closed);
        Err(detach.error.unwrap().condition)
    }

    pub(crate) async fn sender(&mut self, handle: u32, address: &str) -> Result<Attach, Box<str>> {
        self.attach(Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some(address))),
            ..Attach::new(&format!("s{handle}"), handle, Role::Sender)
        })
        .await
    }

    /// Attaches a receiving link and grants `credit`.
    pub(crate) async fn receiver(
        &mut self,
        handle: u32,
        address: &str,
        credit: u32,
    ) -> Result<Attach, Box<str>> {
        let source = Source {
            address: Some(address.into()),
            ..Source::default()
        };
        let attached = self.receiver_of(handle, source).await?;
        self.grant_credit(handle, credit).await;
        Ok(attached)
    }

    pub(crate) async fn receiver_of(
        &mut self,
        handle: u32,
        source: Source,
    ) -> Result<Attach, Box<str>> {
        self.attach(Attach {
            source: Some(source),
            target: Some(Target::node(None)),
            ..Attach::new(&format!("r{handle}"), handle, Role::Receiver)
        })
        .await
    }

    pub(crate) async fn grant_credit(&mut self, handle: u32, credit: u32) {
        self.send_frame(Performative::Flow(Flow {
            next_incoming_id: Some(0),
            incoming_window: 10_000,
            outgoing_window: 10_000,
            handle: Some(handle),
            delivery_count: Some(0),
            link_credit: Some(credit),
            ..Flow::default()
        }))
        .await;
    }

    /// Sends a message and returns its delivery ID.
    pub(crate) async fn send(&mut self, handle: u32, message: &Message) -> u32 {
        let mut encoded = BytesMut::new();
        message.encode(&mut encoded);
        let id = self.next_delivery_id;
        self.next_delivery_id += 1;
        let transfer = Transfer {
            handle,
            delivery_id: Some(id),
            delivery_tag: Some(Bytes::copy_from_slice(&id.to_be_bytes())),
            ..Transfer::default()
        };
        self.send_frame_with(Performative::Transfer(transfer), &encoded)
            .await;
        id
    }

    /// Sends `frames` frames of 32 KiB as one message, and returns its delivery ID.
    pub(crate) async fn send_large(&mut self, handle: u32, frames: usize) -> u32 {
        let id = self.next_delivery_id;
        self.next_delivery_id += 1;
        for remaining in (0..frames).rev() {
            let transfer = Transfer {
                handle,
                delivery_id: Some(id),
                delivery_tag: Some(Bytes::copy_from_slice(&id.to_be_bytes())),
                more: remaining > 0,
                ..Transfer::default()
            };
            self.send_frame_with(Performative::Transfer(transfer), &vec![0; 32 << 10])
                .await;
        }
        id
    }

    /// Sends pre-settled messages, `detach` and `close` in one write.
    pub(crate) async fn send_and_close(&mut self, handle: u32, messages: &[Message]) {
        let mut frames = BytesMut::new();
        for (id, message) in (0..).zip(messages) {
            let mut encoded = BytesMut::new();
            message.encode(&mut encoded);
            let transfer = Transfer {
                handle,
                delivery_id: Some(id),
                delivery_tag: Some(Bytes::from_static(b"t")),
                settled: Some(true),
                ..Transfer::default()
            };
            Performative::Transfer(transfer).encode(0, &encoded, &mut frames);
        }
        let detach = Detach {
            handle,
            closed: true,
            error: None,
        };
        Performative::Detach(detach).encode(0, &[], &mut frames);
        Performative::Close(None).encode(0, &[], &mut frames);
        self.write(&frames).await;
    }

    /// Waits for the outcome of a delivery.
    pub(crate) async fn outcome(&mut self, id: u32) -> DeliveryState {
        let is_disposition = |frame: &Performative| match frame {
            Performative::Disposition(frame) => {
                frame.role == Role::Receiver
                    && (frame.first..=frame.last.unwrap_or(frame.first)).contains(&id)
            }
            _ => false,
        };
        match self.wait(is_disposition).await {
            Some((Performative::Disposition(frame), _)) => frame.state.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// Returns the next message and its delivery ID.
    pub(crate) async fn receive(&mut self) -> (u32, Message) {
        let transfer = self
            .wait(|frame| matches!(frame, Performative::Transfer(_)))
            .await;
        let Some((Performative::Transfer(first), payload)) = transfer else {
            panic!("no message");
        };
        let mut encoded = BytesMut::from(&payload[..]);
        let mut more = first.more;
        while more {
            let next = self.wait(|frame| matches!(frame, Performative::Transfer(_)));
            let Some((Performative::Transfer(next), payload)) = next.await else {
                panic!("the message is incomplete");
            };
            assert_eq!(next.handle, first.handle);
            encoded.extend_from_slice(&payload);
            more = next.more;
        }
        let message = Message::decode(&encoded.freeze()).unwrap();
        (first.delivery_id.unwrap(), message)
    }

    /// Sends `attach` and a closing `detach` in one write.
    pub(crate) async fn attach_and_close(&mut self, attach: Attach) {
        self.write(&attach_and_close(attach)).await;
        let is_detach = |frame: &Performative| matches!(frame, Performative::Detach(_));
        assert!(self.wait(is_detach).await.is_some());
    }

    /// Sends `attach`, a closing `detach` and `close` in one write.
    pub(crate) async fn attach_close_and_disconnect(&mut self, attach: Attach) {
        let mut frames = attach_and_close(attach);
        Performative::Close(None).encode(0, &[], &mut frames);
        self.write(&frames).await;
    }

    /// Detaches a link, permanently if `closed` is set.
    pub(crate) async fn detach(&mut self, handle: u32, closed: bool) {
        let error = None;
        let detach = Detach {
            handle,
            closed,
            error,
        };
        self.send_frame(Performative::Detach(detach)).await;
        let is_detach = |frame: &Performative| match frame {
            Performative::Detach(detach) => detach.handle == handle,
            _ => false,
        };
        assert!(self.wait(is_detach).await.is_some());
    }

    /// Drains a link with `credit`. Returns the tag, the `resume` flag and the payload of each
    /// transfer.
    pub(crate) async fn drain(&mut self, handle: u32, credit: u32) -> Vec<(Bytes, bool, Bytes)> {
        self.send_frame(Performative::Flow(Flow {
            next_incoming_id: Some(0),
            incoming_window: 10_000,
            outgoing_window: 10_000,
            handle: Some(handle),
            delivery_count: Some(0),
            link_credit: Some(credit),
            drain: true,
            ..Flow::default()
        }))
        .await;
        let mut transfers = Vec::new();
        loop {
            let next = self.wait(|frame| match frame {
                Performative::Transfer(_) => true,
                Performative::Flow(flow) => flow.link_credit == Some(0),
                _ => false,
            });
            match next.await {
                Some((Performative::Transfer(frame), part)) => {
                    let payload = if part.is_empty() {
                        Bytes::new()
                    } else {
                        Bytes::copy_from_slice(payload(&Message::decode(&part).unwrap()))
                    };
                    transfers.push((frame.delivery_tag.unwrap(), frame.resume, payload));
                }
                Some(_) => return transfers,
                None => panic!("the connection was closed"),
            }
        }
    }

    pub(crate) async fn settle(&mut self, id: u32, state: DeliveryState) {
        self.send_frame(Performative::Disposition(Disposition {
            role: Role::Receiver,
            first: id,
            last: None,
            settled: true,
            state: Some(state),
        }))
        .await;
    }
}

/// Encodes `attach` and a closing `detach`.
fn attach_and_close(attach: Attach) -> BytesMut {
    let detach = Detach {
        handle: attach.handle,
        closed: true,
        error: None,
    };
    let mut frames = BytesMut::new();
    Performative::Attach(Box::new(attach)).encode(0, &[], &mut frames);
    Performative::Detach(detach).encode(0, &[], &mut frames);
    frames
}

pub(crate) fn message(subject: &str, payload: &str) -> Message {
    let mut message = Message {
        body: vec![Section::Data(Bytes::copy_from_slice(payload.as_bytes()))],
        ..Message::default()
    };
    message.properties.subject = Some(subject.into());
    message
}

pub(crate) fn payload(message: &Message) -> &[u8] {
    match &*message.body {
        [Section::Data(bytes)] => bytes,
        other => panic!("{other:?}"),
    }
}
