//! What a scripted peer does and what it has received, in terms that no protocol owns.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use socket2::Socket;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

/// The password that the gateway and the peers start with.
pub(crate) const PASSWORD: &str = "first-secret";

/// The response to a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    Accept,
    /// The peer is busy or full.
    Throttle,
    /// The destination does not exist.
    Missing,
    /// The message is certainly at fault.
    Reject,
    /// An error that does not say what is at fault. The peer quotes the number in its own words.
    Unknown(u16),
    /// The peer closes the connection without a response.
    HangUp,
    /// The peer does not respond. It answers later messages if its protocol allows that.
    Ignore,
}

/// The response to a login.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Login {
    #[default]
    Accept,
    /// The credentials are wrong.
    Deny,
    /// The server cannot serve now. It quotes the number in its own words.
    Unavailable(u16),
    /// The peer accepts the login, and then closes the connection.
    HangUp,
}

type Rule = Box<dyn FnMut(&str) -> Answer + Send>;

/// The behaviour and the records of one peer. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Script {
    state: Arc<Mutex<State>>,
    /// How long the peer's one worker needs for a call, and the queue in front of that worker.
    worker: Arc<tokio::sync::Mutex<Duration>>,
    pub(crate) tls: Option<TlsAcceptor>,
    /// The length of the request that precedes the TLS handshake, and its answer.
    pub(crate) tls_request: (usize, &'static [u8]),
    /// The client certificate of one connection, which takes the place of its password.
    pub(crate) certificate: Option<Vec<u8>>,
}

#[derive(Default)]
struct State {
    rule: Option<Rule>,
    login: Login,
    credential: Option<Vec<u8>>,
    denied_logins: usize,
    calls: usize,
    received: Vec<(String, Answer)>,
    connections: CancellationToken,
    sockets: Vec<Weak<Socket>>,
    resets: usize,
}

/// For the checks.
impl Script {
    /// Sets the answer to each further payload. The default is to accept it.
    pub(crate) fn answer_with(&self, rule: impl FnMut(&str) -> Answer + Send + 'static) {
        self.state.lock().rule = Some(Box::new(rule));
    }

    pub(crate) async fn set_time_per_call(&self, time: Duration) {
        *self.worker.lock().await = time;
    }

    /// Sets the response to further valid logins, and closes the open connections.
    pub(crate) fn greet_with(&self, login: Login) {
        let mut state = self.state.lock();
        state.login = login;
        std::mem::take(&mut state.connections).cancel();
    }

    /// Accepts only this password or client certificate, and closes the open connections.
    pub(crate) fn require(&self, credential: &[u8]) {
        self.state.lock().credential = Some(credential.to_vec());
        self.greet_with(Login::Accept);
    }

    pub(crate) fn denied_logins(&self) -> usize {
        self.state.lock().denied_logins
    }

    /// Returns the number of calls that have reached the worker or its queue.
    pub(crate) fn calls(&self) -> usize {
        self.state.lock().calls
    }

    /// Returns the sockets of the open TCP connections. Holding one keeps it open.
    pub(crate) fn sockets(&self) -> Vec<Arc<Socket>> {
        let state = self.state.lock();
        state.sockets.iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the number of connections that the gateway has reset.
    pub(crate) fn resets(&self) -> usize {
        self.state.lock().resets
    }

    pub(crate) fn forget_received(&self) {
        self.state.lock().received.clear();
    }

    /// Returns the payloads that got this answer, in the order of their arrival.
    pub(crate) fn received(&self, answer: Answer) -> Vec<String> {
        let state = self.state.lock();
        let matching = state.received.iter().filter(|(_, given)| *given == answer);
        matching.map(|(payload, _)| payload.clone()).collect()
    }
}

/// For the peers.
impl Script {
    pub(crate) fn on_login(&self, password: &[u8]) -> Login {
        let mut state = self.state.lock();
        let expected = state.credential.as_deref().unwrap_or(PASSWORD.as_bytes());
        if self.certificate.as_deref().unwrap_or(password) == expected {
            return state.login;
        }
        state.denied_logins += 1;
        Login::Deny
    }

    pub(crate) fn on_message(&self, payload: &[u8]) -> Answer {
        let mut state = self.state.lock();
        let payload = str::from_utf8(payload).unwrap();
        let rule = state.rule.as_mut();
        let answer = rule.map_or(Answer::Accept, |rule| rule(payload));
        state.received.push((payload.to_owned(), answer));
        answer
    }

    /// Waits until the worker has run this call, after all earlier ones.
    pub(crate) async fn work(&self) {
        self.state.lock().calls += 1;
        let time = self.worker.lock().await;
        if !time.is_zero() {
            tokio::time::sleep(*time).await;
        }
    }

    pub(crate) fn on_connect(&self, socket: &Arc<Socket>) {
        let sockets = &mut self.state.lock().sockets;
        sockets.retain(|socket| socket.strong_count() > 0);
        sockets.push(Arc::downgrade(socket));
    }

    pub(crate) fn on_reset(&self) {
        self.state.lock().resets += 1;
    }

    /// Returns a token that is cancelled when a connection that opens now must close.
    pub(crate) fn connection(&self) -> CancellationToken {
        self.state.lock().connections.clone()
    }
}
