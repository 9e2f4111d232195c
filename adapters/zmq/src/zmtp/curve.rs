//! CURVE boxes: layouts, nonces and keys. The order of the steps is in [`super::handshake`]. [zmq 3.3]
//!
//! Notation of the standard: C and S are long-term keys, C' and S' the keys of one connection, lower case the secret
//! half. A box is X25519 + XSalsa20-Poly1305, its 16 octets of overhead first.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use crypto_box::aead::AeadInPlace;
use crypto_box::{PublicKey, SalsaBox, SecretKey};
use crypto_secretbox::{KeyInit, XSalsa20Poly1305};
use curve25519_dalek::MontgomeryPoint;
use salsa20::cipher::consts::U10;
use salsa20::hsalsa;
use zeroize::Zeroizing;

use super::Violation;
use super::boxes::{Boxes, TAG_BYTES};
use super::reader::Reader;

/// Octets a box is longer than what is in it.
pub const BOX_OVERHEAD_BYTES: usize = 16;

const HELLO_BYTES: usize = 200;
const WELCOME_BYTES: usize = 168;
const COOKIE_BYTES: usize = 96;
const VOUCH_BYTES: usize = 96;
const MIN_INITIATE_BYTES: usize = 257;
const MIN_READY_BYTES: usize = 30;
const MIN_MESSAGE_BYTES: usize = 33;

/// A secret key; never shown, wiped when dropped.
#[derive(Clone)]
pub struct CurveSecret(Zeroizing<[u8; 32]>);

impl CurveSecret {
    /// Takes 32 octets of a secret key.
    #[must_use]
    pub fn from_bytes(octets: [u8; 32]) -> Self {
        Self(Zeroizing::new(octets))
    }

    /// The octets; keep them out of logs.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// The public half.
    #[must_use]
    pub fn public(&self) -> CurveKey {
        CurveKey(*self.key().public_key().as_bytes())
    }

    fn key(&self) -> SecretKey {
        SecretKey::from_bytes(*self.0)
    }
}

impl fmt::Debug for CurveSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CurveSecret(..)")
    }
}

/// A public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CurveKey(pub [u8; 32]);

impl CurveKey {
    fn key(&self) -> PublicKey {
        PublicKey::from_bytes(self.0)
    }
}

/// Randomness of one CURVE connection, drawn by whoever has a generator.
#[derive(Clone)]
pub struct CurveRandom {
    /// Secret of the connection: c' or s'.
    pub ephemeral: CurveSecret,
    /// Key of the cookie; server only.
    pub cookie_key: Zeroizing<[u8; 32]>,
    /// Nonce of the cookie (server) or of the vouch (client).
    pub first_nonce: [u8; 16],
    /// Nonce of WELCOME; server only.
    pub second_nonce: [u8; 16],
}

impl CurveRandom {
    /// Fills everything from a generator.
    pub fn generate(rng: &mut impl rand::RngCore) -> Self {
        let mut random = Self {
            ephemeral: CurveSecret::from_bytes([0; 32]),
            cookie_key: Zeroizing::new([0; 32]),
            first_nonce: [0; 16],
            second_nonce: [0; 16],
        };
        rng.fill_bytes(&mut *random.ephemeral.0);
        rng.fill_bytes(&mut *random.cookie_key);
        rng.fill_bytes(&mut random.first_nonce);
        rng.fill_bytes(&mut random.second_nonce);
        random
    }
}

impl fmt::Debug for CurveRandom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CurveRandom(..)")
    }
}

// === boxes ===

fn short_nonce(prefix: &[u8; 16], counter: u64) -> [u8; 24] {
    nonce(prefix, &counter.to_be_bytes())
}

fn nonce(prefix: &[u8], tail: &[u8]) -> [u8; 24] {
    let mut nonce = [0; 24];
    for (octet, value) in nonce.iter_mut().zip(prefix.iter().chain(tail)) {
        *octet = *value;
    }
    nonce
}

/// Appends the box of `plain` to `out`.
fn seal<C: AeadInPlace>(cipher: &C, nonce: &[u8; 24], plain: &[u8], out: &mut BytesMut) {
    let mut text = Zeroizing::new(plain.to_vec());
    match cipher.encrypt_in_place_detached(nonce.as_slice().into(), b"", &mut text) {
        Ok(tag) => {
            out.put_slice(&tag);
            out.put_slice(&text);
        }
        // The cipher's only limit is far above any frame; an empty box opens for nobody.
        Err(_) => debug_assert!(false, "the plaintext is within the cipher's size limit"),
    }
}

fn open<C: AeadInPlace>(cipher: &C, nonce: &[u8; 24], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let (tag, text) = sealed.split_at_checked(BOX_OVERHEAD_BYTES)?;
    let mut plain = Zeroizing::new(text.to_vec());
    cipher
        .decrypt_in_place_detached(nonce.as_slice().into(), b"", &mut plain, tag.into())
        .ok()?;
    Some(plain)
}

/// What the transient keys of a connection agree on: the key of its last handshake boxes and of everything after them.
#[derive(Clone)]
struct Shared(Zeroizing<[u8; 32]>);

impl Shared {
    fn new(theirs: CurveKey, ours: &CurveSecret) -> Self {
        let point = Zeroizing::new(MontgomeryPoint(theirs.0).mul_clamped(*ours.0));
        let key = hsalsa::<U10>(point.as_bytes().into(), &[0; 16].into());
        Self(Zeroizing::new(key.into()))
    }

    /// For boxes whose nonces have nothing in common.
    fn cipher(&self) -> XSalsa20Poly1305 {
        XSalsa20Poly1305::new(self.0.as_slice().into())
    }

    fn sealing(&self, prefix: &[u8; 16], next: u64) -> CurveSeal {
        CurveSeal {
            boxes: Boxes::new(&self.0, prefix),
            next,
        }
    }

    fn opening(&self, prefix: &[u8; 16], last: u64) -> CurveOpen {
        CurveOpen {
            boxes: Boxes::new(&self.0, prefix),
            last,
        }
    }
}

// === client ===

/// The client's half of the handshake.
pub(crate) struct CurveClient {
    pub(crate) secret: CurveSecret,
    pub(crate) server: CurveKey,
    pub(crate) random: CurveRandom,
    next_nonce: u64,
    transient: Option<(CurveKey, Shared)>,
}

impl CurveClient {
    pub(crate) const fn new(secret: CurveSecret, server: CurveKey, random: CurveRandom) -> Self {
        Self {
            secret,
            server,
            random,
            next_nonce: 1,
            transient: None,
        }
    }

    fn take_nonce(&mut self) -> u64 {
        let nonce = self.next_nonce;
        self.next_nonce = nonce.saturating_add(1);
        nonce
    }

    pub(crate) fn hello(&mut self) -> BytesMut {
        let counter = self.take_nonce();
        let mut body = BytesMut::with_capacity(HELLO_BYTES);
        body.put_slice(b"\x05HELLO\x01\x00");
        body.put_bytes(0, 72);
        body.put_slice(&self.random.ephemeral.public().0);
        body.put_u64(counter);
        let cipher = SalsaBox::new(&self.server.key(), &self.random.ephemeral.key());
        seal(
            &cipher,
            &short_nonce(b"CurveZMQHELLO---", counter),
            &[0; 64],
            &mut body,
        );
        body
    }

    /// Opens WELCOME; what comes back is the cookie.
    pub(crate) fn welcome(&mut self, body: &[u8]) -> Result<[u8; COOKIE_BYTES], Violation> {
        if body.len() != WELCOME_BYTES {
            return Err(Violation::MalformedWelcome);
        }
        let mut reader = Reader::new(body);
        let (Some(_), Some(long)) = (reader.take(8), reader.array::<16>()) else {
            return Err(Violation::MalformedWelcome);
        };
        let cipher = SalsaBox::new(&self.server.key(), &self.random.ephemeral.key());
        let plain = open(&cipher, &nonce(b"WELCOME-", &long), reader.rest())
            .ok_or(Violation::Cryptographic)?;
        let mut plain = Reader::new(&plain);
        let (Some(transient), Some(cookie)) = (plain.array::<32>(), plain.array()) else {
            return Err(Violation::MalformedWelcome);
        };
        let transient = CurveKey(transient);
        let shared = Shared::new(transient, &self.random.ephemeral);
        self.transient = Some((transient, shared));
        Ok(cookie)
    }

    pub(crate) fn initiate(&mut self, cookie: &[u8; COOKIE_BYTES], metadata: &[u8]) -> BytesMut {
        let counter = self.take_nonce();
        let mut body = BytesMut::with_capacity(MIN_INITIATE_BYTES.saturating_add(metadata.len()));
        let Some((transient, shared)) = &self.transient else {
            return body;
        };
        let mut inner = BytesMut::new();
        inner.put_slice(&self.secret.public().0);
        inner.put_slice(&self.random.first_nonce);
        let mut vouched = BytesMut::new();
        vouched.put_slice(&self.random.ephemeral.public().0);
        vouched.put_slice(&self.server.0);
        let vouch = SalsaBox::new(&transient.key(), &self.secret.key());
        seal(
            &vouch,
            &nonce(b"VOUCH---", &self.random.first_nonce),
            &vouched,
            &mut inner,
        );
        inner.put_slice(metadata);
        body.put_slice(b"\x08INITIATE");
        body.put_slice(cookie);
        body.put_u64(counter);
        seal(
            &shared.cipher(),
            &short_nonce(b"CurveZMQINITIATE", counter),
            &inner,
            &mut body,
        );
        body
    }

    /// Opens READY; what comes back is the server's metadata.
    pub(crate) fn ready(self, body: &[u8]) -> Result<(Bytes, CurveSeal, CurveOpen), Violation> {
        if body.len() < MIN_READY_BYTES {
            return Err(Violation::MalformedReady);
        }
        let Some((_, shared)) = self.transient else {
            return Err(Violation::MalformedReady);
        };
        let mut reader = Reader::new(body);
        let (Some(_), Some(counter)) = (reader.take(6), reader.array::<8>()) else {
            return Err(Violation::MalformedReady);
        };
        let counter = u64::from_be_bytes(counter);
        let plain = open(
            &shared.cipher(),
            &short_nonce(b"CurveZMQREADY---", counter),
            reader.rest(),
        )
        .ok_or(Violation::Cryptographic)?;
        let seal = shared.sealing(CLIENT_PREFIX, self.next_nonce);
        let open = shared.opening(SERVER_PREFIX, counter);
        Ok((Bytes::copy_from_slice(&plain), seal, open))
    }
}

// === server ===

/// The server's half of the handshake.
pub(crate) struct CurveServer {
    secret: CurveSecret,
    random: CurveRandom,
    client_transient: Option<CurveKey>,
    shared: Option<Shared>,
    last_nonce: u64,
}

impl CurveServer {
    pub(crate) const fn new(secret: CurveSecret, random: CurveRandom) -> Self {
        Self {
            secret,
            random,
            client_transient: None,
            shared: None,
            last_nonce: 0,
        }
    }

    fn sequence(&mut self, counter: u64) -> Result<(), Violation> {
        if counter <= self.last_nonce {
            return Err(Violation::InvalidSequence);
        }
        self.last_nonce = counter;
        Ok(())
    }

    /// Opens HELLO and answers with WELCOME.
    pub(crate) fn hello(&mut self, body: &[u8]) -> Result<BytesMut, Violation> {
        if body.len() != HELLO_BYTES {
            return Err(Violation::MalformedHello);
        }
        let mut reader = Reader::new(body);
        let fields = (
            reader.take(6),
            reader.array::<2>(),
            reader.take(72),
            reader.array::<32>(),
            reader.array::<8>(),
        );
        let (Some(_), Some(version), Some(_), Some(transient), Some(counter)) = fields else {
            return Err(Violation::MalformedHello);
        };
        if version != [1, 0] {
            return Err(Violation::MalformedHello);
        }
        let transient = CurveKey(transient);
        let counter = u64::from_be_bytes(counter);
        let cipher = SalsaBox::new(&transient.key(), &self.secret.key());
        let plain = open(
            &cipher,
            &short_nonce(b"CurveZMQHELLO---", counter),
            reader.rest(),
        )
        .ok_or(Violation::Cryptographic)?;
        if plain.iter().any(|octet| *octet != 0) {
            return Err(Violation::MalformedHello);
        }
        self.sequence(counter)?;
        self.client_transient = Some(transient);

        let mut kept = BytesMut::new();
        kept.put_slice(&transient.0);
        kept.put_slice(self.random.ephemeral.as_bytes());
        let mut inner = BytesMut::new();
        inner.put_slice(&self.random.ephemeral.public().0);
        inner.put_slice(&self.random.first_nonce);
        let jar = XSalsa20Poly1305::new(self.random.cookie_key.as_slice().into());
        seal(
            &jar,
            &nonce(b"COOKIE--", &self.random.first_nonce),
            &kept,
            &mut inner,
        );
        let mut out = BytesMut::with_capacity(WELCOME_BYTES);
        out.put_slice(b"\x07WELCOME");
        out.put_slice(&self.random.second_nonce);
        seal(
            &cipher,
            &nonce(b"WELCOME-", &self.random.second_nonce),
            &inner,
            &mut out,
        );
        Ok(out)
    }

    /// Opens INITIATE; what comes back is the client's long-term key and its metadata.
    pub(crate) fn initiate(&mut self, body: &[u8]) -> Result<(CurveKey, Bytes), Violation> {
        if body.len() < MIN_INITIATE_BYTES {
            return Err(Violation::MalformedInitiate);
        }
        let mut reader = Reader::new(body);
        let fields = (
            reader.take(9),
            reader.array::<16>(),
            reader.take(80),
            reader.array::<8>(),
        );
        let (Some(_), Some(cookie_nonce), Some(cookie), Some(counter)) = fields else {
            return Err(Violation::MalformedInitiate);
        };
        let jar = XSalsa20Poly1305::new(self.random.cookie_key.as_slice().into());
        let kept =
            open(&jar, &nonce(b"COOKIE--", &cookie_nonce), cookie).ok_or(Violation::KeyExchange)?;
        let mut kept = Reader::new(&kept);
        let (Some(client), Some(ours)) = (kept.array::<32>(), kept.array::<32>()) else {
            return Err(Violation::KeyExchange);
        };
        let client = CurveKey(client);
        if Some(client) != self.client_transient || &ours != self.random.ephemeral.as_bytes() {
            return Err(Violation::KeyExchange);
        }
        let counter = u64::from_be_bytes(counter);
        let shared = Shared::new(client, &self.random.ephemeral);
        let plain = open(
            &shared.cipher(),
            &short_nonce(b"CurveZMQINITIATE", counter),
            reader.rest(),
        )
        .ok_or(Violation::Cryptographic)?;
        self.sequence(counter)?;
        let mut inner = Reader::new(&plain);
        let fields = (
            inner.array::<32>(),
            inner.array::<16>(),
            inner.take(VOUCH_BYTES.saturating_sub(16)),
        );
        let (Some(long_term), Some(vouch_nonce), Some(vouch)) = fields else {
            return Err(Violation::MalformedInitiate);
        };
        let long_term = CurveKey(long_term);
        let cipher = SalsaBox::new(&long_term.key(), &self.random.ephemeral.key());
        let vouched = open(&cipher, &nonce(b"VOUCH---", &vouch_nonce), vouch)
            .ok_or(Violation::Cryptographic)?;
        let mut vouched = Reader::new(&vouched);
        let same = vouched.array::<32>() == Some(client.0)
            && vouched.array::<32>() == Some(self.secret.public().0);
        if !same {
            return Err(Violation::KeyExchange);
        }
        // The cookie key has done its work: a replay on this connection opens nothing.
        self.random.cookie_key = Zeroizing::new([0; 32]);
        self.shared = Some(shared);
        Ok((long_term, Bytes::copy_from_slice(inner.rest())))
    }

    pub(crate) fn ready(self, metadata: &[u8]) -> Option<(BytesMut, CurveSeal, CurveOpen)> {
        let shared = self.shared?;
        let mut body = BytesMut::with_capacity(MIN_READY_BYTES.saturating_add(metadata.len()));
        body.put_slice(b"\x05READY");
        body.put_u64(1);
        seal(
            &shared.cipher(),
            &short_nonce(b"CurveZMQREADY---", 1),
            metadata,
            &mut body,
        );
        let seal = shared.sealing(SERVER_PREFIX, 2);
        let open = shared.opening(CLIENT_PREFIX, self.last_nonce);
        Some((body, seal, open))
    }
}

// === traffic ===

const CLIENT_PREFIX: &[u8; 16] = b"CurveZMQMESSAGEC";
const SERVER_PREFIX: &[u8; 16] = b"CurveZMQMESSAGES";

/// Seals what leaves on one connection.
pub struct CurveSeal {
    boxes: Boxes,
    next: u64,
}

impl CurveSeal {
    /// Octets of the MESSAGE for a payload of this size.
    #[must_use]
    pub const fn sealed_bytes(payload_bytes: usize) -> usize {
        payload_bytes.saturating_add(MIN_MESSAGE_BYTES)
    }

    /// Appends the body of a MESSAGE: `07 MESSAGE`, nonce, box of the flags octet and the payload.
    ///
    /// # Errors
    ///
    /// [`Violation::InvalidSequence`] when the counter is used up; the connection must end.
    pub fn message(
        &mut self,
        flags: u8,
        payload: &[u8],
        out: &mut BytesMut,
    ) -> Result<(), Violation> {
        let counter = self.next;
        self.next = counter.checked_add(1).ok_or(Violation::InvalidSequence)?;
        out.reserve(Self::sealed_bytes(payload.len()));
        out.put_slice(b"\x07MESSAGE");
        out.put_u64(counter);
        let tag_at = out.len();
        out.put_bytes(0, BOX_OVERHEAD_BYTES);
        out.put_u8(flags);
        out.put_slice(payload);
        let sealed = out.get_mut(tag_at..).ok_or(Violation::MalformedMessage)?;
        self.boxes.seal(counter, sealed);
        Ok(())
    }
}

impl fmt::Debug for CurveSeal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CurveSeal")
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}

/// Opens what arrives on one connection.
pub struct CurveOpen {
    boxes: Boxes,
    last: u64,
}

impl CurveOpen {
    /// Opens the body of a MESSAGE, where it is, into its flags octet and payload.
    ///
    /// # Errors
    ///
    /// [`Violation::UnexpectedMessage`] for anything that is no MESSAGE, [`Violation::MalformedMessage`] for one too
    /// short, [`Violation::InvalidSequence`] and [`Violation::Cryptographic`].
    pub fn message(&mut self, mut body: BytesMut) -> Result<(u8, Bytes), Violation> {
        let mut reader = Reader::new(&body);
        if reader.take(8) != Some(b"\x07MESSAGE".as_slice()) {
            return Err(Violation::UnexpectedMessage);
        }
        if body.len() < MIN_MESSAGE_BYTES {
            return Err(Violation::MalformedMessage);
        }
        let counter = reader.array::<8>().ok_or(Violation::MalformedMessage)?;
        let counter = u64::from_be_bytes(counter);
        if counter <= self.last {
            return Err(Violation::InvalidSequence);
        }
        let sealed_at = body.len().saturating_sub(reader.rest().len());
        body.advance(sealed_at);
        if !self.boxes.open(counter, &mut body) {
            return Err(Violation::Cryptographic);
        }
        body.advance(TAG_BYTES);
        self.last = counter;
        let flags = *body.first().ok_or(Violation::MalformedMessage)?;
        body.advance(1);
        Ok((flags, body.freeze()))
    }
}

impl fmt::Debug for CurveOpen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CurveOpen")
            .field("last", &self.last)
            .finish_non_exhaustive()
    }
}
