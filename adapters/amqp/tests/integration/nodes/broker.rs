//! A scripted broker on top of the connection state machine.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::codec::{
    Attach, DeliveryState, ErrorBody, Message, SaslCode, Section, Source, Target, Value,
};
use weida_amqp::amqp10::state::{
    Connection, ConnectionLimits, Delivery, Event, LinkId, LinkParams,
};
use weida_net::BrokerUrl;

use crate::nodes::harness::TIMEOUT;

pub(crate) struct Broker(TcpListener);

impl Broker {
    pub(crate) async fn start() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    pub(crate) fn addr(&self) -> BrokerUrl {
        let addr = self.0.local_addr().unwrap();
        weida_amqp::URLS.parse(&format!("amqp://{addr}")).unwrap()
    }

    /// Accepts the next TCP connection, without a handshake.
    pub(crate) async fn accept_tcp(&self) -> TcpStream {
        let accepted = timeout(TIMEOUT, self.0.accept()).await;
        let (stream, _) = accepted
            .expect("timed out waiting for a connection")
            .unwrap();
        stream.set_nodelay(true).unwrap();
        stream
    }

    /// Accepts and opens the next connection.
    pub(crate) async fn accept(&self) -> Peer {
        self.accept_with(SaslCode::Ok).await
    }

    /// Accepts the next connection, and responds to its login with `code`.
    pub(crate) async fn accept_with(&self, code: SaslCode) -> Peer {
        let limits = ConnectionLimits {
            mechanisms: vec!["ANONYMOUS".into(), "PLAIN".into()],
            ..ConnectionLimits::default()
        };
        let mut peer = Peer {
            stream: self.accept_tcp().await,
            input: BytesMut::new(),
            machine: Connection::new(limits, Instant::now()),
        };
        let login = peer.event().await;
        assert!(matches!(login, Event::Login { .. }), "{login:?}");
        peer.machine.finish_login(code);
        if code == SaslCode::Ok {
            let opened = peer.event().await;
            assert!(matches!(opened, Event::Opened(_)), "{opened:?}");
        }
        peer.flush().await;
        peer
    }
}

/// One connection of the client.
pub(crate) struct Peer {
    stream: TcpStream,
    input: BytesMut,
    pub(crate) machine: Connection,
}

impl Peer {
    /// Returns the next event from the client.
    pub(crate) async fn event(&mut self) -> Event {
        self.next().await.expect("the client is connected")
    }

    /// Returns the next event, or `None` if the client has disconnected.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        loop {
            let now = Instant::now();
            if let Some(event) = self.machine.receive(&mut self.input, now).unwrap() {
                return Some(event);
            }
            // The client may have disconnected already.
            let out = self.machine.output().split();
            self.stream.write_all(&out).await.ok()?;
            let read = timeout(TIMEOUT, self.stream.read_buf(&mut self.input)).await;
            read.expect("timed out waiting for an event")
                .ok()
                .filter(|count| *count > 0)?;
        }
    }

    pub(crate) async fn flush(&mut self) {
        let out = self.machine.output().split();
        self.stream.write_all(&out).await.unwrap();
    }

    /// Waits for the client's next `attach`.
    pub(crate) async fn next_attach(&mut self) -> (LinkId, Box<Attach>) {
        loop {
            match self.event().await {
                Event::Attached(link, attach) => return (link, attach),
                Event::Credit(_) | Event::Detached(_) => {}
                event => panic!("no link: {event:?}"),
            }
        }
    }

    /// Waits for the client's next `attach`, and accepts it.
    pub(crate) async fn accept_next_link(&mut self) -> (LinkId, Box<Attach>) {
        let (link, attach) = self.next_attach().await;
        self.accept(link, &attach).await;
        (link, attach)
    }

    pub(crate) async fn accept(&mut self, link: LinkId, attach: &Attach) {
        let source = attach.source.clone().unwrap_or_default();
        let address = if source.dynamic {
            Some("made/for-answers".into())
        } else {
            source.address
        };
        self.machine.accept(
            link,
            LinkParams {
                source: Some(Source { address, ..source }),
                target: Some(attach.target.clone().unwrap_or_else(|| Target::node(None))),
                max_message_bytes: 1 << 20,
                credit: 10,
                snd_settle_mode: attach.snd_settle_mode,
            },
        );
        self.flush().await;
    }

    pub(crate) async fn refuse(&mut self, link: LinkId, error: ErrorBody) {
        self.machine.refuse(link, error);
        self.flush().await;
    }

    /// Sends a message as soon as the link has credit.
    pub(crate) async fn send(&mut self, link: LinkId, message: &Message) -> u32 {
        let mut encoded = BytesMut::new();
        message.encode(&mut encoded);
        self.send_bytes(link, encoded.freeze()).await
    }

    pub(crate) async fn send_bytes(&mut self, link: LinkId, bytes: Bytes) -> u32 {
        while self.machine.credit(link) == 0 {
            let credit = self.event().await;
            assert!(matches!(credit, Event::Credit(_)), "{credit:?}");
        }
        let sent = self.machine.send(link, bytes, false);
        self.flush().await;
        sent.unwrap()
    }

    /// Waits for the client's outcome of a delivery.
    pub(crate) async fn outcome(&mut self, id: u32) -> DeliveryState {
        loop {
            match self.event().await {
                Event::Settled(_, settled, state) if settled == id => return state.unwrap(),
                Event::Credit(_) => {}
                event => panic!("no outcome: {event:?}"),
            }
        }
    }

    /// Waits until the client has withdrawn the link's credit.
    pub(crate) async fn wait_for_credit_withdrawal(&mut self, link: LinkId) {
        while self.machine.credit(link) > 0 {
            let event = self.event().await;
            assert!(matches!(event, Event::Credit(_)), "{event:?}");
        }
    }

    /// Returns the client's next message.
    pub(crate) async fn next_delivery(&mut self) -> (LinkId, Delivery, Message) {
        loop {
            match self.event().await {
                Event::Delivered(link, delivery) => {
                    let message = Message::decode(&delivery.message).unwrap();
                    return (link, delivery, message);
                }
                Event::Credit(_) | Event::Settled(..) => {}
                event => panic!("no message: {event:?}"),
            }
        }
    }

    pub(crate) async fn settle(&mut self, link: LinkId, delivery: &Delivery, state: DeliveryState) {
        self.machine.settle(link, delivery, state);
        self.flush().await;
    }
}

pub(crate) fn message(subject: &str, payload: &str) -> Message {
    let mut message = Message {
        body: vec![Section::Data(Bytes::copy_from_slice(payload.as_bytes()))],
        ..Message::default()
    };
    message.header.first_acquirer = true;
    message.properties.subject = Some(subject.into());
    message
}

pub(crate) fn payload(message: &Message) -> &[u8] {
    match &*message.body {
        [Section::Data(bytes)] => bytes,
        body => panic!("{body:?}"),
    }
}

pub(crate) const LOCK: Duration = Duration::from_millis(1500);

/// Returns a message that is locked for [`LOCK`], as by Azure Service Bus.
pub(crate) fn locked_message() -> Message {
    let until = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + LOCK;
    let until = Value::Timestamp(until.as_millis().try_into().unwrap());
    Message {
        message_annotations: Value::Map(vec![(Value::Symbol("x-opt-locked-until".into()), until)]),
        ..message("a", "1")
    }
}
