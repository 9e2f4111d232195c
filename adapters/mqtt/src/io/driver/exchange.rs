//! QoS 2 from the client: each identifier is handed out once, whatever is repeated. [mqtt 4.5]

use super::super::acks::{Owed, RefusedPublish, Verdict};
use super::super::intake::Intakes;
use super::{Driver, End};
use crate::codec::{Packet, PacketId, Publish, QoS, ReasonCode};
use crate::metrics::{Cause, Closed};
use crate::session::{Exchange, Token, print};

/// What a QoS 2 PUBLISH is.
pub(super) enum Begun {
    /// The first one: everybody gets it.
    First,
    /// A repeat whose routes gave no answer: they are asked again, sessions are not.
    RoutesAgain,
    /// A repeat that was handed out, with its answer if that is known.
    Known(Option<Verdict>),
}

impl<I: Intakes> Driver<I> {
    pub(super) fn begin_exchange(
        &self,
        packet_id: PacketId,
        publish: &Publish,
    ) -> Result<Begun, End> {
        let max = if self.is_v5() {
            self.host.config.options.mqtt.receive_maximum.get()
        } else {
            // No limit was announced: what is open is accounted like everything that the client makes us hold.
            usize::from(u16::MAX)
        };
        let tells_apart = self.session.received().tells_apart();
        let print = tells_apart.then(|| print(publish));
        let mut received = self.session.received();
        let repeat = received.is_repeat(packet_id, publish.dup, print);
        let begun = received.begin(packet_id, repeat, max);
        drop(received);
        Ok(match begun {
            Ok(None) => Begun::First,
            Ok(Some(Exchange::Unsure)) => Begun::RoutesAgain,
            Ok(Some(Exchange::Deciding)) => Begun::Known(None),
            Ok(Some(decided)) => Begun::Known(Some(verdict_of(decided))),
            Err(_) => {
                // A client that releases nothing must not grow our memory. [mqtt 18 #45]
                let reason = ReasonCode::ReceiveMaximumExceeded;
                return Err(End::told(Closed::ReceiveMaximum, reason));
            }
        })
    }

    /// The next acknowledgement whose turn has come. It may decide a repeat that stands right behind it.
    pub(super) fn next_owed(&mut self) -> Option<Owed> {
        if !self.repeated.is_empty() {
            self.settle_repeated();
        }
        self.acks.line.pop()
    }

    /// Settles repeats whose first copy was decided meanwhile, by this connection or by what is left of an earlier one.
    fn settle_repeated(&mut self) {
        let mut received = self.session.received();
        let acks = &mut self.acks.line;
        self.repeated.retain(|(packet_id, serial)| {
            let decided = received.decided(*packet_id);
            if let Some(decided) = decided {
                acks.settle(*serial, verdict_of(decided));
            }
            decided.is_none()
        });
    }

    /// The acknowledgement of a publish, and what has to be kept before it leaves.
    pub(super) fn acknowledgement(
        &mut self,
        packet_id: PacketId,
        qos: QoS,
        code: ReasonCode,
    ) -> (Token, Packet) {
        if qos != QoS::ExactlyOnce {
            return (Token::KEPT, self.connection.puback(packet_id, code));
        }
        let accepted = (!code.is_error()).then_some(Exchange::Accepted(code));
        let mut received = self.session.received();
        received.decide(packet_id, accepted);
        let token = received.changed();
        drop(received);
        (token, self.connection.pubrec(packet_id, code))
    }

    pub(super) fn on_released(&mut self, packet_id: PacketId) -> Result<(), End> {
        let mut received = self.session.received();
        let known = received.release(packet_id);
        let token = received.changed();
        drop(received);
        let pubcomp = self.connection.pubcomp(packet_id, known);
        self.answer_after(token, pubcomp)
    }
}

fn verdict_of(decided: Exchange) -> Verdict {
    match decided {
        Exchange::Accepted(ReasonCode::NoMatchingSubscribers) => Verdict::Nobody,
        Exchange::Accepted(_) => Verdict::Done,
        Exchange::Deciding | Exchange::Unsure => Verdict::Withheld,
        Exchange::Refused(code) => {
            let cause = match code {
                ReasonCode::NotAuthorized => Cause::NotAuthorized,
                ReasonCode::TopicNameInvalid => Cause::BadName,
                _ => Cause::Limit,
            };
            Verdict::Refused(RefusedPublish::new(code, cause))
        }
    }
}
