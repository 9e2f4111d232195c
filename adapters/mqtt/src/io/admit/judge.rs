//! Who is let in, as whom, and who has the ClientID. [mqtt 9]

use std::future::poll_fn;
use std::sync::Arc;

use rand::Rng;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weida_bridge::SessionKey;

use super::super::intake::Intakes;
use super::super::refusal::No;
use super::super::stream::Stream;
use super::Opening;
use super::transport::Place;
use crate::acl::{Access, NoAccess};
use crate::auth::{self, Accepted, Caller, Denied, Login};
use crate::codec::{Connect, ReasonCode, Will};
use crate::metrics::Cause;
use crate::session::{Claim, Condition, Estate, Newcomer, NoClaim, Token, Waiter};

/// A session that is claimed and not served yet.
pub(super) struct Admitted {
    pub(super) claim: Claim,
    pub(super) assigned: Option<String>,
}

impl<I: Intakes> Opening<'_, I> {
    /// Whether this CONNECT becomes a session, in the order that tells strangers least.
    pub(super) async fn admit(
        &mut self,
        stream: &mut Stream,
        from: Caller,
        connect: &Connect,
        stop: &CancellationToken,
        place: &mut Place,
    ) -> Result<Admitted, Option<No>> {
        let host = self.host;
        let no = |reason, cause| Some(No { reason, cause });
        if stop.is_cancelled() {
            return Err(no(ReasonCode::ServerUnavailable, Cause::Draining));
        }
        let user = connect.user_name.as_ref().map(|name| name.as_str());
        if user.is_some_and(|user| user.len() > 128)
            || connect
                .password
                .as_ref()
                .is_some_and(|p| p.expose().len() > 512)
        {
            return Err(no(
                ReasonCode::BadUserNameOrPassword,
                Cause::NotAuthenticated,
            ));
        }
        let label = connect.client_id.as_str();
        let now = Instant::now();
        if !host.gate.may_log_in(from.ip(), user, now)
            || host.gate.is_key_banned(from.ip(), label, now)
        {
            return Err(no(ReasonCode::Banned, Cause::Banned));
        }
        let accepted = self
            .authenticate(stream, from, connect, user, place)
            .await?;
        if label.len() > host.config.options.mqtt.max_client_id_bytes.get() {
            return Err(no(ReasonCode::ClientIdentifierNotValid, Cause::NameTooLong));
        }
        let assigned = label.is_empty().then(assigned_client_id);
        let client_id: Arc<str> = assigned.as_deref().unwrap_or(label).into();
        let tenant = host.config.tenant();
        let access = Access::decide(&host.grants, &host.name, tenant, &accepted, &client_id)
            .map_err(|denied| match denied {
                NoAccess::NoGrant => no(ReasonCode::NotAuthorized, Cause::NotAuthorized),
                NoAccess::ClientId => {
                    no(ReasonCode::ClientIdentifierNotValid, Cause::NotAuthorized)
                }
            })?;
        if let Some(will) = &connect.will
            && (will.topic.is_reserved()
                || !access.may_will(&will.topic)
                || (will.retain && !access.may_retain(&will.topic)))
        {
            return Err(no(ReasonCode::NotAuthorized, Cause::NotAuthorized));
        }
        let key = host.table_key(&accepted.principal, &client_id);
        if !host.sessions.contains(&key) && host.is_full() {
            return Err(no(ReasonCode::QuotaExceeded, Cause::Limit));
        }
        let expiry_secs = host.session_expiry(host.asked_expiry(connect), &accepted.principal);
        if expiry_secs > 0 && host.keeps_sessions() {
            // What cannot be promised is not begun. Of a full store, clients may still fetch what they have in it.
            match host.sessions.journal().condition() {
                Condition::Failing => {
                    return Err(no(ReasonCode::ServerUnavailable, Cause::Internal));
                }
                Condition::Full if !host.sessions.contains(&key) => {
                    return Err(no(ReasonCode::QuotaExceeded, Cause::Limit));
                }
                Condition::Full | Condition::Well => {}
            }
        }
        let newcomer = Newcomer {
            clean_start: connect.clean_start,
            survives: expiry_secs > 0,
            home: host.home(&accepted.principal),
            key: SessionKey::new(
                Arc::clone(&host.group),
                accepted.principal.clone(),
                client_id,
            ),
            link: host.link(accepted, access, &key.client_id, Some(from)),
            table_key: key,
        };
        let claim = host.sessions.claim(&newcomer).await;
        let mut claim = claim.map_err(|refused| Some(self.no_claim(refused, from, label)))?;
        if claim.took_over {
            host.metrics.takeovers_same.add(1);
        }
        let kept = claim.begin(Estate {
            expiry_secs,
            will: connect.will.as_ref().map(detached).map(Box::new),
            will_stays: false,
        });
        let mut waiter = Waiter::new(host.sessions.journal());
        let keeping = poll_fn(|cx| waiter.poll(kept, cx));
        if kept != Token::KEPT && timeout_at(self.deadline, keeping).await.is_err() {
            // The client hears that it is not in, so nothing of this attempt counts.
            return Err(no(ReasonCode::ServerUnavailable, Cause::Internal));
        }
        claim.enter();
        Ok(Admitted { claim, assigned })
    }

    #[cfg_attr(
        not(feature = "scram"),
        expect(
            clippy::needless_pass_by_ref_mut,
            unused_variables,
            reason = "only SCRAM exchanges further packets"
        )
    )]
    async fn authenticate(
        &mut self,
        stream: &mut Stream,
        from: Caller,
        connect: &Connect,
        user: Option<&str>,
        place: &mut Place,
    ) -> Result<Accepted, Option<No>> {
        #[cfg(feature = "scram")]
        if connect.properties.authentication_method.is_some() {
            return Box::pin(self.prove(stream, from, connect, place)).await;
        }
        let certificate = stream.certificate();
        let login = Login {
            user_name: user,
            password: connect.password.as_ref().map(|password| password.expose()),
            certificate: certificate.as_ref(),
            from,
        };
        let checked = auth::authenticate(
            &self.host.config.common.auth,
            login,
            self.host.passwords.as_ref(),
        );
        let begun = Instant::now();
        let accepted = checked.await;
        self.host
            .metrics
            .logins
            .observe(begun.elapsed().as_secs_f64());
        accepted.map_err(|denied| match denied {
            Denied::Busy => Some(No {
                reason: ReasonCode::ServerBusy,
                cause: Cause::RateLimited,
            }),
            Denied::NotAuthenticated => {
                self.host.gate.login_failed(from.ip(), user, Instant::now());
                Some(No {
                    reason: ReasonCode::BadUserNameOrPassword,
                    cause: Cause::NotAuthenticated,
                })
            }
        })
    }

    fn no_claim(&self, refused: NoClaim, from: Caller, label: &str) -> No {
        match refused {
            NoClaim::OtherPrincipal => {
                self.host.metrics.takeovers_other.add(1);
                No {
                    reason: ReasonCode::ClientIdentifierNotValid,
                    cause: Cause::LabelInUse,
                }
            }
            NoClaim::Flapping => {
                self.host.gate.ban_key(from.ip(), label, Instant::now());
                No {
                    reason: ReasonCode::Banned,
                    cause: Cause::Banned,
                }
            }
            NoClaim::Busy => No {
                reason: ReasonCode::ServerBusy,
                cause: Cause::Internal,
            },
            NoClaim::Limit => No {
                reason: ReasonCode::QuotaExceeded,
                cause: Cause::Limit,
            },
        }
    }
}

/// The will lives longer than the CONNECT packet, so it does not keep the CONNECT packet alive.
fn detached(will: &Will) -> Will {
    let mut will = will.clone();
    will.topic = will.topic.detached();
    will.payload = bytes::Bytes::copy_from_slice(&will.payload);
    will
}

/// `auto-` and 22 characters: 128 bits nobody can guess. [mqtt 9.4]
fn assigned_client_id() -> String {
    const BASE62: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let mut number: u128 = rand::rng().random();
    let mut id = String::from("auto-");
    for _ in 0..22 {
        id.push(char::from(BASE62[(number % 62) as usize]));
        number /= 62;
    }
    id
}
