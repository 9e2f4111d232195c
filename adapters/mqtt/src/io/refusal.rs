//! Who is not let in, and what is said of it: a code to the client, a line to the operator. [mqtt 3.4]

use std::fmt;

use tracing::info;
use weida_bridge::metrics::RefusedOp;
use weida_bridge::{Claim, TurnedAway as Told};

use super::gate::TurnedAway;
use super::host::Host;
use crate::auth::{Caller, ClientCertificate};
use crate::codec::{Connect, ReasonCode, UserProperties};
use crate::metrics::Cause;
use crate::session::Attachment;

/// Why a CONNECT is refused.
#[derive(Debug, Clone, Copy)]
pub(super) struct No {
    pub(super) reason: ReasonCode,
    pub(super) cause: Cause,
}

impl No {
    pub(super) const fn new(reason: ReasonCode, cause: Cause) -> Self {
        Self { reason, cause }
    }

    /// Says who was refused and why: what a client claims of itself as claims, what it proved as proofs. Where it comes from
    /// is in the connection's span.
    pub(super) fn log(self, connect: Option<&Connect>, certificate: Option<&ClientCertificate>) {
        let user = connect.and_then(|it| it.user_name.as_ref());
        let user = user.map(|name| Claim(name.as_str()));
        let id = connect.map(|it| Claim(it.client_id.as_str()));
        let key = certificate.map(|it| Hex(it.spki_sha256()));
        let subject = certificate.and_then(ClientCertificate::subject).map(Claim);
        info!(
            cause = self.cause.as_str(),
            code = %Code(self.reason),
            claimed_user = user.as_ref().map(tracing::field::debug),
            claimed_id = id.as_ref().map(tracing::field::debug),
            certificate_key = key.as_ref().map(tracing::field::display),
            certificate_subject = subject.as_ref().map(tracing::field::debug),
            "connect refused"
        );
    }
}

impl<I> Host<I> {
    /// Tells the operator of somebody who did not get in.
    pub(super) fn tell_no(&self, no: No, connect: Option<&Connect>, from: Option<Caller>) {
        self.cx.turned_away(&Told {
            foreign_id: connect.map(|it| it.client_id.as_str().to_owned()),
            address: from.map(|it| it.to_string()),
            answer: Some(Code(no.reason).to_string()),
            ..Told::new(&self.name, RefusedOp::Connect, no.cause.as_str())
        });
    }

    /// Tells the operator of a client that may not do something.
    pub(super) fn tell_refused(
        &self,
        client: &Attachment,
        op: RefusedOp,
        no: No,
        name: Option<&str>,
    ) {
        let key = client.session().key();
        self.cx.turned_away(&Told {
            principal: Some(key.principal.to_string()),
            foreign_id: Some(key.foreign_id.to_string()),
            address: client.shown().address.clone(),
            name: name.map(str::to_owned),
            answer: Some(Code(no.reason).to_string()),
            ..Told::new(&self.name, op, no.cause.as_str())
        });
    }
}

impl From<TurnedAway> for No {
    fn from(away: TurnedAway) -> Self {
        match away {
            TurnedAway::Rate => Self::new(ReasonCode::ConnectionRateExceeded, Cause::RateLimited),
            TurnedAway::PerAddress => Self::new(ReasonCode::QuotaExceeded, Cause::Limit),
            TurnedAway::Banned => Self::new(ReasonCode::Banned, Cause::Banned),
        }
    }
}

/// A code as the standard and the documentation spell it: `0x87`.
pub(super) struct Code(pub(super) ReasonCode);

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#04x}", self.0.code())
    }
}

/// What a client says of itself in User Properties: the first of them, as claims. [mqtt 3.3]
pub(super) struct Labels<'a>(pub(super) &'a UserProperties);

/// Pairs that a line shows.
const SHOWN_LABELS: usize = 8;

impl fmt::Debug for Labels<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().take(SHOWN_LABELS);
        let claims = pairs.map(|(name, value)| (Claim(name), Claim(value)));
        f.debug_map().entries(claims).finish()
    }
}

struct Hex<T>(T);

impl<T: AsRef<[u8]>> fmt::Display for Hex<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("sha256:")?;
        self.0
            .as_ref()
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As the documentation writes codes and keys.
    #[test]
    fn what_a_line_shows() {
        assert_eq!(Code(ReasonCode::NotAuthorized).to_string(), "0x87");
        assert_eq!(Hex([0xab, 1]).to_string(), "sha256:ab01");
    }
}
