use std::time::Duration;

use super::*;
use crate::monitor::SessionInfo;

const WRONG_SECRET: Reason = Reason::advised("wrong secret", "Correct the secret.");

/// A listener that is sampled once a second.
struct Listener {
    history: RefusalHistory,
    now: Instant,
    totals: HashMap<(RefusedOp, RefusedCause), u64>,
    served: u64,
    generation: u64,
    clients: Vec<SessionInfo>,
}

impl Listener {
    fn new() -> Self {
        Self {
            history: RefusalHistory::default(),
            now: Instant::now(),
            totals: HashMap::new(),
            served: 0,
            generation: 1,
            clients: Vec::new(),
        }
    }

    fn count(&mut self, op: RefusedOp, cause: RefusedCause) {
        *self.totals.entry((op, cause)).or_default() += 1;
    }

    fn refuse(&mut self, rejection: &Rejection) {
        self.count(rejection.op, causes::parse(rejection.cause).unwrap());
        self.history.record(rejection, self.now);
    }

    fn connect(&mut self, client_id: &str, address: &str) {
        self.clients.push(SessionInfo {
            principal: "anonymous".into(),
            unproved_id: client_id.into(),
            address: Some(address.into()),
            for_seconds: Some(10),
            ..SessionInfo::default()
        });
    }

    /// Calls `act` before each sample, and returns the first and the last second with the alarm.
    fn run(&mut self, seconds: u64, act: impl Fn(&mut Self, u64)) -> Option<(u64, u64)> {
        let mut raised = Vec::new();
        for second in 0..seconds {
            self.now += Duration::from_secs(1);
            act(self, second);
            let totals = self.totals.iter();
            let totals = totals.map(|(key, total)| (key.0, key.1, *total)).collect();
            let sample = Sample {
                totals,
                served: self.served,
                generation: self.generation,
            };
            self.history.sample(&sample, self.now);
            if self.history.needs_clients(self.now) {
                let clients = Vec::from_iter(&self.clients);
                self.history.review_clients(&clients, self.now);
            }
            raised.extend(self.history.lockout(self.now).map(|_| second));
        }
        Some((*raised.first()?, *raised.last()?))
    }
}

fn failed_login() -> Rejection {
    Rejection {
        reason: Some(WRONG_SECRET),
        user: Some("press 7".into()),
        ..Rejection::new("in", RefusedOp::Connect, "not_authenticated")
    }
}

fn alarm_for(seconds: &[u64], rejection: &Rejection) -> Option<(u64, u64)> {
    Listener::new().run(900, |listener, second| {
        if seconds.contains(&second) {
            listener.refuse(rejection);
        }
    })
}

#[test]
fn alarm_needs_refusals_throughout_a_minute_and_ends_after_them() {
    let login = failed_login();
    let steady = Vec::from_iter((0..=90).step_by(3));
    assert_eq!(alarm_for(&steady, &login), Some((60, 149)));
    let backoff = [0, 1, 3, 7, 15, 31, 63, 127, 247];
    assert_eq!(alarm_for(&backoff, &login), Some((63, 396)));
    for stray in [&[0, 1, 2, 30][..], &[0, 70], &[0, 200, 400, 600]] {
        assert_eq!(alarm_for(stray, &login), None, "{stray:?}");
    }
}

#[test]
fn alarm_outlasts_the_known_pause_of_a_client() {
    let site = Rejection {
        retry_within: Some(Duration::from_mins(10)),
        ..failed_login()
    };
    assert_eq!(alarm_for(&[0, 1, 2, 32], &site), Some((60, 631)));
    assert_eq!(alarm_for(&[0], &site), None);
}

#[test]
fn refusals_beside_a_working_client_raise_no_alarm() {
    let with_messages = Listener::new().run(300, |listener, second| {
        listener.refuse(&failed_login());
        listener.served = second / 50;
    });
    assert_eq!(with_messages, None);
    let with_idle_client = Listener::new().run(300, |listener, second| {
        listener.refuse(&failed_login());
        if second == 98 {
            listener.connect("idle", "192.0.2.1:1");
        }
    });
    assert_eq!(with_idle_client, Some((60, 99)));
}

#[test]
fn client_whose_messages_are_denied_does_not_count_as_working() {
    let mut listener = Listener::new();
    // Only the first denial is recorded, and the client has another address after a reconnect.
    listener.refuse(&Rejection {
        principal: Some("anonymous".into()),
        client_id: Some("press".into()),
        address: Some("192.0.2.1:1".into()),
        name: Some("plant/7".into()),
        ..Rejection::new("in", RefusedOp::Publish, "not_authorized")
    });
    listener.connect("press", "192.0.2.1:2");
    let raised = listener.run(900, |listener, _| {
        listener.count(RefusedOp::Publish, RefusedCause::NotAuthorized);
    });
    assert_eq!(raised, Some((60, 899)));
    let cause = listener.history.lockout(listener.now).unwrap();
    assert!(
        cause.ends_with(r#"from "anonymous" for "plant/7")"#),
        "{cause}"
    );
    assert!(cause.remedy().unwrap().contains("`publish`"));
}

#[test]
fn reload_ends_the_alarm_about_denials_until_they_have_lasted_another_minute() {
    let raised = |op, is_fixed: bool| {
        let mut listener = Listener::new();
        let refuse = |listener: &mut Listener, _| listener.count(op, RefusedCause::NotAuthorized);
        assert_eq!(listener.run(70, refuse), Some((60, 69)));
        listener.generation += 1;
        listener.run(70, |listener, second| {
            if !is_fixed {
                refuse(listener, second);
            }
        })
    };
    assert_eq!(raised(RefusedOp::Publish, true), None);
    assert_eq!(raised(RefusedOp::Publish, false), Some((60, 69)));
    assert_eq!(raised(RefusedOp::Connect, false), Some((0, 69)));
}

#[test]
fn sample_between_counting_and_recording_shows_a_refusal_once() {
    for [counted_at, recorded_at] in [[1, 2], [2, 1]] {
        let mut listener = Listener::new();
        listener.refuse(&failed_login());
        listener.run(4, |listener, second| {
            if second == counted_at {
                listener.count(RefusedOp::Connect, RefusedCause::NotAuthenticated);
            }
            if second == recorded_at {
                listener.history.record(&failed_login(), listener.now);
            }
        });
        let recent = listener.history.recent(listener.now);
        assert_eq!(recent.len(), 1, "{recent:?}");
        assert!(recent[0].message.starts_with("2 connections: wrong secret"));
    }
}

#[test]
fn causes_are_counted_apart_and_the_commonest_gives_the_remedy() {
    let mut listener = Listener::new();
    listener.run(70, |listener, second| {
        listener.refuse(&failed_login());
        if second % 10 == 0 {
            listener.count(RefusedOp::Connect, RefusedCause::NotAuthenticated);
        }
    });
    let cause = listener.history.lockout(listener.now).unwrap();
    assert_eq!(cause.remedy(), WRONG_SECRET.remedy());
    let recent = listener.history.recent(listener.now);
    assert_eq!(
        Vec::from_iter(recent.iter().map(|refusals| &*refusals.message)),
        [
            r#"70 connections: wrong secret (latest as "press\u00207")"#,
            "7 connections: the client has no valid login"
        ]
    );
    listener.run(600, |_, _| {});
    assert!(listener.history.recent(listener.now).is_empty());
}
