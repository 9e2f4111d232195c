//! SASL frames. [AMQP10 5.3.3]

use bytes::{Bytes, BytesMut};

use super::decode_error::DecodeError;
use super::frame::{FrameKind, encode_frame};
use super::reader::Reader;
use super::writer::Writer;

/// A frame of the SASL negotiation, which precedes `open`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SaslFrame {
    /// `sasl-mechanisms`: the server's mechanisms, in order of preference.
    Mechanisms(Vec<Box<str>>),
    /// `sasl-init`: the client's choice of mechanism.
    Init {
        /// The name of the mechanism.
        mechanism: Box<str>,
        /// The initial response.
        response: Option<Bytes>,
    },
    /// `sasl-response`: the response to a challenge.
    Response(Bytes),
    /// `sasl-outcome`: the result of the negotiation.
    Outcome(SaslCode),
}

/// The result of a SASL negotiation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaslCode {
    /// Authentication succeeded.
    Ok,
    /// The credentials were rejected.
    Auth,
    /// A system error occurred.
    Sys,
    /// A transient system error occurred.
    SysTemp,
}

impl SaslFrame {
    /// The maximum size of a SASL frame. [AMQP10 5.3.2] allows only 512 bytes, but clients exceed
    /// that when the password is a token.
    pub const MAX_BYTES: usize = 16 << 10;

    /// Decodes a frame body.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] if the frame is malformed or unknown.
    pub fn decode(body: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        let code = reader.descriptor()?;
        let mut fields = reader.list()?;
        Ok(match code {
            0x40 => Self::Mechanisms(fields.symbols()?),
            0x41 => Self::Init {
                mechanism: fields.required_symbol("mechanism")?,
                response: fields.binary()?,
            },
            0x43 => Self::Response(fields.binary()?.unwrap_or_default()),
            0x44 => Self::Outcome(match fields.required_number::<u8>("code")? {
                0 => SaslCode::Ok,
                1 => SaslCode::Auth,
                4 => SaslCode::SysTemp,
                _ => SaslCode::Sys,
            }),
            code => return Err(DecodeError::Descriptor { code }),
        })
    }

    /// Appends the encoded frame.
    pub fn encode(&self, out: &mut BytesMut) {
        encode_frame(out, FrameKind::Sasl, 0, |out| {
            let mut writer = Writer::new(out);
            match self {
                Self::Mechanisms(names) => writer.described(0x40, |list| list.symbols(names)),
                Self::Init {
                    mechanism,
                    response,
                } => writer.described(0x41, |list| {
                    list.symbol(Some(mechanism));
                    list.binary(response.as_deref());
                }),
                Self::Response(bytes) => {
                    writer.described(0x43, |list| list.binary(Some(bytes)));
                }
                Self::Outcome(code) => writer.described(0x44, |list| {
                    list.ubyte(Some(match code {
                        SaslCode::Ok => 0,
                        SaslCode::Auth => 1,
                        SaslCode::Sys => 2,
                        SaslCode::SysTemp => 4,
                    }));
                }),
            }
        });
    }
}
