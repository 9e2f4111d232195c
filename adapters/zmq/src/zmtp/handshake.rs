//! The handshake state machine: greeting, security mechanism and metadata exchange.
//!
//! ```text
//! Greeting -+-> NullReady -------------------------------------------> Done
//!           +-> PlainWelcome -> PlainReady --------------------------> Done  (client)
//!           +-> PlainHello -> PlainAuthenticating -> PlainInitiate --> Done  (server)
//!           +-> CurveWelcome -> CurveReady --------------------------> Done  (client)
//!           +-> CurveHello -> CurveInitiate -> CurveAuthenticating --> Done  (server)
//! ```
//!
//! Most states are named after the command that they wait for. With `check_identity`, a PLAIN
//! server passes through `PlainCheckingIdentity` before `Done`.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use zeroize::Zeroizing;

use super::command::{self, Command};
use super::curve::{
    CurveClient, CurveDecryptor, CurveEncryptor, CurveKey, CurveRandom, CurveSecret, CurveServer,
};
use super::frame::{self, FrameDecoder, FrameFlags};
use super::greeting::{GREETING_BYTES, Greeting, MechanismName};
use super::metadata::{IDENTITY, MAX_METADATA_BYTES, Metadata, SOCKET_TYPE};
use super::reader::Reader;
use super::{SocketType, Violation};

/// Maximum size of a handshake command, independent of the message size limit.
pub const MAX_HANDSHAKE_COMMAND_BYTES: u64 = 64 * 1024;

/// The properties and handshake settings of the local socket.
#[derive(Debug, Clone)]
pub struct LocalPeer {
    /// Type of the socket.
    pub socket_type: SocketType,
    /// The routing ID to announce. Only used by REQ, DEALER and ROUTER.
    pub identity: Option<Bytes>,
    /// Application properties, names starting with `X-`.
    pub properties: Metadata,
    /// Reject peers that do not announce their socket type.
    pub require_socket_type: bool,
    /// Pause with [`Progress::CheckIdentity`] before sending READY, so that the caller can check
    /// the peer's routing ID.
    ///
    /// Set this only on the side that accepted the connection. If both sides wait, the handshake
    /// deadlocks.
    pub check_identity: bool,
}

impl LocalPeer {
    /// Creates the default settings for a socket type.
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
        let mut standard = Metadata::new();
        let name = Bytes::from_static(self.socket_type.as_str().as_bytes());
        let pushed = standard.push(SOCKET_TYPE, name);
        debug_assert_eq!(pushed, Ok(()));
        if self.socket_type.has_identity()
            && let Some(identity) = &self.identity
        {
            let pushed = standard.push(IDENTITY, identity.clone());
            debug_assert_eq!(pushed, Ok(()));
        }
        standard.encode(&mut out);
        self.properties.encode(&mut out);
        out
    }
}

/// The local security mechanism and role, with its secrets.
pub enum Mechanism {
    /// NULL: no security.
    Null {
        /// Whether to authenticate the peer before sending READY.
        authenticate: bool,
    },
    /// PLAIN client.
    PlainClient {
        /// The user name, at most 255 bytes.
        user: Bytes,
        /// The password, at most 255 bytes.
        password: Zeroizing<Vec<u8>>,
    },
    /// PLAIN server.
    PlainServer,
    /// CURVE client.
    CurveClient {
        /// The client's long-term secret key.
        secret: CurveSecret,
        /// The server's long-term public key.
        server: CurveKey,
        /// The random values for this connection's handshake.
        random: CurveRandom,
    },
    /// CURVE server.
    CurveServer {
        /// The server's long-term secret key.
        secret: CurveSecret,
        /// The random values for this connection's handshake.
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

/// The credentials that a peer presented.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// None (NULL mechanism).
    Null,
    /// User and password.
    Plain {
        /// The user name.
        user: Bytes,
        /// Password.
        password: Zeroizing<Vec<u8>>,
    },
    /// The client's long-term public key. The handshake has verified that the client owns it.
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
    /// The peer's socket type, if it announced one.
    pub socket_type: Option<SocketType>,
    /// The routing ID that the peer announced, or empty.
    pub identity: Bytes,
    /// All properties that the peer announced.
    pub metadata: Metadata,
    /// Whether commands may be sent after the handshake.
    pub is_zmtp_3_1: bool,
    /// The long-term public key of a CURVE client.
    pub curve_key: Option<CurveKey>,
    /// CURVE only: encrypts outgoing frames.
    pub encryptor: Option<CurveEncryptor>,
    /// CURVE only: decrypts incoming frames.
    pub decryptor: Option<CurveDecryptor>,
}

/// The next step that a handshake needs from its caller.
#[derive(Debug)]
pub enum Progress {
    /// Read more bytes from the peer.
    NeedMore,
    /// Call [`Handshake::accept`] or [`Handshake::refuse`]. Further input stays in the buffer.
    Authenticate(Credentials),
    /// Check [`Handshake::announced_identity`], then call [`Handshake::accept_identity`]. Only
    /// returned with `check_identity`.
    CheckIdentity,
    /// The handshake is complete. The remaining input consists of messages and commands.
    Done(Box<Established>),
}

enum State {
    Greeting(Mechanism),
    NullReady {
        ready_sent: bool,
        authenticate: bool,
        peer_metadata: Option<Metadata>,
    },
    PlainHello,
    PlainWelcome,
    PlainInitiate,
    PlainReady,
    CurveHello(CurveServer),
    CurveWelcome(CurveClient),
    CurveInitiate(CurveServer),
    CurveReady(CurveClient),
    PlainAuthenticating,
    PlainCheckingIdentity(Box<Established>),
    CurveAuthenticating {
        server: CurveServer,
        key: CurveKey,
        metadata: Metadata,
    },
    Done,
}

/// The handshake of one connection.
pub struct Handshake {
    local: LocalPeer,
    state: State,
    out: BytesMut,
    is_zmtp_3_1: bool,
}

impl Handshake {
    /// Starts a handshake. The greeting is immediately available from [`Handshake::take_output`].
    #[must_use]
    pub fn new(local: LocalPeer, mechanism: Mechanism) -> Self {
        let mut out = BytesMut::with_capacity(512);
        out.put_slice(&Greeting::new(mechanism.name(), mechanism.is_server()).encode());
        Self {
            local,
            state: State::Greeting(mechanism),
            out,
            is_zmtp_3_1: false,
        }
    }

    /// Returns the bytes to send. Call this after an error too, before closing the connection.
    pub fn take_output(&mut self) -> Bytes {
        self.out.split().freeze()
    }

    /// Consumes input from `buffer` and advances as far as possible.
    ///
    /// # Errors
    ///
    /// Returns the peer's protocol violation. Send [`Handshake::take_output`], then close the
    /// connection.
    pub fn advance(&mut self, buffer: &mut BytesMut) -> Result<Progress, Violation> {
        if let State::Greeting(_) = self.state {
            let Some(greeting) = Greeting::decode(buffer)? else {
                return Ok(Progress::NeedMore);
            };
            let _greeting = buffer.split_to(GREETING_BYTES);
            self.handle_greeting(greeting)?;
        }
        loop {
            if let State::NullReady {
                ready_sent: false,
                authenticate: true,
                ..
            } = self.state
            {
                return Ok(Progress::Authenticate(Credentials::Null));
            }
            if let State::NullReady {
                ready_sent: false,
                peer_metadata: Some(_),
                ..
            } = self.state
            {
                return Ok(Progress::CheckIdentity);
            }
            if let Some(established) = self.finish_null()? {
                return Ok(Progress::Done(established));
            }
            let decoder = FrameDecoder::new(MAX_HANDSHAKE_COMMAND_BYTES);
            let Some(frame) = decoder.decode(buffer)? else {
                return Ok(Progress::NeedMore);
            };
            if !frame.flags.command {
                return Err(Violation::UnexpectedMessage);
            }
            if let Some(progress) = self.handle_command(&frame.body)? {
                return Ok(progress);
            }
        }
    }

    /// Accepts the peer's credentials. If this returns `None`, continue with
    /// [`Handshake::advance`].
    ///
    /// # Errors
    ///
    /// Returns [`Violation::KeyExchange`] if the handshake is not waiting for authentication.
    pub fn accept(&mut self) -> Result<Option<Box<Established>>, Violation> {
        match std::mem::replace(&mut self.state, State::Done) {
            State::NullReady { peer_metadata, .. } => {
                let ready_sent = !self.local.check_identity;
                if ready_sent {
                    self.send_ready();
                }
                self.state = State::NullReady {
                    ready_sent,
                    authenticate: false,
                    peer_metadata,
                };
                Ok(None)
            }
            State::PlainAuthenticating => {
                frame::encode(FrameFlags::COMMAND, b"\x07WELCOME", &mut self.out);
                self.state = State::PlainInitiate;
                Ok(None)
            }
            State::CurveAuthenticating {
                server,
                key,
                metadata,
            } => {
                let (body, encryptor, decryptor) = server
                    .ready(&self.local.metadata())
                    .ok_or(Violation::KeyExchange)?;
                frame::encode(FrameFlags::COMMAND, &body, &mut self.out);
                let mut established = self.build_established(metadata)?;
                established.curve_key = Some(key);
                established.encryptor = Some(encryptor);
                established.decryptor = Some(decryptor);
                Ok(Some(established))
            }
            _ => Err(Violation::KeyExchange),
        }
    }

    /// Accepts the peer's routing ID, sends READY and completes the handshake.
    ///
    /// # Errors
    ///
    /// Fails if the peer's metadata is invalid. Returns [`Violation::KeyExchange`] if no check is
    /// pending.
    pub fn accept_identity(&mut self) -> Result<Box<Established>, Violation> {
        let established = match std::mem::replace(&mut self.state, State::Done) {
            State::NullReady {
                ready_sent: false,
                peer_metadata: Some(metadata),
                ..
            } => self.check_before_ready(metadata)?,
            State::PlainCheckingIdentity(established) => established,
            _ => return Err(Violation::KeyExchange),
        };
        self.send_ready();
        Ok(established)
    }

    /// Rejects the peer with a ZAP status. Status 300 sends nothing; any other is sent in an ERROR
    /// command.
    pub fn refuse(&mut self, status: u16) -> Violation {
        if status != 300 {
            self.refuse_with(&status.to_string());
        }
        self.state = State::Done;
        Violation::AuthenticationRefused { status }
    }

    /// Rejects the peer before READY by sending ERROR with `reason`.
    pub fn refuse_with(&mut self, reason: &str) {
        Command::Error(reason.to_owned()).encode(&mut self.out);
        self.state = State::Done;
    }

    /// Returns the routing ID that the peer announced, between receiving its metadata and sending
    /// READY.
    #[must_use]
    pub fn announced_identity(&self) -> Option<&Bytes> {
        match &self.state {
            State::CurveAuthenticating { metadata, .. }
            | State::NullReady {
                peer_metadata: Some(metadata),
                ..
            } => metadata.get(IDENTITY),
            State::PlainCheckingIdentity(established) => Some(&established.identity),
            _ => None,
        }
    }

    fn handle_greeting(&mut self, greeting: Greeting) -> Result<(), Violation> {
        let State::Greeting(mechanism) = std::mem::replace(&mut self.state, State::Done) else {
            return Ok(());
        };
        if greeting.mechanism != mechanism.name() {
            return Err(Violation::MechanismMismatch);
        }
        if greeting.as_server && mechanism.is_server() {
            return Err(Violation::BothServers);
        }
        self.is_zmtp_3_1 = greeting.is_zmtp_3_1();
        self.state = match mechanism {
            Mechanism::Null { authenticate } => {
                let ready_sent = !authenticate && !self.local.check_identity;
                if ready_sent {
                    self.send_ready();
                }
                State::NullReady {
                    ready_sent,
                    authenticate,
                    peer_metadata: None,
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

    fn handle_command(&mut self, body: &Bytes) -> Result<Option<Progress>, Violation> {
        // libzmq's PLAIN server (up to at least 4.3.5) encodes the length byte and the `E` of ERROR
        // as the single byte 0x5E. Without this case, a client would retry a wrong password
        // forever.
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
                    ready_sent,
                    authenticate,
                    peer_metadata: None,
                },
                b"READY",
            ) => {
                let metadata = Metadata::decode(&body.slice_ref(data), &Violation::MalformedReady)?;
                self.state = State::NullReady {
                    ready_sent,
                    authenticate,
                    peer_metadata: Some(metadata),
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
                self.state = State::PlainAuthenticating;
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
                let established = self.check_before_ready(metadata)?;
                if self.local.check_identity {
                    self.state = State::PlainCheckingIdentity(established);
                    return Ok(Some(Progress::CheckIdentity));
                }
                self.send_ready();
                Ok(Some(Progress::Done(established)))
            }
            (State::PlainReady, b"READY") => {
                let metadata = Metadata::decode(&body.slice_ref(data), &Violation::MalformedReady)?;
                Ok(Some(Progress::Done(self.build_established(metadata)?)))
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
                self.state = State::CurveAuthenticating {
                    server,
                    key,
                    metadata,
                };
                Ok(Some(Progress::Authenticate(Credentials::Curve(key))))
            }
            (State::CurveReady(client), b"READY") => {
                let (metadata, encryptor, decryptor) = client.ready(body)?;
                let metadata = Metadata::decode(&metadata, &Violation::MalformedReady)?;
                let mut established = self.build_established(metadata)?;
                established.encryptor = Some(encryptor);
                established.decryptor = Some(decryptor);
                Ok(Some(Progress::Done(established)))
            }
            (_, name) => Err(command::unexpected(name)),
        }
    }

    fn finish_null(&mut self) -> Result<Option<Box<Established>>, Violation> {
        match &mut self.state {
            State::NullReady {
                ready_sent: true,
                peer_metadata,
                ..
            } => match peer_metadata.take() {
                Some(metadata) => {
                    self.state = State::Done;
                    self.build_established(metadata).map(Some)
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

    /// Like [`Self::build_established`], but sends ERROR if the socket types are incompatible.
    fn check_before_ready(&mut self, metadata: Metadata) -> Result<Box<Established>, Violation> {
        let checked = self.build_established(metadata);
        if let Err(Violation::IncompatibleSocketType { .. }) = checked {
            self.refuse_with("incompatible socket type");
        }
        checked
    }

    fn build_established(&self, metadata: Metadata) -> Result<Box<Established>, Violation> {
        let socket_type = metadata.socket_type()?;
        match socket_type {
            None if self.local.require_socket_type => {
                return Err(Violation::InvalidMetadata {
                    reason: "missing Socket-Type",
                });
            }
            Some(peer_type) if !self.local.socket_type.accepts(peer_type) => {
                return Err(Violation::IncompatibleSocketType {
                    ours: self.local.socket_type,
                    theirs: peer_type,
                });
            }
            _ => {}
        }
        let mut identity = Bytes::new();
        if socket_type.is_none_or(SocketType::has_identity)
            && let Some(announced) = metadata.get(IDENTITY)
        {
            if announced.len() > 255 || announced.first() == Some(&0) {
                return Err(Violation::InvalidMetadata { reason: "Identity" });
            }
            identity = announced.clone();
        }
        Ok(Box::new(Established {
            socket_type,
            identity,
            metadata,
            is_zmtp_3_1: self.is_zmtp_3_1,
            curve_key: None,
            encryptor: None,
            decryptor: None,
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
