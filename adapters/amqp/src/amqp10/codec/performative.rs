//! The body of an AMQP frame. [AMQP10 2.7]

use bytes::{Bytes, BytesMut};

use super::decode_error::DecodeError;
use super::error::ErrorBody;
use super::frame::{FrameKind, encode_frame};
use super::link::{Attach, Detach};
use super::open::Open;
use super::reader::Reader;
use super::session::{Begin, Flow};
use super::transfer::{Disposition, Transfer};
use super::writer::Writer;

const END: u64 = 0x17;
const CLOSE: u64 = 0x18;

/// One of the nine AMQP performatives.
#[derive(Debug, Clone, PartialEq)]
pub enum Performative {
    /// Opens the connection.
    Open(Open),
    /// Begins a session.
    Begin(Begin),
    /// Attaches a link.
    Attach(Box<Attach>),
    /// Updates session windows and link credit.
    Flow(Flow),
    /// Transfers a message or a part of one.
    Transfer(Transfer),
    /// Updates the state of deliveries.
    Disposition(Disposition),
    /// Detaches a link.
    Detach(Detach),
    /// Ends a session, with an error or without one.
    End(Option<ErrorBody>),
    /// Closes the connection, with an error or without one.
    Close(Option<ErrorBody>),
}

impl Performative {
    /// Decodes a frame body. Returns the performative and the payload after it, which only a
    /// `transfer` has.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] if the performative is malformed or unknown.
    pub fn decode(body: &Bytes) -> Result<(Self, Bytes), DecodeError> {
        let mut reader = Reader::new(body);
        let performative = match reader.descriptor()? {
            Open::CODE => Self::Open(Open::read(&mut reader)?),
            Begin::CODE => Self::Begin(Begin::read(&mut reader)?),
            Attach::CODE => Self::Attach(Box::new(Attach::read(&mut reader)?)),
            Flow::CODE => Self::Flow(Flow::read(&mut reader)?),
            Transfer::CODE => Self::Transfer(Transfer::read(&mut reader)?),
            Disposition::CODE => Self::Disposition(Disposition::read(&mut reader)?),
            Detach::CODE => Self::Detach(Detach::read(&mut reader)?),
            END => Self::End(ErrorBody::read(&mut reader.list()?)?),
            CLOSE => Self::Close(ErrorBody::read(&mut reader.list()?)?),
            code => return Err(DecodeError::Descriptor { code }),
        };
        Ok((performative, reader.remainder()))
    }

    /// Appends a frame with this performative, followed by `payload`.
    pub fn encode(&self, channel: u16, payload: &[u8], out: &mut BytesMut) {
        encode_frame(out, FrameKind::Amqp, channel, |out| {
            let mut writer = Writer::new(out);
            match self {
                Self::Open(body) => body.write(&mut writer),
                Self::Begin(body) => body.write(&mut writer),
                Self::Attach(body) => body.write(&mut writer),
                Self::Flow(body) => body.write(&mut writer),
                Self::Transfer(body) => body.write(&mut writer),
                Self::Disposition(body) => body.write(&mut writer),
                Self::Detach(body) => body.write(&mut writer),
                Self::End(error) => write_error(END, error.as_ref(), &mut writer),
                Self::Close(error) => write_error(CLOSE, error.as_ref(), &mut writer),
            }
            writer.octets(payload);
        });
    }
}

/// Writes a performative whose only field is an error.
fn write_error(code: u64, error: Option<&ErrorBody>, writer: &mut Writer<'_>) {
    writer.described(code, |list| {
        list.field(error, |writer, error| error.write(writer))
    });
}
