//! Fixtures that connect a raw peer to the runtime under test, in either role.

use std::any::Any;
use std::net::SocketAddr;

use tokio::sync::{mpsc, oneshot};
use weida_protocol::Hello;

use crate::common::hostile::implementation::{
    self, ErrorVariant, Implementation, ReceiveResult, RequestCommand, TestRequester, Tuning,
};
use crate::common::hostile::raw::{
    DialOptions, HELLO, Raw, RawServer, data, frame, with_step_timeout,
};

/// The role of the runtime under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// A server to which the raw peer connects.
    Server,
    /// A subscriber that connects to the raw peer.
    Client,
}

/// The runtime under test and its role.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Case {
    pub(crate) implementation: Implementation,
    pub(crate) role: Role,
}

/// A connection between a raw peer and the runtime under test.
pub(crate) struct Fixture {
    pub(crate) case: Case,
    pub(crate) raw: Raw,
    arrivals: mpsc::Receiver<ReceiveResult>,
    connected: Option<oneshot::Receiver<Result<(), ErrorVariant>>>,
    others: OtherPeers,
    _guard: Box<dyn Any + Send>,
}

/// How to connect another peer to the same runtime.
enum OtherPeers {
    Dial(SocketAddr),
    Connect(mpsc::Sender<(String, oneshot::Sender<()>)>),
}

impl Fixture {
    /// Connects without sending a HELLO.
    pub(crate) async fn without_hello(case: Case, tuning: &Tuning) -> Self {
        match case.role {
            Role::Server => {
                let server = implementation::serve(case.implementation, tuning).await;
                Self {
                    case,
                    raw: DialOptions::default().dial(server.addr).await.unwrap(),
                    arrivals: server.arrivals,
                    connected: None,
                    others: OtherPeers::Dial(server.addr),
                    _guard: Box::new((server.guard, server.drain)),
                }
            }
            Role::Client => {
                let server = RawServer::bind();
                let subscriber =
                    implementation::subscribe(case.implementation, tuning, server.url("/md"));
                Self {
                    case,
                    raw: server.accept().await.unwrap(),
                    arrivals: subscriber.arrivals,
                    connected: Some(subscriber.connected),
                    others: OtherPeers::Connect(subscriber.more),
                    _guard: Box::new((subscriber.guard, server)),
                }
            }
        }
    }

    /// Connects and exchanges HELLOs.
    pub(crate) async fn connect(case: Case) -> Self {
        Self::connect_with(case, &Tuning::default()).await
    }

    pub(crate) async fn connect_with(case: Case, tuning: &Tuning) -> Self {
        let mut fixture = Self::without_hello(case, tuning).await;
        fixture.exchange_hello().await;
        fixture
    }

    /// Exchanges HELLOs and, for a client, asserts that `connect` succeeded.
    pub(crate) async fn exchange_hello(&mut self) {
        self.raw.exchange_hello().await;
        if let Some(outcome) = self.connect_result().await {
            assert_eq!(outcome, Ok(()));
        }
    }

    /// Connects another, well-behaved peer to the same runtime.
    pub(crate) async fn connect_other_peer(&self) -> Raw {
        let mut connected = None;
        let other_peer = match &self.others {
            OtherPeers::Dial(addr) => DialOptions::default().dial(*addr).await.unwrap(),
            OtherPeers::Connect(more) => {
                let server = RawServer::bind();
                let (done_tx, done_rx) = oneshot::channel();
                more.send((server.url("/md"), done_tx)).await.unwrap();
                connected = Some(done_rx);
                server.accept().await.unwrap()
            }
        };
        // The runtime's HELLO depends on its settings, so it is not checked.
        other_peer.write_stream(HELLO).await;
        other_peer.read_stream().await;
        if let Some(connected) = connected {
            with_step_timeout(connected).await.unwrap();
        }
        other_peer
    }

    /// Asserts that a message from `other_peer` is the next one delivered.
    pub(crate) async fn assert_serves(&mut self, other_peer: &Raw) {
        other_peer
            .write_stream(&self.transfer(b"from another peer"))
            .await;
        assert_eq!(self.next_message().await, Ok(b"from another peer".to_vec()));
        other_peer.assert_open();
    }

    /// Returns the result of `connect` if the runtime is the client.
    pub(crate) async fn connect_result(&mut self) -> Option<Result<(), ErrorVariant>> {
        match self.connected.take() {
            Some(connected) => Some(with_step_timeout(connected).await.unwrap()),
            None => None,
        }
    }

    /// Asserts that `connect` failed with the given error variant, if the runtime is the client.
    ///
    /// alpha.11 always reports `ConnectionLost`.
    pub(crate) async fn assert_connect_failed(&mut self, variant: &str) {
        let variant = match self.case.implementation {
            Implementation::Ours => variant,
            Implementation::Published => "ConnectionLost",
        };
        if let Some(outcome) = self.connect_result().await {
            assert_eq!(outcome, Err(variant.into()));
        }
    }

    /// Returns a path that accepts one-way transfers.
    pub(crate) fn path(&self) -> &'static str {
        match self.case.role {
            Role::Server => "/jobs",
            Role::Client => "/md",
        }
    }

    /// Encodes a valid transfer.
    pub(crate) fn transfer(&self, body: &[u8]) -> Vec<u8> {
        [data(self.path()), body.to_vec()].concat()
    }

    /// Returns the next message delivered to the application.
    pub(crate) async fn next_message(&mut self) -> ReceiveResult {
        let next = async {
            tokio::select! {
                biased;
                arrival = self.arrivals.recv() => arrival.unwrap(),
                closed = self.raw.connection.closed() => panic!("{closed}"),
            }
        };
        with_step_timeout(next).await
    }

    /// Sends `bytes` on a unidirectional stream and asserts that `body` is delivered.
    pub(crate) async fn assert_delivers(&mut self, bytes: &[u8], body: &[u8]) {
        self.raw.write_stream(bytes).await;
        assert_eq!(self.next_message().await, Ok(body.to_vec()));
    }

    /// Asserts that the connection still works and that no other message was delivered.
    ///
    /// Uses several round trips, so that a close caused by earlier input has time to arrive.
    pub(crate) async fn assert_alive(&mut self) {
        for round in [b"still here", b"and still.", b"still now."] {
            let transfer = self.transfer(round);
            self.assert_delivers(&transfer, round).await;
        }
        self.raw.assert_open();
    }

    /// Asserts that no message has been delivered.
    pub(crate) fn assert_nothing_delivered(&mut self) {
        assert!(self.arrivals.try_recv().is_err());
    }
}

/// A raw replier and the requester connected to it.
pub(crate) struct ReplyFixture {
    pub(crate) raw: Raw,
    commands: mpsc::Sender<RequestCommand>,
    _guard: Box<dyn Any + Send>,
}

/// The result of a pending request.
pub(crate) type PendingReply = oneshot::Receiver<Result<Vec<u8>, ErrorVariant>>;

impl ReplyFixture {
    pub(crate) async fn new(implementation: Implementation) -> Self {
        let server = RawServer::bind();
        let TestRequester {
            connected,
            commands,
            guard,
        } = implementation::request(implementation, &Tuning::default(), server.url("/echo"));
        let raw = server.accept().await.unwrap();
        raw.exchange_hello().await;
        assert_eq!(with_step_timeout(connected).await.unwrap(), Ok(()));
        Self {
            raw,
            commands,
            _guard: Box::new((guard, server)),
        }
    }

    /// Starts a request and returns its pending result and the raw reply stream.
    pub(crate) async fn start_request(&self) -> (PendingReply, quinn::SendStream) {
        let (done_tx, pending) = oneshot::channel();
        self.commands
            .send((b"ping".to_vec(), done_tx))
            .await
            .unwrap();
        let (reply, mut request) = self.raw.accept_bi().await;
        let request = with_step_timeout(request.read_to_end(1024)).await.unwrap();
        assert_eq!(request, [data("/echo"), b"ping".to_vec()].concat());
        (pending, reply)
    }

    /// Sends a request, replies with `bytes` and a FIN, and returns the requester's result.
    pub(crate) async fn reply_with(&self, bytes: &[u8]) -> Result<Vec<u8>, ErrorVariant> {
        let (pending, mut reply) = self.start_request().await;
        drop(with_step_timeout(reply.write_all(bytes)).await);
        drop(reply.finish());
        with_step_timeout(pending).await.unwrap()
    }

    /// Asserts that further requests on the connection succeed.
    pub(crate) async fn assert_alive(&self) {
        let good = [reply_frame(), b"pong".to_vec()].concat();
        for _ in 0..2 {
            assert_eq!(self.reply_with(&good).await, Ok(b"pong".to_vec()));
        }
        self.raw.assert_open();
    }
}

/// Encodes the smallest DATA frame that can start a reply.
pub(crate) fn reply_frame() -> Vec<u8> {
    frame(1, &[0xA0])
}

/// Connects with flows (capability 1) and path reports (capability 2) negotiated.
pub(crate) async fn connect_with_capabilities(case: Case) -> Fixture {
    let tuning = Tuning {
        flows_and_reports: true,
        ..Tuning::default()
    };
    let mut fixture = Fixture::without_hello(case, &tuning).await;
    let all = [
        0xA5, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x01, 0x03, 0x82, 0x01, 0x02, 0x04,
        0x80,
    ];
    fixture.raw.write_stream(&frame(0, &all)).await;
    // The REPORT stream may be opened before HELLO, and stays open.
    let runtime_hello = loop {
        let mut stream = with_step_timeout(fixture.raw.connection.accept_uni())
            .await
            .unwrap();
        let mut preamble = [0; 3];
        with_step_timeout(stream.read_exact(&mut preamble))
            .await
            .unwrap();
        if preamble[1] == 0 {
            break with_step_timeout(stream.read_to_end(1024)).await.unwrap();
        }
    };
    if let Some(outcome) = fixture.connect_result().await {
        assert_eq!(outcome, Ok(()));
    }
    fixture.assert_alive().await;
    assert_eq!(Hello::decode(&runtime_hello).unwrap().capabilities, [1, 2]);
    fixture
}
