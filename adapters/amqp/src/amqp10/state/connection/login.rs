//! The server side of protocol header exchange and SASL. [AMQP10 2.2] [AMQP10 5.3]

use bytes::BytesMut;
use weida_engine::metrics::RefusedCause;

use super::{Connection, Event, Phase};
use crate::amqp10::codec::{Frame, ProtocolHeader, SaslCode, SaslFrame};

impl Connection {
    /// Sends the outcome of a login. Any code other than `Ok` closes the connection.
    pub fn finish_login(&mut self, code: SaslCode) {
        if self.phase == Phase::Authenticating {
            SaslFrame::Outcome(code).encode(&mut self.out);
            self.phase = match code {
                SaslCode::Ok => Phase::Authenticated,
                _ => Phase::Closed,
            };
        }
    }

    /// Returns once why the handshake ended before a login could be checked.
    pub(crate) const fn take_failed_handshake(&mut self) -> Option<RefusedCause> {
        self.failed_handshake.take()
    }

    pub(super) fn read_header(&mut self, input: &mut BytesMut) -> bool {
        let expects_sasl =
            !self.limits.mechanisms.is_empty() && self.phase == Phase::AwaitingHeader;
        let accepts_amqp = self.phase == Phase::Authenticated || self.limits.anonymous;
        match ProtocolHeader::take(input) {
            Ok(None) => return false,
            Ok(Some(ProtocolHeader::Sasl)) if expects_sasl => {
                self.out.extend_from_slice(ProtocolHeader::Sasl.as_bytes());
                let offered = self.limits.mechanisms.clone();
                SaslFrame::Mechanisms(offered).encode(&mut self.out);
                self.phase = Phase::AwaitingSaslInit;
            }
            Ok(Some(ProtocolHeader::Amqp)) if accepts_amqp => {
                self.out.extend_from_slice(ProtocolHeader::Amqp.as_bytes());
                self.phase = Phase::AwaitingOpen;
            }
            header => {
                self.failed_handshake = Some(match header {
                    Ok(_) => RefusedCause::NotAuthenticated,
                    Err(_) => RefusedCause::Malformed,
                });
                // Respond to an unsupported header with a supported one. [AMQP10 2.2]
                let supported = if expects_sasl {
                    ProtocolHeader::Sasl
                } else {
                    ProtocolHeader::Amqp
                };
                self.out.extend_from_slice(supported.as_bytes());
                self.phase = Phase::Closed;
                return false;
            }
        }
        true
    }

    pub(super) fn on_sasl_frame(&mut self, frame: &Frame) -> bool {
        match SaslFrame::decode(&frame.body) {
            Ok(SaslFrame::Init {
                mechanism,
                response,
            }) if self.limits.mechanisms.contains(&mechanism) => {
                self.phase = Phase::Authenticating;
                let response = response.unwrap_or_default();
                self.events.push_back(Event::Login {
                    mechanism,
                    response,
                });
                true
            }
            Ok(SaslFrame::Init { .. }) => self.fail_login(SaslCode::Auth),
            _ => self.fail_login(SaslCode::Sys),
        }
    }

    pub(super) fn fail_login(&mut self, code: SaslCode) -> bool {
        self.failed_handshake = Some(match code {
            SaslCode::Auth => RefusedCause::NotAuthenticated,
            _ => RefusedCause::Malformed,
        });
        SaslFrame::Outcome(code).encode(&mut self.out);
        self.phase = Phase::Closed;
        false
    }
}
