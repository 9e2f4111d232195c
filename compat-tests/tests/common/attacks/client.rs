//! A client of each listener. None of them reconnects.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;
use weida::{ClientTls, Pusher, Subscriber, TransferMeta, Trust};
use weida_testkit::raw_mqtt::{connect, encode_string, packet};
use weida_testkit::{TIMEOUT, eventually};

use super::amqp;
use super::fixture::Fixture;
use super::listener::{Direction, Listener, Login};
use super::user::Credential;
use super::wire::{Wire, tls_builder};

pub(crate) enum Client {
    Mqtt(Wire),
    /// A connection and the next delivery ID.
    Amqp(Wire, u32),
    Zmq(Wire),
    Pusher(Pusher),
    Subscriber(Subscriber),
    /// A connection and the request that it repeats.
    Http(Wire, String),
}

/// Returns a text that no other call returns, and that is not part of one.
pub(crate) fn unique() -> String {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    format!("x{}x", NEXT.fetch_add(1, Ordering::Relaxed))
}

impl Client {
    /// Logs in, and subscribes if that is the fixture's direction. Returns `None` if the login is
    /// refused.
    pub(crate) async fn connect(fixture: &Fixture, credential: &Credential) -> Option<Self> {
        let login = fixture.login;
        let direction = fixture.direction;
        let tls = (login == Login::Certificate).then_some((&fixture.authority, credential));
        let wire = Wire::connect(fixture.address, tls);
        let user = credential.user;
        let password = credential.password(login);
        match fixture.listener {
            Listener::Mqtt => {
                let login = (login != Login::Certificate).then_some((user, password));
                Self::mqtt(wire.await?, login, direction).await
            }
            Listener::Amqp => {
                let mut wire = wire.await?;
                amqp::log_in(&mut wire, credential, (login, direction), &unique()).await?;
                Some(Self::Amqp(wire, 0))
            }
            Listener::Zmq => Self::zmq(wire.await?, user, password, direction).await,
            Listener::Weida => Self::weida(fixture, credential).await,
            Listener::Http => {
                let basic = BASE64_STANDARD.encode(format!("{user}:{password}"));
                Self::http(wire.await?, "/data", login, &format!("Basic {basic}")).await
            }
            Listener::Admin => {
                let path = "/api/v1/routes/data:resume";
                Self::http(wire.await?, path, login, &format!("Bearer {password}")).await
            }
        }
    }

    pub(crate) async fn mqtt(
        mut wire: Wire,
        login: Option<(&str, &str)>,
        direction: Direction,
    ) -> Option<Self> {
        wire.write(&connect(&unique(), login)).await?;
        (wire.read(4).await? == [0x20, 2, 0, 0]).then_some(())?;
        if direction == Direction::Subscribe {
            let body = [&[0, 1][..], &encode_string("data"), &[0]].concat();
            wire.write(&packet(0x82, &body)).await?;
            wire.read(5).await?;
        }
        Some(Self::Mqtt(wire))
    }

    /// Performs the handshake of ZMTP 3.0 with the PLAIN mechanism.
    async fn zmq(mut wire: Wire, user: &str, password: &str, direction: Direction) -> Option<Self> {
        let mut greeting = b"\xFF\0\0\0\0\0\0\0\0\x7F\x03\0PLAIN".to_vec();
        greeting.resize(64, 0);
        wire.write(&greeting).await?;
        wire.read(64).await?;
        let hello = ["HELLO", user, password].map(|part| with_length(part.as_bytes()));
        let initiate: &[u8] = match direction {
            Direction::Publish => b"\x08INITIATE\x0BSocket-Type\0\0\0\x04PUSH",
            Direction::Subscribe => b"\x08INITIATE\x0BSocket-Type\0\0\0\x03SUB",
        };
        for (command, reply) in [(&*hello.concat(), "WELCOME"), (initiate, "READY")] {
            wire.write(&[vec![4], with_length(command)].concat())
                .await?;
            let size = wire.read(2).await?[1];
            let received = wire.read(size.into()).await?;
            received[1..].starts_with(reply.as_bytes()).then_some(())?;
        }
        if direction == Direction::Subscribe {
            wire.write(&[0, 1, 1]).await?;
        }
        Some(Self::Zmq(wire))
    }

    async fn weida(fixture: &Fixture, credential: &Credential) -> Option<Self> {
        let tls = ClientTls::new(Trust::by_address()).with_identity(credential.identity());
        let url = format!("weida://{}@{}/data", fixture.fingerprint, fixture.address);
        match fixture.direction {
            Direction::Publish => {
                let pusher = fixture.runtime.pusher(tls);
                pusher.connect(&url).await.ok()?;
                Some(Self::Pusher(pusher))
            }
            Direction::Subscribe => {
                let subscriber = fixture.runtime.subscriber(tls);
                subscriber.subscribe("#").await.unwrap();
                subscriber.connect(&url).await.ok()?;
                Some(Self::Subscriber(subscriber))
            }
        }
    }

    async fn http(mut wire: Wire, path: &str, login: Login, authorization: &str) -> Option<Self> {
        let authorization = match login {
            Login::Secret | Login::Token => format!("authorization: {authorization}\r\n"),
            Login::Certificate => String::new(),
        };
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{authorization}content-length: 0\r\n\r\n"
        );
        let status = http_status(&mut wire, &request).await?;
        matches!(status, 200..300 | 403).then_some(Self::Http(wire, request))
    }

    /// Sends a message or a request. Returns `None` if that fails visibly.
    pub(crate) async fn send(&mut self, payload: &str) -> Option<()> {
        let payload = payload.as_bytes();
        match self {
            Self::Mqtt(wire) => {
                wire.write(&packet(0x30, &[&encode_string("data"), payload].concat()))
                    .await
            }
            Self::Amqp(wire, id) => {
                *id += 1;
                wire.write(&amqp::transfer(*id - 1, payload)).await
            }
            Self::Zmq(wire) => wire.write(&[vec![0], with_length(payload)].concat()).await,
            Self::Pusher(pusher) => {
                let meta = TransferMeta::default().with_topic("data");
                pusher.send_with(meta, payload).await.ok().map(drop)
            }
            Self::Subscriber(_) => None,
            Self::Http(wire, request) => (200..300)
                .contains(&http_status(wire, request).await?)
                .then_some(()),
        }
    }

    /// Sends the first `bytes` of a message of a million bytes. The gateway may stop reading them,
    /// or close the connection.
    pub(crate) async fn stall(&mut self, bytes: usize) {
        let body = vec![b'x'; 1_000_000];
        let (wire, mut message) = match self {
            Self::Mqtt(wire) => (wire, packet(0x30, &[encode_string("data"), body].concat())),
            Self::Amqp(wire, id) => (wire, amqp::unfinished_transfer(*id, &body)),
            Self::Zmq(wire) => (
                wire,
                [&[2][..], &1_000_000_u64.to_be_bytes(), &body].concat(),
            ),
            Self::Http(wire, request) => {
                let head = request.replace("length: 0", "length: 1000000");
                (wire, [head.into_bytes(), body].concat())
            }
            Self::Pusher(_) | Self::Subscriber(_) => return,
        };
        message.truncate(bytes);
        let _: Result<_, _> = timeout(Duration::from_millis(100), wire.write(&message)).await;
    }

    /// Returns whether a message with this payload arrives `within` this time.
    pub(crate) async fn receives(&mut self, payload: &str, within: Duration) -> bool {
        match self {
            Self::Mqtt(wire) | Self::Amqp(wire, _) | Self::Zmq(wire) => {
                wire.receives(payload.as_bytes(), within).await
            }
            Self::Subscriber(subscriber) => {
                let found = async {
                    while subscriber.recv().await?.collect(100).await? != payload.as_bytes() {}
                    Ok::<(), weida::Error>(())
                };
                matches!(timeout(within, found).await, Ok(Ok(())))
            }
            Self::Pusher(_) | Self::Http(..) => false,
        }
    }

    pub(crate) async fn is_closed(&mut self, within: Duration) -> bool {
        match self {
            Self::Mqtt(wire) | Self::Amqp(wire, _) | Self::Zmq(wire) | Self::Http(wire, _) => {
                wire.is_closed(within).await
            }
            Self::Pusher(pusher) => eventually(|| pusher.peer_count() == 0, within).await,
            Self::Subscriber(subscriber) => {
                eventually(|| subscriber.peer_count() == 0, within).await
            }
        }
    }
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&[u8::try_from(bytes.len()).unwrap()], bytes].concat()
}

async fn http_status(wire: &mut Wire, request: &str) -> Option<u16> {
    wire.write(request.as_bytes()).await?;
    let head = String::from_utf8(wire.read_through(b"\r\n\r\n").await?).unwrap();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    wire.read(length.map_or(0, |length| length.parse().unwrap()))
        .await?;
    head.split(' ').nth(1)?.parse().ok()
}

/// Opens connections that never log in. They stay open until the result is dropped.
pub(crate) async fn silent_flood(
    listener: Listener,
    address: SocketAddr,
    count: usize,
) -> Box<dyn Any> {
    if listener == Listener::Weida {
        return stalled_handshakes(address, count).await;
    }
    let mut streams = Vec::new();
    for _ in 0..count {
        let stream = timeout(TIMEOUT, TcpStream::connect(address)).await;
        streams.push(stream.unwrap().unwrap());
    }
    Box::new(streams)
}

/// Starts QUIC handshakes that prove their address and then stall, because a relay withholds the
/// gateway's part of the handshake.
async fn stalled_handshakes(gateway: SocketAddr, count: usize) -> Box<dyn Any> {
    /// Retry packets and refusals are shorter than this, and the handshake is longer.
    const MAX_RELAYED_BYTES: usize = 200;
    let endpoint = quinn::Endpoint::client((gateway.ip(), 0).into()).unwrap();
    let relay = UdpSocket::bind((gateway.ip(), 0)).await.unwrap();
    let attacker = endpoint.local_addr().unwrap();
    let target = relay.local_addr().unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok((size, from)) = relay.recv_from(&mut buffer).await {
            let to = if from == gateway { attacker } else { gateway };
            if to == gateway || size < MAX_RELAYED_BYTES {
                drop(relay.send_to(&buffer[..size], to).await);
            }
        }
    });
    let tls = tls_builder().with_root_certificates(rustls::RootCertStore::empty());
    let mut tls = tls.with_no_client_auth();
    tls.alpn_protocols = vec![weida::ALPN.to_vec()];
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(crypto));
    let mut attempts = Vec::new();
    for number in 0..count {
        attempts.push(
            endpoint
                .connect_with(config.clone(), target, "localhost")
                .unwrap(),
        );
        if number % 8 == 0 {
            // Without a pause, the relay's socket would drop most of the flood.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    Box::new((attempts, endpoint, tasks))
}
