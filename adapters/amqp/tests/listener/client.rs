//! A client that speaks frames and waits for answers.

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use weida_amqp::amqp10::codec::{
    Attach, Begin, Close, Decoded, DeliveryState, Detach, Disposition, Flow, FrameKind, Header,
    Message, Open, Performative, Role, SaslCode, SaslFrame, Section, Source, Target, Transfer,
    decode_frame,
};

use crate::world::PATIENCE;

pub(crate) struct Client {
    stream: TcpStream,
    input: BytesMut,
    /// What came while something else was waited for.
    heard: VecDeque<(Performative, Bytes)>,
    next: u32,
}

impl Client {
    /// Open without a login, with one session.
    pub(crate) async fn connect(addr: SocketAddr) -> Self {
        let mut client = Self::dial(addr).await;
        client.write(Header::Amqp.as_bytes()).await;
        client.open().await.unwrap();
        client
    }

    /// As [`connect`](Self::connect), with next to no room for what it does not read.
    pub(crate) async fn connect_narrow(addr: SocketAddr) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(16 << 10).unwrap();
        let mut client = Self::over(socket.connect(addr).await.unwrap());
        client.write(Header::Amqp.as_bytes()).await;
        client.open().await.unwrap();
        client
    }

    pub(crate) async fn dial(addr: SocketAddr) -> Self {
        Self::over(TcpStream::connect(addr).await.unwrap())
    }

    fn over(stream: TcpStream) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            heard: VecDeque::new(),
            next: 0,
        }
    }

    /// Logs in, and says how that went.
    pub(crate) async fn login(addr: SocketAddr, response: &[u8]) -> (Self, Option<SaslCode>) {
        let mut client = Self::dial(addr).await;
        client.write(Header::Sasl.as_bytes()).await;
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

    /// Logs in and opens; the condition when there is no room for it.
    pub(crate) async fn connect_as(addr: SocketAddr, response: &[u8]) -> Result<Self, Box<str>> {
        let (mut client, code) = Self::login(addr, response).await;
        assert_eq!(code, Some(SaslCode::Ok));
        client.write(Header::Amqp.as_bytes()).await;
        client.open().await.map(|()| client)
    }

    async fn open(&mut self) -> Result<(), Box<str>> {
        self.header().await;
        self.say(Performative::Open(Open::new("test"))).await;
        self.say(Performative::Begin(Begin {
            remote_channel: None,
            next_outgoing_id: 0,
            incoming_window: 10_000,
            outgoing_window: 10_000,
            handle_max: 100,
        }))
        .await;
        let answer = self.wait(|it| matches!(it, Performative::Begin(_) | Performative::Close(_)));
        match answer.await.unwrap() {
            (Performative::Close(close), _) => Err(close.error.unwrap().condition),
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
        // Whoever threw us out does not read this, and that is what some tests are about.
        let _: std::io::Result<()> = self.stream.write_all(bytes).await;
    }

    pub(crate) async fn say(&mut self, performative: Performative) {
        self.say_with(performative, &[]).await;
    }

    async fn say_with(&mut self, performative: Performative, payload: &[u8]) {
        let mut frame = BytesMut::new();
        performative.encode(0, payload, &mut frame);
        self.write(&frame).await;
    }

    async fn read(&mut self) -> bool {
        let read = timeout(PATIENCE, self.stream.read_buf(&mut self.input)).await;
        matches!(read.expect("timed out waiting for a frame"), Ok(1..))
    }

    async fn frame(&mut self) -> Option<(FrameKind, Bytes)> {
        loop {
            match decode_frame(&mut self.input, usize::MAX).unwrap() {
                Decoded::Frame(frame) => return Some((frame.kind, frame.body)),
                Decoded::More(_) => {
                    if !self.read().await {
                        return None;
                    }
                }
            }
        }
    }

    /// The next performative that is meant; others wait for their turn. `None` when the connection ended.
    pub(crate) async fn wait(
        &mut self,
        wanted: impl Fn(&Performative) -> bool,
    ) -> Option<(Performative, Bytes)> {
        if let Some(at) = self.heard.iter().position(|(it, _)| wanted(it)) {
            return self.heard.remove(at);
        }
        loop {
            let (_, body) = self.frame().await?;
            if body.is_empty() {
                continue;
            }
            let (performative, payload) = Performative::decode(&body).unwrap();
            if wanted(&performative) {
                return Some((performative, payload));
            }
            self.heard.push_back((performative, payload));
        }
    }

    /// True when the other side ends the connection, whatever it says before.
    pub(crate) async fn is_gone(&mut self) -> bool {
        while self.read().await {}
        true
    }

    /// True when the other side ends the connection.
    pub(crate) async fn is_thrown_out(&mut self) -> bool {
        self.wait(|_| false).await.is_none()
    }

    /// Attaches; the condition when it is refused.
    pub(crate) async fn attach(&mut self, attach: Attach) -> Result<Attach, Box<str>> {
        let handle = attach.handle;
        self.say(Performative::Attach(Box::new(attach))).await;
        let answer = self.wait(|it| matches!(it, Performative::Attach(_))).await;
        let Some((Performative::Attach(answer), _)) = answer else {
            panic!("expected attach");
        };
        let refused = match answer.role {
            Role::Receiver => answer.target.is_none(),
            Role::Sender => answer.source.is_none(),
        };
        if !refused {
            return Ok(*answer);
        }
        let gone = self.wait(|it| matches!(it, Performative::Detach(it) if it.handle == handle));
        let Some((Performative::Detach(detach), _)) = gone.await else {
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

    /// A link that takes so many messages from this address.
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
        self.grant(handle, credit).await;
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

    pub(crate) async fn grant(&mut self, handle: u32, credit: u32) {
        self.say(Performative::Flow(Flow {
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

    /// Sends a message and gives its number.
    pub(crate) async fn send(&mut self, handle: u32, message: &Message) -> u32 {
        let mut encoded = BytesMut::new();
        message.encode(&mut encoded);
        let id = self.next;
        self.next += 1;
        let transfer = Transfer {
            handle,
            delivery_id: Some(id),
            delivery_tag: Some(Bytes::copy_from_slice(&id.to_be_bytes())),
            ..Transfer::default()
        };
        self.say_with(Performative::Transfer(transfer), &encoded)
            .await;
        id
    }

    /// Sends messages that it settles itself, and ends link and connection, all in one go.
    pub(crate) async fn send_and_leave(&mut self, handle: u32, messages: &[Message]) {
        let mut all = BytesMut::new();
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
            Performative::Transfer(transfer).encode(0, &encoded, &mut all);
        }
        let detach = Detach {
            handle,
            closed: true,
            error: None,
        };
        Performative::Detach(detach).encode(0, &[], &mut all);
        Performative::Close(Close { error: None }).encode(0, &[], &mut all);
        self.write(&all).await;
    }

    /// What becomes of a message.
    pub(crate) async fn outcome(&mut self, id: u32) -> DeliveryState {
        let about = |it: &Performative| match it {
            Performative::Disposition(it) => {
                it.role == Role::Receiver && (it.first..=it.last.unwrap_or(it.first)).contains(&id)
            }
            _ => false,
        };
        match self.wait(about).await {
            Some((Performative::Disposition(it), _)) => it.state.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// The next message on a link, with its number.
    pub(crate) async fn receive(&mut self) -> (u32, Message) {
        let transfer = self
            .wait(|it| matches!(it, Performative::Transfer(_)))
            .await;
        let Some((Performative::Transfer(first), payload)) = transfer else {
            panic!("no message");
        };
        let (mut whole, mut more) = (BytesMut::from(&payload[..]), first.more);
        while more {
            let next = self.wait(|it| matches!(it, Performative::Transfer(_)));
            let Some((Performative::Transfer(next), payload)) = next.await else {
                panic!("the message is incomplete");
            };
            assert_eq!(next.handle, first.handle);
            whole.extend_from_slice(&payload);
            more = next.more;
        }
        let message = Message::decode(&whole.freeze()).unwrap();
        (first.delivery_id.unwrap(), message)
    }

    /// Asks for a link and ends it, all in one go.
    pub(crate) async fn attach_and_close(&mut self, attach: Attach) {
        self.write(&attach_and_close(attach)).await;
        let answer = |it: &Performative| matches!(it, Performative::Detach(_));
        assert!(self.wait(answer).await.is_some());
    }

    /// The same, and says goodbye with it.
    pub(crate) async fn attach_close_and_leave(&mut self, attach: Attach) {
        let mut all = attach_and_close(attach);
        Performative::Close(Close { error: None }).encode(0, &[], &mut all);
        self.write(&all).await;
    }

    /// Detaches a link; `closed`: for good.
    pub(crate) async fn detach(&mut self, handle: u32, closed: bool) {
        let error = None;
        let detach = Detach {
            handle,
            closed,
            error,
        };
        self.say(Performative::Detach(detach)).await;
        let answer =
            |it: &Performative| matches!(it, Performative::Detach(it) if it.handle == handle);
        assert!(self.wait(answer).await.is_some());
    }

    /// Everything that comes for this credit, until the other side has nothing more: tags, whether they are resumed, and payloads.
    pub(crate) async fn drain(&mut self, handle: u32, credit: u32) -> Vec<(Bytes, bool, Bytes)> {
        self.say(Performative::Flow(Flow {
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
        let mut came = Vec::new();
        loop {
            let next = self.wait(|it| match it {
                Performative::Transfer(_) => true,
                Performative::Flow(flow) => flow.link_credit == Some(0),
                _ => false,
            });
            match next.await {
                Some((Performative::Transfer(it), part)) => {
                    let payload = match part.is_empty() {
                        true => Bytes::new(),
                        false => Bytes::copy_from_slice(payload(&Message::decode(&part).unwrap())),
                    };
                    came.push((it.delivery_tag.unwrap(), it.resume, payload));
                }
                Some(_) => return came,
                None => panic!("the connection was closed"),
            }
        }
    }

    pub(crate) async fn dispose(&mut self, id: u32, state: DeliveryState) {
        self.say(Performative::Disposition(Disposition {
            role: Role::Receiver,
            first: id,
            last: None,
            settled: true,
            state: Some(state),
        }))
        .await;
    }
}

/// The frames that ask for a link and end it.
fn attach_and_close(attach: Attach) -> BytesMut {
    let detach = Detach {
        handle: attach.handle,
        closed: true,
        error: None,
    };
    let mut both = BytesMut::new();
    Performative::Attach(Box::new(attach)).encode(0, &[], &mut both);
    Performative::Detach(detach).encode(0, &[], &mut both);
    both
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
