use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use weida_engine::config::{Count, Limits};
use weida_testkit::TIMEOUT;

use super::*;

const INPUT: &str = "PROXY TCP4 192.0.2.7 127.0.0.1 50000 80\r\nhello";

struct Listener {
    admission: Arc<Admission>,
    security: Security,
    has_proxy: bool,
    stop: CancellationToken,
    /// The cause and the IP address of each refusal.
    refusals: Mutex<Vec<String>>,
}

impl Entrance for Listener {
    fn name(&self) -> &str {
        "in"
    }

    fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    fn security(&self) -> &Security {
        &self.security
    }

    fn record_refusal(&self, cause: RefusedCause, rejection: &Rejection) {
        let address: SocketAddr = rejection.address.as_ref().unwrap().parse().unwrap();
        let refusal = format!("{} {}", cause.as_str(), address.ip());
        self.refusals.lock().push(refusal);
    }

    fn is_proxy(&self, _: IpAddr) -> bool {
        self.has_proxy
    }
}

impl Listener {
    fn behind_proxy(limits: &Limits) -> Self {
        Self {
            admission: Admission::new(limits, 10),
            security: Security::default(),
            has_proxy: true,
            stop: CancellationToken::new(),
            refusals: Mutex::default(),
        }
    }

    /// Admits a client that sends `parts` with a pause after each, and then closes its half.
    async fn receive(&self, parts: &[&str]) -> Result<Client<BoundedSocket>, EntranceError> {
        let (mut sender, socket, peer) = connect().await;
        let send = async move {
            for part in parts {
                sender.write_all(part.as_bytes()).await.unwrap();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::join!(self.admit_within(socket, peer, TIMEOUT), send).0
    }

    async fn admit_within(
        &self,
        socket: BoundedSocket,
        peer: SocketAddr,
        time: Duration,
    ) -> Result<Client<BoundedSocket>, EntranceError> {
        let deadline = Deadline {
            at: Instant::now() + time,
            stop: &self.stop,
        };
        self.admit(socket, peer, deadline, |socket| socket).await
    }
}

async fn connect() -> (TcpStream, BoundedSocket, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let sender = TcpStream::connect(address).await.unwrap();
    let (socket, peer) = listener.accept().await.unwrap();
    (sender, BoundedSocket::without_limits(socket), peer)
}

/// Returns the client's IP address, and the bytes that are left for the protocol.
async fn address_and_input(mut client: Client<BoundedSocket>) -> [String; 2] {
    let mut input = String::new();
    client.stream.read_to_string(&mut input).await.unwrap();
    [client.address.ip().to_string(), input]
}

#[tokio::test]
async fn only_the_proxy_header_is_consumed_however_it_is_split() {
    for split in 0..INPUT.len() {
        let listener = Listener::behind_proxy(&Limits::default());
        let client = listener.receive(&[&INPUT[..split], &INPUT[split..]]).await;
        let seen = address_and_input(client.unwrap()).await;
        assert_eq!(seen, ["192.0.2.7", "hello"], "{split}");
    }
}

#[tokio::test]
async fn header_of_a_peer_that_is_no_proxy_is_not_read() {
    let mut listener = Listener::behind_proxy(&Limits::default());
    listener.has_proxy = false;
    let client = listener.receive(&[INPUT]).await.unwrap();
    assert_eq!(address_and_input(client).await, ["127.0.0.1", INPUT]);
}

#[tokio::test]
async fn health_check_is_no_refusal() {
    let listener = Listener::behind_proxy(&Limits::default());
    for input in ["", INPUT.trim_end_matches("hello")] {
        let error = listener.receive(&[input]).await.unwrap_err();
        assert!(matches!(error, EntranceError::Silent), "{error}");
    }
    assert!(listener.refusals.lock().is_empty());
}

#[tokio::test]
async fn each_refusal_is_recorded_once_with_the_address_known_by_then() {
    let listener = Listener::behind_proxy(&Limits {
        max_connections_per_ip: Some(Count::new(1)),
        ..Limits::default()
    });
    let first = listener.receive(&[INPUT]).await.unwrap();
    first.permit.logged_in(true);
    let error = listener.receive(&[INPUT]).await.unwrap_err();
    assert!(matches!(error, EntranceError::OverLimit(..)), "{error}");

    let error = listener.receive(&["GET / HTTP/1.1\r\n\r\n"]).await;
    assert!(matches!(error, Err(EntranceError::NoProxyHeader)));

    let (_sender, socket, peer) = connect().await;
    let error = listener.admit_within(socket, peer, Duration::ZERO).await;
    assert!(matches!(error, Err(EntranceError::TimedOut)));

    let expected = [
        "limit 192.0.2.7",
        "malformed 127.0.0.1",
        "malformed 127.0.0.1",
    ];
    assert_eq!(*listener.refusals.lock(), expected);
}

#[tokio::test]
async fn client_that_gets_no_turn_is_refused_at_a_limit() {
    let mut listener = Listener::behind_proxy(&Limits {
        max_handshakes: Count::new(1),
        ..Limits::default()
    });
    listener.has_proxy = false;
    let first = listener.receive(&["hello"]).await.unwrap();
    // A key exchange keeps the first client's place for longer than this test takes.
    first.permit.exchange_keys(ready(())).await;
    let (mut sender, socket, peer) = connect().await;
    sender.write_all(b"hello").await.unwrap();
    socket.readable().await.unwrap();
    let error = listener.admit_within(socket, peer, Duration::ZERO).await;
    assert!(matches!(error, Err(EntranceError::NoTurn)));
    assert_eq!(*listener.refusals.lock(), ["limit 127.0.0.1"]);
}
