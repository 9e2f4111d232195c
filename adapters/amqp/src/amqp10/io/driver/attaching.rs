//! The answer to a link that a client asks for. [amqp 4]

use tokio::io::{AsyncRead, AsyncWrite};
use tracing::{debug, info};
use weida_bridge::TurnedAway;
use weida_bridge::metrics as general;

use super::Driver;
use super::others::Brings;
use crate::amqp10::codec::{Attach, Condition, ErrorBody, Role, Target, Value};
use crate::amqp10::io::attach::{Granted, No, judge};
use crate::amqp10::io::kept::Earlier;
use crate::amqp10::io::opening::Answer;
use crate::amqp10::metrics::RefusedOp;
use crate::amqp10::state::LinkId;

impl<S: AsyncRead + AsyncWrite + Send + 'static> Driver<S> {
    pub(super) fn on_attach(&mut self, link: LinkId, attach: Box<Attach>) {
        if self.stops {
            let error = ErrorBody::new(Condition::DetachForced, "the gateway is shutting down");
            return self.connection.refuse(link, error);
        }
        let Some(caller) = &self.caller else { return };
        match judge(&self.host, caller, &attach) {
            Err(no) => self.deny(link, &attach, no),
            Ok(granted) => {
                let container_id = self.container_id.as_deref().unwrap_or_default();
                let answer = self.openings.open(
                    (link, attach, granted),
                    &self.host,
                    (&caller.principal, container_id),
                    self.from,
                );
                if let Some(answer) = answer {
                    self.attached(answer);
                }
            }
        }
    }

    /// Answers a link that is ours.
    pub(super) fn attached(&mut self, answer: Answer) {
        let Answer {
            link,
            attach,
            granted,
            opened,
        } = answer;
        let opened = match opened {
            Ok(opened) => opened,
            Err(no) => return self.deny(link, &attach, no),
        };
        match granted {
            Granted::In(inlet, accepted) => {
                if let Some(inlets) = &mut self.inlets {
                    inlets.attach(link, &inlet);
                }
                // We have none of its earlier deliveries, so it sends them again. [AMQP10 2.6.13]
                let ours = attach.unsettled.map(|_| Value::Map(Vec::new()));
                self.connection.accept_again(link, accepted, ours, false);
                if let Some(streaming) = inlet.streaming() {
                    self.connection.watch_above(link, streaming.above_bytes());
                }
            }
            Granted::Answers(accepted) => {
                self.others.insert(link, Brings::Answers);
                self.connection.accept(link, accepted);
            }
            Granted::Relay(accepted) => {
                self.others.insert(link, Brings::Anything);
                self.connection.accept(link, accepted);
            }
            Granted::Replies(address, accepted) => {
                self.outs.attach_replies(link, address);
                self.connection.accept(link, accepted);
            }
            Granted::Out(wish, accepted) => {
                let earlier = Earlier {
                    unsettled: attach.unsettled.as_ref(),
                    is_partial: attach.incomplete_unsettled,
                    frame_bytes: self.connection.peer_frame_bytes(),
                };
                let reads = (wish.outlet, wish.topics);
                let ours = self.outs.attach(link, reads, opened, earlier, &self.host);
                self.connection
                    .accept_again(link, accepted, ours.map, ours.is_partial);
            }
        }
    }

    /// Another connection has the links now that it asked for.
    pub(super) fn give_over(&mut self) {
        for (link, by) in self.openings.taken_over() {
            // A client that came back, or somebody with its login: whoever looks has to tell. [weida S8-35]
            info!(from = %self.from, %by, "link taken over by another connection");
            let why = "link was taken over by another connection";
            let error = ErrorBody::new(Condition::Stolen, why);
            self.connection.detach(link, Some(error));
        }
    }

    fn deny(&mut self, link: LinkId, attach: &Attach, no: No) {
        debug!(condition = %no.error.condition, "link refused");
        let address = match attach.role {
            Role::Sender => attach.target.as_ref().and_then(Target::address),
            Role::Receiver => {
                let source = attach.source.as_ref();
                source.and_then(|it| it.address.as_deref())
            }
        };
        self.turned_away(&no, address);
        self.connection.refuse(link, no.error);
    }

    /// Counts that a link was refused, and tells whoever operates the process.
    pub(super) fn turned_away(&self, no: &No, address: Option<&str>) {
        self.host.metrics.refused(no.op, no.why).inc();
        let op = match no.op {
            RefusedOp::Connect => general::RefusedOp::Connect,
            RefusedOp::Publish => general::RefusedOp::Publish,
            RefusedOp::Subscribe => general::RefusedOp::Subscribe,
        };
        let caller = self.caller.as_ref();
        self.host.cx.turned_away(&TurnedAway {
            principal: caller.map(|it| it.principal.to_string()),
            foreign_id: self.container_id.as_deref().map(str::to_owned),
            address: Some(self.from.to_string()),
            name: address.map(str::to_owned),
            answer: Some(no.error.condition.to_string()),
            ..TurnedAway::new(&self.host.config.name, op, no.why.as_str())
        });
    }
}
