//! From the first octet to traffic: greeting, mechanism, metadata, as one state machine. [zmq 2, 3]
//!
//! ```text
//!            greeting                  mechanism                    verdict           READY
//! Greeting ------------> NULL: AwaitReady ----------------> (Authenticate) --------> Done
//!                        PLAIN/CURVE client: AwaitWelcome -> AwaitReady -----------> Done
//!                        PLAIN/CURVE server: AwaitHello --> (AwaitInitiate) -> Authenticate -> Done
//! ```

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use zeroize::Zeroizing;

use super::command::{self, Command};
use super::curve::{
    CurveClient, CurveKey, CurveOpen, CurveRandom, CurveSeal, CurveSecret, CurveServer,
};
use super::frame::{self, FrameDecoder, FrameFlags};
use super::greeting::{GREETING_BYTES, Greeting, MechanismName};
use super::metadata::{IDENTITY, MAX_METADATA_BYTES, Metadata, SOCKET_TYPE};
use super::reader::Reader;
use super::{SocketType, Violation};

/// Largest handshake command, whatever the message limit is.
pub const MAX_HANDSHAKE_COMMAND_BYTES: u64 = 64 * 1024;

/// What this side says about itself.
#[derive(Debug, Clone)]
pub struct LocalPeer {
    /// Type of the socket.
    pub socket_type: SocketType,
    /// Routing id to announce; only REQ, DEALER and ROUTER do.
    pub identity: Option<Bytes>,
    /// Application properties, names starting with `X-`.
    pub properties: Metadata,
    /// Refuse peers that do not state their type.
    pub require_socket_type: bool,
    /// Pause with [`Progress::Admit`] before our READY, so that the peer's routing id can be judged first.
    ///
    /// Only for the side that accepted the connection: two sides that both wait would wait for ever.
    pub check_identity: bool,
}

impl LocalPeer {
    /// A socket of this type with nothing else to say.
    #[must_use]
    pub const fn new(socket_type: SocketType) -> Self {
        Self {
            socket_type,
            identity: None,
            properties: Metadata::new(),
            require_socket_type: false,
            check_identity: false,
        }
    }

    fn metadata(&self) -> BytesMut {
        let mut out = BytesMut::new();
        let mut known = Metadata::new();
        let name = Bytes::from_static(self.socket_type.as_str().as_bytes());
        let pushed = known.push(SOCKET_TYPE, name);
        debug_assert_eq!(pushed, Ok(()));
        if self.socket_type.has_identity()
            && let Some(identity) = &self.identity
        {
            let pushed = known.push(IDENTITY, identity.clone());
            debug_assert_eq!(pushed, Ok(()));
        }
        known.encode(&mut out);
        self.properties.encode(&mut out);
        out
    }
}

/// Mechanism and role of this side, with its secrets.
pub enum Mechanism {
    /// No security; `authenticate` asks for a verdict before READY is sent.
    Null {
        /// Whether a handler is to be asked.
        authenticate: bool,
    },
    /// User and password, presenting them.
    PlainClient {
        /// At most 255 octets.
        user: Bytes,
        /// At most 255 octets.
        password: Zeroizing<Vec<u8>>,
    },
    /// User and password, judging them.
    PlainServer,
    /// CURVE, calling.
    CurveClient {
        /// Our long-term secret.
        secret: CurveSecret,
        /// The server's long-term key.
        server: CurveKey,
        /// Randomness of this connection.
        random: CurveRandom,
    },
    /// CURVE, called.
    CurveServer {
        /// Our long-term secret.
        secret: CurveSecret,
        /// Randomness of this connection.
        random: CurveRandom,
    },
}

impl Mechanism {
    const fn name(&self) -> MechanismName {
        match self {
            Self::Null { .. } => MechanismName::NULL,
            Self::PlainClient { .. } | Self::PlainServer => MechanismName::PLAIN,
            Self::CurveClient { .. } | Self::CurveServer { .. } => MechanismName::CURVE,
        }
    }

    const fn is_server(&self) -> bool {
        matches!(self, Self::PlainServer | Self::CurveServer { .. })
    }
}

impl fmt::Debug for Mechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}(server: {})", self.name(), self.is_server())
    }
}

/// What a peer proves, or claims, and a handler judges.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// Nothing.
    Null,
    /// User and password.
    Plain {
        /// Claimed name.
        user: Bytes,
        /// Password.
        password: Zeroizing<Vec<u8>>,
    },
    /// A long-term key the peer has proved to hold.
    Curve(CurveKey),
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("Null"),
            Self::Plain { user, .. } => f
                .debug_struct("Plain")
                .field("user", user)
                .finish_non_exhaustive(),
            Self::Curve(key) => f.debug_tuple("Curve").field(key).finish(),
        }
    }
}

/// Result of a finished handshake.
#[derive(Debug)]
pub struct Established {
    /// The peer's type; `None` when it did not say.
    pub socket_type: Option<SocketType>,
    /// The peer's own claim of a routing id; empty means none.
    pub identity: Bytes,
    /// Everything else it said.
    pub metadata: Metadata,
    /// Whether commands may be sent after the handshake.
    pub speaks_3_1: bool,
    /// The long-term key a CURVE client proved.
    pub curve_key: Option<CurveKey>,
    /// Seals what leaves, under CURVE.
    pub seal: Option<CurveSeal>,
    /// Opens what arrives, under CURVE.
    pub open: Option<CurveOpen>,
}

/// Where the handshake stands after what arrived.
#[derive(Debug)]
pub enum Progress {
    /// Needs more octets from the peer.
    NeedMore,
    /// Needs [`Handshake::accept`] or [`Handshake::refuse`]; octets that follow stay in the buffer.
    Authenticate(Credentials),
    /// Needs [`Handshake::admit`]; [`Handshake::claimed_identity`] says whom. Only with `check_identity`.
    Admit,
    /// Done. Octets that follow are traffic.
    Done(Box<Established>),
}

enum State {
    Greeting(Mechanism),
    NullReady {
        ours_sent: bool,
        authenticate: bool,
        theirs: Option<Metadata>,
    },
    PlainHello,
    PlainWelcome,
    PlainInitiate,
    PlainReady,
    CurveHello(CurveServer),
    CurveWelcome(CurveClient),
    CurveInitiate(CurveServer),
    CurveReady(CurveClient),
    PlainVerdict,
    PlainAdmit(Box<Established>),
    CurveVerdict {
        server: CurveServer,
        key: CurveKey,
        metadata: Metadata,
    },
    Done,
}

/// One handshake.
pub struct Handshake {
    local: LocalPeer,
    state: State,
    out: BytesMut,
    speaks_3_1: bool,
}

impl Handshake {
    /// Starts a handshake; our greeting is at once in [`Handshake::take_output`].
    #[must_use]
    pub fn new(local: LocalPeer, mechanism: Mechanism) -> Self {
        let mut out = BytesMut::with_capacity(512);
        out.put_slice(&Greeting::ours(mechanism.name(), mechanism.is_server()).encode());
        Self {
            local,
            state: State::Greeting(mechanism),
            out,
            speaks_3_1: false,
        }
    }

    /// Octets to send now; also after an error, before closing.
    pub fn take_output(&mut self) -> Bytes {
        self.out.split().freeze()
    }

    /// Whether the handshake still waits for the peer's greeting.
    #[must_use]
    pub const fn in_greeting(&self) -> bool {
        matches!(self.state, State::Greeting(_))
    }

    /// Goes as far as the octets in the buffer reach, and takes those off it.
    ///
    /// # Errors
    ///
    /// What the peer did wrong; the connection is to be closed after [`Handshake::take_output`] was sent.
    pub fn advance(&mut self, buffer: &mut BytesMut) -> Result<Progress, Violation> {
        if let State::Greeting(_) = self.state {
            let Some(greeting) = Greeting::decode(buffer)? else {
                return Ok(Progress::NeedMore);
            };
            let _greeting = buffer.split_to(GREETING_BYTES);
            self.greeted(greeting)?;
        }
        loop {
            if let State::NullReady {
                ours_sent: false,
                authenticate: true,
                ..
            } = self.state
            {
                return Ok(Progress::Authenticate(Credentials::Null));
            }
            if let State::NullReady {
                ours_sent: false,
                theirs: Some(_),
                ..
            } = self.state
            {
                return Ok(Progress::Admit);
            }
            if let Some(done) = self.finish_null()? {
                return Ok(Progress::Done(done));
            }
            let decoder = FrameDecoder::new(MAX_HANDSHAKE_COMMAND_BYTES);
            let Some(frame) = decoder.decode(buffer)? else {
                return Ok(Progress::NeedMore);
            };
            if !frame.flags.command {
                return Err(Violation::UnexpectedMessage);
            }
            if let Some(progress) = self.command(&frame.body)? {
                return Ok(progress);
            }
        }
    }

    /// The handler admits the peer; continue with [`Handshake::advance`], or be done.
    ///
    /// # Errors
    ///
    /// [`Violation::KeyExchange`] when no verdict was asked for.
    pub fn accept(&mut self) -> Result<Option<Box<Established>>, Violation> {
        match std::mem::replace(&mut self.state, State::Done) {
            State::NullReady { theirs, .. } => {
                let ours_sent = !self.local.check_identity;
                if ours_sent {
                    self.send_ready();
                }
                self.state = State::NullReady {
                    ours_sent,
                    authenticate: false,
                    theirs,
                };
                Ok(None)
            }
            State::PlainVerdict => {
                frame::encode(FrameFlags::COMMAND, b"\x07WELCOME", &mut self.out);
                self.state = State::PlainInitiate;
                Ok(None)
            }
            State::CurveVerdict {
                server,
                key,
                metadata,
            } => {
                let (body, seal, open) = server
                    .ready(&self.local.metadata())
                    .ok_or(Violation::KeyExchange)?;
                frame::encode(FrameFlags::COMMAND, &body, &mut self.out);
                let mut done = self.established(metadata)?;
                done.curve_key = Some(key);
                done.seal = Some(seal);
                done.open = Some(open);
                Ok(Some(done))
            }
            _ => Err(Violation::KeyExchange),
        }
    }

    /// The peer's routing id is fine: our READY goes out and the handshake is done.
    ///
    /// # Errors
    ///
    /// What its metadata breaks, or [`Violation::KeyExchange`] when there is nothing to admit.
    pub fn admit(&mut self) -> Result<Box<Established>, Violation> {
        let done = match std::mem::replace(&mut self.state, State::Done) {
            State::NullReady {
                ours_sent: false,
                theirs: Some(metadata),
                ..
            } => self.check_before_ready(metadata)?,
            State::PlainAdmit(done) => done,
            _ => return Err(Violation::KeyExchange),
        };
        self.send_ready();
        Ok(done)
    }

    /// The handler refuses the peer: 300 closes without a word, others send ERROR with the status. [zmq 4]
    pub fn refuse(&mut self, status: u16) -> Violation {
        if status != 300 {
            self.refuse_with(&status.to_string());
        }
        self.state = State::Done;
        Violation::AuthenticationRefused { status }
    }

    /// Puts an ERROR of these words into the output; for refusals that happen before READY.
    pub fn refuse_with(&mut self, reason: &str) {
        Command::Error(reason.to_owned()).encode(&mut self.out);
        self.state = State::Done;
    }

    /// The routing id the peer claims, once its metadata is known and before our last word is sent.
    #[must_use]
    pub fn claimed_identity(&self) -> Option<&Bytes> {
        match &self.state {
            State::CurveVerdict { metadata, .. }
            | State::NullReady {
                theirs: Some(metadata),
                ..
            } => metadata.get(IDENTITY),
            State::PlainAdmit(done) => Some(&done.identity),
            _ => None,
        }
    }

    // === steps ===

    fn greeted(&mut self, theirs: Greeting) -> Result<(), Violation> {
        let State::Greeting(mechanism) = std::mem::replace(&mut self.state, State::Done) else {
            return Ok(());
        };
        if theirs.mechanism != mechanism.name() {
            return Err(Violation::MechanismMismatch);
        }
        if theirs.as_server && mechanism.is_server() {
            return Err(Violation::BothServers);
        }
        self.speaks_3_1 = theirs.speaks_3_1();
        self.state = match mechanism {
            Mechanism::Null { authenticate } => {
                let ours_sent = !authenticate && !self.local.check_identity;
                if ours_sent {
                    self.send_ready();
                }
                State::NullReady {
                    ours_sent,
                    authenticate,
                    theirs: None,
                }
            }
            Mechanism::PlainClient { user, password } => {
                let mut body = BytesMut::from(&b"\x05HELLO"[..]);
                command::put_name(&user, &mut body);
                command::put_name(&password, &mut body);
                frame::encode(FrameFlags::COMMAND, &body, &mut self.out);
                State::PlainWelcome
            }
            Mechanism::PlainServer => State::PlainHello,
            Mechanism::CurveClient {
                secret,
                server,
                random,
            } => {
                let mut client = CurveClient::new(secret, server, random);
                frame::encode(FrameFlags::COMMAND, &client.hello(), &mut self.out);
                State::CurveWelcome(client)
            }
            Mechanism::CurveServer { secret, random } => {
                State::CurveHello(CurveServer::new(secret, random))
            }
        };
        Ok(())
    }

    fn command(&mut self, body: &Bytes) -> Result<Option<Progress>, Violation> {
        // libzmq's PLAIN server has the length of the name and its first letter in one octet, up to 4.3.5 at least. Not understood, a
        // wrong password would be tried for ever.
        if matches!(self.state, State::PlainWelcome | State::PlainReady)
            && let Some(data) = body.strip_prefix(b"^RROR")
        {
            return Err(Violation::PeerError {
                reason: command::decode_error(data)?,
            });
        }
        let (name, data) = command::split(body)?;
        if name == b"ERROR" && !matches!(self.state, State::PlainHello | State::CurveHello(_)) {
            return Err(Violation::PeerError {
                reason: command::decode_error(data)?,
            });
        }
        match (std::mem::replace(&mut self.state, State::Done), name) {
            (
                State::NullReady {
                    ours_sent,
                    authenticate,
                    theirs: None,
                },
                b"READY",
            ) => {
                let metadata = Metadata::decode(&body.slice_ref(data), &Violation::MalformedReady)?;
                self.state = State::NullReady {
                    ours_sent,
                    authenticate,
                    theirs: Some(metadata),
                };
                Ok(None)
            }
            (State::PlainHello, b"HELLO") => {
                let mut reader = Reader::new(data);
                let (Some(user), Some(password), true) = (
                    reader.short_string(),
                    reader.short_string(),
                    reader.is_empty(),
                ) else {
                    return Err(Violation::MalformedHello);
                };
                self.state = State::PlainVerdict;
                Ok(Some(Progress::Authenticate(Credentials::Plain {
                    user: Bytes::copy_from_slice(user),
                    password: Zeroizing::new(password.to_vec()),
                })))
            }
            (State::PlainWelcome, b"WELCOME") => {
                if !data.is_empty() {
                    return Err(Violation::MalformedWelcome);
                }
                let mut initiate = BytesMut::from(&b"\x08INITIATE"[..]);
                initiate.put_slice(&self.local.metadata());
                frame::encode(FrameFlags::COMMAND, &initiate, &mut self.out);
                self.state = State::PlainReady;
                Ok(None)
            }
            (State::PlainInitiate, b"INITIATE") => {
                let metadata =
                    Metadata::decode(&body.slice_ref(data), &Violation::MalformedInitiate)?;
                let done = self.check_before_ready(metadata)?;
                if self.local.check_identity {
                    self.state = State::PlainAdmit(done);
                    return Ok(Some(Progress::Admit));
                }
                self.send_ready();
                Ok(Some(Progress::Done(done)))
            }
            (State::PlainReady, b"READY") => {
                let metadata = Metadata::decode(&body.slice_ref(data), &Violation::MalformedReady)?;
                Ok(Some(Progress::Done(self.established(metadata)?)))
            }
            (State::CurveHello(mut server), b"HELLO") => {
                let welcome = server.hello(body)?;
                frame::encode(FrameFlags::COMMAND, &welcome, &mut self.out);
                self.state = State::CurveInitiate(server);
                Ok(None)
            }
            (State::CurveWelcome(mut client), b"WELCOME") => {
                let cookie = client.welcome(body)?;
                let initiate = client.initiate(&cookie, &self.local.metadata());
                frame::encode(FrameFlags::COMMAND, &initiate, &mut self.out);
                self.state = State::CurveReady(client);
                Ok(None)
            }
            (State::CurveInitiate(mut server), b"INITIATE") => {
                let (key, metadata) = server.initiate(body)?;
                let metadata = Metadata::decode(&metadata, &Violation::MalformedInitiate)?;
                self.check_before_ready(metadata.clone())?;
                self.state = State::CurveVerdict {
                    server,
                    key,
                    metadata,
                };
                Ok(Some(Progress::Authenticate(Credentials::Curve(key))))
            }
            (State::CurveReady(client), b"READY") => {
                let (metadata, seal, open) = client.ready(body)?;
                let metadata = Metadata::decode(&metadata, &Violation::MalformedReady)?;
                let mut done = self.established(metadata)?;
                done.seal = Some(seal);
                done.open = Some(open);
                Ok(Some(Progress::Done(done)))
            }
            (_, name) => Err(command::unexpected(name)),
        }
    }

    fn finish_null(&mut self) -> Result<Option<Box<Established>>, Violation> {
        match &mut self.state {
            State::NullReady {
                ours_sent: true,
                theirs,
                ..
            } => match theirs.take() {
                Some(metadata) => {
                    self.state = State::Done;
                    self.established(metadata).map(Some)
                }
                None => Ok(None),
            },
            _ => Ok(None),
        }
    }

    fn send_ready(&mut self) {
        let mut body = BytesMut::from(&b"\x05READY"[..]);
        body.put_slice(&self.local.metadata());
        debug_assert!(body.len() <= MAX_METADATA_BYTES);
        frame::encode(FrameFlags::COMMAND, &body, &mut self.out);
    }

    /// As [`Self::established`]; tells the peer when its type does not fit.
    fn check_before_ready(&mut self, metadata: Metadata) -> Result<Box<Established>, Violation> {
        let checked = self.established(metadata);
        if let Err(Violation::IncompatibleSocketType { .. }) = checked {
            self.refuse_with("incompatible socket type");
        }
        checked
    }

    fn established(&self, metadata: Metadata) -> Result<Box<Established>, Violation> {
        let socket_type = metadata.socket_type()?;
        match socket_type {
            None if self.local.require_socket_type => {
                return Err(Violation::InvalidMetadata {
                    fact: "missing Socket-Type",
                });
            }
            Some(theirs) if !self.local.socket_type.accepts(theirs) => {
                return Err(Violation::IncompatibleSocketType {
                    ours: self.local.socket_type,
                    theirs,
                });
            }
            _ => {}
        }
        let mut identity = Bytes::new();
        if socket_type.is_none_or(SocketType::has_identity)
            && let Some(claimed) = metadata.get(IDENTITY)
        {
            if claimed.len() > 255 || claimed.first() == Some(&0) {
                return Err(Violation::InvalidMetadata { fact: "Identity" });
            }
            identity = claimed.clone();
        }
        Ok(Box::new(Established {
            socket_type,
            identity,
            metadata,
            speaks_3_1: self.speaks_3_1,
            curve_key: None,
            seal: None,
            open: None,
        }))
    }
}

impl fmt::Debug for Handshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handshake")
            .field("local", &self.local)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
