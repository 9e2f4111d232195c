//! CURVE command layouts, nonces and keys (26/CURVEZMQ). [`super::handshake`] sequences the
//! commands.
//!
//! In the RFC's notation, C and S are the long-term keys, C' and S' the transient keys, and lower
//! case denotes a secret key. A box is encrypted with X25519 and XSalsa20-Poly1305, and starts with
//! its 16-byte tag.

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
use super::cipher::{MessageCipher, TAG_BYTES};
use super::reader::Reader;

/// Size difference between a box and its plaintext.
pub const BOX_OVERHEAD_BYTES: usize = 16;

const HELLO_BYTES: usize = 200;
const WELCOME_BYTES: usize = 168;
const COOKIE_BYTES: usize = 96;
const VOUCH_BYTES: usize = 96;
const MIN_INITIATE_BYTES: usize = 257;
const MIN_READY_BYTES: usize = 30;
const MIN_MESSAGE_BYTES: usize = 33;

/// A CURVE secret key. It is omitted from `Debug` output and zeroized on drop.
#[derive(Clone)]
pub struct CurveSecret(Zeroizing<[u8; 32]>);

impl CurveSecret {
    /// Creates a secret key from its raw bytes.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Returns the raw bytes. Do not log them.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the corresponding public key.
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

/// The random values that one CURVE handshake needs.
#[derive(Clone)]
pub struct CurveRandom {
    /// The transient secret key, c' or s'.
    pub ephemeral: CurveSecret,
    /// Key of the cookie; server only.
    pub cookie_key: Zeroizing<[u8; 32]>,
    /// Nonce of the cookie (server) or of the vouch (client).
    pub first_nonce: [u8; 16],
    /// Nonce of WELCOME; server only.
    pub second_nonce: [u8; 16],
}

impl CurveRandom {
    /// Generates all values from `rng`.
    pub fn generate(rng: &mut impl rand::Rng) -> Self {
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

fn short_nonce(prefix: &[u8; 16], counter: u64) -> [u8; 24] {
    nonce(prefix, &counter.to_be_bytes())
}

fn nonce(prefix: &[u8], tail: &[u8]) -> [u8; 24] {
    let mut nonce = [0; 24];
    for (byte, value) in nonce.iter_mut().zip(prefix.iter().chain(tail)) {
        *byte = *value;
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
        // Unreachable: the cipher's size limit is far above any frame size.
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

/// The key agreed from the transient keys. It protects INITIATE, READY and all messages.
#[derive(Clone)]
struct SharedKey(Zeroizing<[u8; 32]>);

impl SharedKey {
    fn new(public: CurveKey, secret: &CurveSecret) -> Self {
        let point = Zeroizing::new(MontgomeryPoint(public.0).mul_clamped(*secret.0));
        let key = hsalsa::<U10>(point.as_bytes().into(), &[0; 16].into());
        Self(Zeroizing::new(key.into()))
    }

    /// Returns a cipher for handshake boxes, whose nonces share no prefix.
    fn cipher(&self) -> XSalsa20Poly1305 {
        XSalsa20Poly1305::new(self.0.as_slice().into())
    }

    fn encryptor(&self, prefix: &[u8; 16], next_nonce: u64) -> CurveEncryptor {
        CurveEncryptor {
            cipher: MessageCipher::new(&self.0, prefix),
            next_nonce,
        }
    }

    fn decryptor(&self, prefix: &[u8; 16], last_nonce: u64) -> CurveDecryptor {
        CurveDecryptor {
            cipher: MessageCipher::new(&self.0, prefix),
            last_nonce,
        }
    }
}

/// The client's half of the handshake.
pub(crate) struct CurveClient {
    pub(crate) secret: CurveSecret,
    pub(crate) server: CurveKey,
    pub(crate) random: CurveRandom,
    next_nonce: u64,
    transient: Option<(CurveKey, SharedKey)>,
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

    /// Decrypts WELCOME and returns the cookie.
    pub(crate) fn welcome(&mut self, body: &[u8]) -> Result<[u8; COOKIE_BYTES], Violation> {
        if body.len() != WELCOME_BYTES {
            return Err(Violation::MalformedWelcome);
        }
        let mut reader = Reader::new(body);
        let (Some(_), Some(long_nonce)) = (reader.take(8), reader.array::<16>()) else {
            return Err(Violation::MalformedWelcome);
        };
        let cipher = SalsaBox::new(&self.server.key(), &self.random.ephemeral.key());
        let plain = open(&cipher, &nonce(b"WELCOME-", &long_nonce), reader.rest())
            .ok_or(Violation::Cryptographic)?;
        let mut plain = Reader::new(&plain);
        let (Some(transient), Some(cookie)) = (plain.array::<32>(), plain.array()) else {
            return Err(Violation::MalformedWelcome);
        };
        let transient = CurveKey(transient);
        let shared = SharedKey::new(transient, &self.random.ephemeral);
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

    /// Decrypts READY, and returns the server's metadata and the message ciphers.
    pub(crate) fn ready(
        self,
        body: &[u8],
    ) -> Result<(Bytes, CurveEncryptor, CurveDecryptor), Violation> {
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
        let seal = shared.encryptor(CLIENT_PREFIX, self.next_nonce);
        let open = shared.decryptor(SERVER_PREFIX, counter);
        Ok((Bytes::copy_from_slice(&plain), seal, open))
    }
}

/// The server's half of the handshake.
pub(crate) struct CurveServer {
    secret: CurveSecret,
    random: CurveRandom,
    client_transient: Option<CurveKey>,
    shared: Option<SharedKey>,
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

    fn check_nonce(&mut self, counter: u64) -> Result<(), Violation> {
        if counter <= self.last_nonce {
            return Err(Violation::InvalidSequence);
        }
        self.last_nonce = counter;
        Ok(())
    }

    /// Decrypts HELLO and returns the WELCOME to send.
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
        if plain.iter().any(|byte| *byte != 0) {
            return Err(Violation::MalformedHello);
        }
        self.check_nonce(counter)?;
        self.client_transient = Some(transient);

        let mut cookie_plaintext = BytesMut::new();
        cookie_plaintext.put_slice(&transient.0);
        cookie_plaintext.put_slice(self.random.ephemeral.as_bytes());
        let mut inner = BytesMut::new();
        inner.put_slice(&self.random.ephemeral.public().0);
        inner.put_slice(&self.random.first_nonce);
        let cookie_cipher = XSalsa20Poly1305::new(self.random.cookie_key.as_slice().into());
        seal(
            &cookie_cipher,
            &nonce(b"COOKIE--", &self.random.first_nonce),
            &cookie_plaintext,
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

    /// Decrypts INITIATE, and returns the client's long-term key and its metadata.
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
        let cookie_cipher = XSalsa20Poly1305::new(self.random.cookie_key.as_slice().into());
        let cookie_plaintext = open(&cookie_cipher, &nonce(b"COOKIE--", &cookie_nonce), cookie)
            .ok_or(Violation::KeyExchange)?;
        let mut cookie_plaintext = Reader::new(&cookie_plaintext);
        let (Some(client), Some(secret)) = (
            cookie_plaintext.array::<32>(),
            cookie_plaintext.array::<32>(),
        ) else {
            return Err(Violation::KeyExchange);
        };
        let client = CurveKey(client);
        if Some(client) != self.client_transient || &secret != self.random.ephemeral.as_bytes() {
            return Err(Violation::KeyExchange);
        }
        let counter = u64::from_be_bytes(counter);
        let shared = SharedKey::new(client, &self.random.ephemeral);
        let plain = open(
            &shared.cipher(),
            &short_nonce(b"CurveZMQINITIATE", counter),
            reader.rest(),
        )
        .ok_or(Violation::Cryptographic)?;
        self.check_nonce(counter)?;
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
        let is_valid = vouched.array::<32>() == Some(client.0)
            && vouched.array::<32>() == Some(self.secret.public().0);
        if !is_valid {
            return Err(Violation::KeyExchange);
        }
        // Erase the cookie key, so that the cookie cannot be replayed on this connection.
        self.random.cookie_key = Zeroizing::new([0; 32]);
        self.shared = Some(shared);
        Ok((long_term, Bytes::copy_from_slice(inner.rest())))
    }

    pub(crate) fn ready(
        self,
        metadata: &[u8],
    ) -> Option<(BytesMut, CurveEncryptor, CurveDecryptor)> {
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
        let seal = shared.encryptor(SERVER_PREFIX, 2);
        let open = shared.decryptor(CLIENT_PREFIX, self.last_nonce);
        Some((body, seal, open))
    }
}

const CLIENT_PREFIX: &[u8; 16] = b"CurveZMQMESSAGEC";
const SERVER_PREFIX: &[u8; 16] = b"CurveZMQMESSAGES";

/// Encrypts the outgoing messages of one connection.
pub struct CurveEncryptor {
    cipher: MessageCipher,
    next_nonce: u64,
}

impl CurveEncryptor {
    /// Returns the size of the MESSAGE command for a payload of this size.
    #[must_use]
    pub const fn sealed_bytes(payload_bytes: usize) -> usize {
        payload_bytes.saturating_add(MIN_MESSAGE_BYTES)
    }

    /// Appends the body of a MESSAGE command: its name, the nonce, and a box with the flags byte
    /// and the payload.
    ///
    /// # Errors
    ///
    /// Returns [`Violation::InvalidSequence`] if the nonce counter is exhausted. The connection
    /// must then be closed.
    pub fn encrypt(
        &mut self,
        flags: u8,
        payload: &[u8],
        out: &mut BytesMut,
    ) -> Result<(), Violation> {
        let counter = self.next_nonce;
        self.next_nonce = counter.checked_add(1).ok_or(Violation::InvalidSequence)?;
        out.reserve(Self::sealed_bytes(payload.len()));
        out.put_slice(b"\x07MESSAGE");
        out.put_u64(counter);
        let tag_offset = out.len();
        out.put_bytes(0, BOX_OVERHEAD_BYTES);
        out.put_u8(flags);
        out.put_slice(payload);
        let sealed = out
            .get_mut(tag_offset..)
            .ok_or(Violation::MalformedMessage)?;
        self.cipher.seal(counter, sealed);
        Ok(())
    }
}

impl fmt::Debug for CurveEncryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CurveEncryptor")
            .field("next_nonce", &self.next_nonce)
            .finish_non_exhaustive()
    }
}

/// Decrypts the incoming messages of one connection.
pub struct CurveDecryptor {
    cipher: MessageCipher,
    last_nonce: u64,
}

impl CurveDecryptor {
    /// Decrypts the body of a MESSAGE command in place, and returns the flags byte and the payload.
    ///
    /// # Errors
    ///
    /// Returns [`Violation::UnexpectedMessage`] for another command,
    /// [`Violation::MalformedMessage`] if it is too short, [`Violation::InvalidSequence`] for a
    /// replayed nonce, or [`Violation::Cryptographic`].
    pub fn decrypt(&mut self, mut body: BytesMut) -> Result<(u8, Bytes), Violation> {
        let mut reader = Reader::new(&body);
        if reader.take(8) != Some(b"\x07MESSAGE".as_slice()) {
            return Err(Violation::UnexpectedMessage);
        }
        if body.len() < MIN_MESSAGE_BYTES {
            return Err(Violation::MalformedMessage);
        }
        let counter = reader.array::<8>().ok_or(Violation::MalformedMessage)?;
        let counter = u64::from_be_bytes(counter);
        if counter <= self.last_nonce {
            return Err(Violation::InvalidSequence);
        }
        let box_offset = body.len().saturating_sub(reader.rest().len());
        body.advance(box_offset);
        if !self.cipher.open(counter, &mut body) {
            return Err(Violation::Cryptographic);
        }
        body.advance(TAG_BYTES);
        self.last_nonce = counter;
        let flags = *body.first().ok_or(Violation::MalformedMessage)?;
        body.advance(1);
        Ok((flags, body.freeze()))
    }
}

impl fmt::Debug for CurveDecryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CurveDecryptor")
            .field("last_nonce", &self.last_nonce)
            .finish_non_exhaustive()
    }
}
