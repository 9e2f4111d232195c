//! Authenticates one peer during its handshake, and ends its connection when the login is revoked.

use std::any::Any;
use std::future::{pending, ready};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use tokio::time::timeout;
use weida_engine::access::account::Resource;
use weida_engine::access::auth::{
    ClientInfo, Identity, InputMeter, LimitReached, Login, LoginError, Permit, Registration,
};
use weida_engine::access::sockets::SocketBuffers;
use weida_engine::adapter::refusal::{ConnectRefusal, RefusedClient};
use weida_engine::metrics::RefusedCause;
use weida_engine::{BoxFuture, Principal, Reason};

use super::acl::Permissions;
use super::gate::{EndSignal, PeerLogin, SocketGate};
use super::memory::PeerMemory;
use crate::bridge::SocketPattern;
use crate::bridge::config::settings::{ListenerAuth, Side};
use crate::core::pipe::SendAccount;
use crate::engine::gate::{Gate, GatedBuffers, GatedConnection};
use crate::z85;
use crate::zap::{ZapFuture, ZapHandler, ZapReply, ZapRequest};
use crate::zmtp::Credentials;

/// How long a peer waits for the slot of the peer that was evicted for it.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(500);
/// The largest message of a subscriber without permissions. It has room for any subscription.
const UNPERMITTED_MESSAGE_BYTES: u64 = 8 << 10;

/// The gate's state for one connection.
#[derive(Debug)]
pub(crate) struct PeerAuthenticator {
    gate: Arc<SocketGate>,
    pub(crate) number: u64,
    remote: Option<SocketAddr>,
    pub(crate) permit: Arc<Permit>,
    input_meter: Mutex<InputMeter>,
    pub(crate) end: Arc<EndSignal>,
    login: OnceLock<Arc<PeerLogin>>,
    registration: OnceLock<Registration>,
    /// Set if the peer had a permission when it logged in. Strangers can make any number of keys.
    memory: OnceLock<Arc<PeerMemory>>,
}

/// The reason for rejecting a peer in the handshake.
struct Denial {
    refusal: ConnectRefusal,
    principal: Option<Principal>,
}

impl Denial {
    fn new(cause: RefusedCause, reason: &'static str) -> Self {
        ConnectRefusal::new(cause, Reason::new(reason)).into()
    }
}

impl<T: Into<ConnectRefusal>> From<T> for Denial {
    fn from(refusal: T) -> Self {
        Self {
            refusal: refusal.into(),
            principal: None,
        }
    }
}

impl PeerAuthenticator {
    pub(crate) fn new(
        gate: Arc<SocketGate>,
        number: u64,
        remote: Option<SocketAddr>,
        permit: Permit,
    ) -> Self {
        Self {
            gate,
            number,
            remote,
            input_meter: Mutex::new(permit.input_meter()),
            permit: Arc::new(permit),
            end: Arc::default(),
            login: OnceLock::new(),
            registration: OnceLock::new(),
            memory: OnceLock::new(),
        }
    }

    fn client<'a>(&'a self, client_id: Option<&'a str>) -> ClientInfo<'a> {
        ClientInfo {
            listener: &self.gate.settings.name,
            address: self.remote.map(|remote| remote.ip()),
            client_id,
        }
    }

    fn has_permission(&self) -> bool {
        let login = self.login.get();
        login.is_some_and(|login| self.gate.may_use(&login.permissions.read()))
    }

    async fn log_in(&self, request: &ZapRequest) -> Result<Principal, Denial> {
        let gate = &self.gate;
        if gate.pressure.refuses_sessions() {
            return Err(Denial::new(
                RefusedCause::Limit,
                "the gateway is low on memory",
            ));
        }
        let identity = self.identify(&request.credentials).await?;
        let client_id = client_id(&request.identity);
        gate.security
            .check(&identity, self.client(client_id.as_deref()))?;
        let principal = identity.principal().clone();
        if gate.has_used_share(&principal) {
            gate.admission.record_refusal(LimitReached::Principal);
            gate.security
                .accounts()
                .record_refusal(&principal, Resource::Sessions);
            let reason = "the principal has `limits.max_sessions_per_principal` sessions";
            return Err(Denial::new(RefusedCause::Limit, reason));
        }
        self.login
            .get_or_init(|| gate.enter(self, identity.clone()));
        if self.has_permission() {
            let account = gate.security.accounts().get(&principal);
            let memory = PeerMemory::open(account, gate.pressure.clone(), Arc::clone(&self.end));
            let reason = "the principal holds more memory than is free";
            let memory = memory.ok_or_else(|| Denial::new(RefusedCause::Limit, reason))?;
            self.memory.get_or_init(|| memory);
            self.make_room().await;
        } else if matches!(
            gate.settings.pattern,
            SocketPattern::Pub | SocketPattern::XPub
        ) {
            gate.warn_without_rule(&identity);
        } else {
            let reason = "the ACL does not allow this socket type";
            return Err(Denial {
                principal: Some(principal),
                ..Denial::new(RefusedCause::NotAuthorized, reason)
            });
        }
        Ok(principal)
    }

    async fn identify(&self, credentials: &Credentials) -> Result<Identity, LoginError> {
        let settings = &self.gate.settings;
        match (&settings.side, credentials) {
            (Side::Listener(ListenerAuth::Anonymous), Credentials::Null) => {
                Ok(Identity::anonymous())
            }
            (
                Side::Listener(ListenerAuth::Plain(methods)),
                Credentials::Plain { user, password },
            ) => {
                let login = Login {
                    client: self.client(None),
                    methods,
                    user: str::from_utf8(user).or(Err(LoginError::WRONG_PASSWORD))?,
                    password,
                };
                // The handshake drops this future when the peer leaves.
                let login = self.gate.security.login(&login);
                self.permit.check(login, pending::<()>()).await
            }
            (Side::Listener(ListenerAuth::Curve { .. }), Credentials::Curve(key)) => {
                let key = *key;
                let allowed = Arc::clone(&self.gate.allowed_keys);
                let is_listed = move || {
                    allowed
                        .read()
                        .as_ref()
                        .is_none_or(|keys| keys.contains(&key))
                };
                let text = if is_listed() {
                    z85::encode(&key.0).ok()
                } else {
                    None
                };
                let text =
                    text.ok_or(LoginError::Denied("the key is not in `allowed_keys_file`"))?;
                Ok(Identity::new(Principal::key("curve-key", &text)).with_check(is_listed))
            }
            _ => Err(LoginError::Denied("wrong security mechanism")),
        }
    }

    /// Evicts peers without permissions while the socket is full.
    async fn make_room(&self) {
        let Some(socket) = self.gate.socket.upgrade() else {
            return;
        };
        loop {
            let changed = socket.writable.notified();
            if socket.core.lock().can_accept_peer() {
                return;
            }
            if !self.gate.admission.evict_one() || timeout(EVICTION_TIMEOUT, changed).await.is_err()
            {
                self.gate.admission.record_refusal(LimitReached::Sessions);
                return;
            }
        }
    }

    fn reject(&self, request: &ZapRequest, denial: Denial) {
        let user = match &request.credentials {
            Credentials::Plain { user, .. } => Some(String::from_utf8_lossy(user)),
            Credentials::Null | Credentials::Curve(_) => None,
        };
        let client_id = client_id(&request.identity);
        let address = match self.remote {
            Some(remote) => Some(remote.to_string()),
            // An `ipc` peer has its user, group and process there.
            None => (!request.address.is_empty()).then(|| request.address.clone()),
        };
        let client = RefusedClient {
            address,
            principal: denial.principal.as_ref(),
            user: user.as_deref(),
            client_id: client_id.as_deref(),
            ..RefusedClient::default()
        };
        let cause = denial.refusal.cause;
        let rejection = denial.refusal.report(&self.gate.settings.name, client);
        self.gate.record_rejection(cause, &rejection);
    }
}

/// Returns a routing ID in the form in which the admin API shows it.
fn client_id(routing_id: &[u8]) -> Option<String> {
    (!routing_id.is_empty()).then(|| HEXLOWER.encode(routing_id))
}

impl ZapHandler for PeerAuthenticator {
    fn authenticate(&self, request: ZapRequest) -> ZapFuture<'_> {
        Box::pin(async move {
            match self.log_in(&request).await {
                // Anonymous peers get no user ID, so that two of them never count as the same user.
                Ok(principal) if principal.is_anonymous() => ZapReply::accept(""),
                Ok(principal) => ZapReply::accept(principal.as_str()),
                Err(denial) => {
                    let cause = denial.refusal.cause;
                    self.reject(&request, denial);
                    match cause {
                        RefusedCause::Limit
                        | RefusedCause::RateLimited
                        | RefusedCause::Internal => ZapReply::TryLater,
                        _ => ZapReply::Deny,
                    }
                }
            }
        })
    }
}

impl GatedConnection for PeerAuthenticator {
    fn ended(&self) -> BoxFuture<'_, Option<&'static str>> {
        Box::pin(async {
            tokio::select! {
                biased;
                () = self.permit.evicted() => None,
                reason = self.end.raised() => reason,
            }
        })
    }

    fn wait_for_turn<'a>(
        &'a self,
        first_bytes: BoxFuture<'a, ()>,
        closed: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, bool> {
        Box::pin(self.permit.wait_for_turn(first_bytes, closed))
    }

    fn record_handshake_input(&self, bytes: usize) {
        self.input_meter.lock().record(bytes);
    }

    fn pace_key_exchange(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.permit.exchange_keys(ready(())))
    }

    fn established(&self, routing_id: &[u8]) -> Option<Arc<dyn Any + Send + Sync>> {
        if matches!(self.gate.settings.side, Side::Broker) {
            self.login
                .get_or_init(|| PeerLogin::new(None, Permissions::all(), Arc::clone(&self.end)));
        }
        let login = Arc::clone(self.login.get()?);
        if let Some(identity) = &login.identity {
            // PLAIN announces the routing ID, which a ban may name, only after the login.
            let client_id = client_id(routing_id);
            let end = Arc::clone(&self.end);
            // The peer may still be able to log in, so its next handshake decides.
            let close = move |_| end.close();
            match self
                .gate
                .security
                .register(identity, self.client(client_id.as_deref()), close)
            {
                Ok(registration) => drop(self.registration.set(registration)),
                Err(revocation) => self.end.raise(revocation.reason()),
            }
        }
        self.permit.logged_in(self.has_permission());
        Some(login)
    }

    fn max_message_bytes(&self) -> Option<u64> {
        (!self.has_permission()).then_some(UNPERMITTED_MESSAGE_BYTES)
    }

    fn charge_input(&self, incomplete: usize, queued: usize) -> bool {
        let memory = self.memory.get();
        memory.is_none_or(|memory| memory.charge_input(incomplete, queued))
    }

    fn is_short_of_memory(&self) -> bool {
        self.memory.get().is_some_and(|memory| memory.is_short())
    }

    fn send_account(&self) -> Option<Arc<dyn SendAccount>> {
        Some(Arc::<PeerMemory>::clone(self.memory.get()?))
    }
}

impl Drop for PeerAuthenticator {
    fn drop(&mut self) {
        self.gate.leave(self.number);
    }
}

impl GatedBuffers for SocketBuffers {
    fn record_read(&self, socket: BorrowedFd<'_>, bytes: usize) {
        self.record_read(socket, bytes);
    }

    fn write(&self, socket: BorrowedFd<'_>, data: &[IoSlice<'_>]) -> io::Result<usize> {
        self.write(socket, data)
    }
}

impl Gate for SocketGate {
    fn accept_delay(&self) -> Option<Duration> {
        self.admission.accept_delay()
    }

    fn limit_backlog(&self, listener: BorrowedFd<'_>) {
        self.admission.socket_limits().limit_backlog(listener);
    }

    fn limit_buffers(
        &self,
        listener: BorrowedFd<'_>,
        socket: BorrowedFd<'_>,
    ) -> Box<dyn GatedBuffers> {
        Box::new(self.admission.socket_limits().apply(listener, socket))
    }

    fn admit(self: Arc<Self>, remote: Option<SocketAddr>) -> Option<Box<dyn GatedConnection>> {
        let permit = self
            .admission
            .admit(remote.map(|remote| remote.ip()))
            .ok()?;
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        Some(Box::new(PeerAuthenticator::new(
            self, number, remote, permit,
        )))
    }
}

impl SocketGate {
    /// Looks up the permissions of a peer, and updates them on each reload until [`leave`] is
    /// called.
    ///
    /// [`leave`]: Self::leave
    pub(crate) fn enter(
        &self,
        connection: &PeerAuthenticator,
        identity: Identity,
    ) -> Arc<PeerLogin> {
        let mut state = self.state.lock();
        let permissions = self.resolve(&state.acl, &identity);
        let login = PeerLogin::new(Some(identity), permissions, Arc::clone(&connection.end));
        let entry = (Arc::clone(&login), Arc::clone(&connection.permit));
        state.peers.insert(connection.number, entry);
        login
    }
}
