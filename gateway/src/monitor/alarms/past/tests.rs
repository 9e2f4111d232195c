//! Tests of the past alarms and starts, across restarts.

use weida_engine::MemoryStore;

use super::alarms::MAX_ALARMS;
use super::*;
use crate::monitor::alarms::alarm;

const HOUR: u64 = 60 * 60;

fn new_store() -> Arc<dyn Store> {
    Arc::new(MemoryStore::new(u64::MAX, u64::MAX))
}

async fn start(store: &Arc<dyn Store>, now: Timestamp) -> Past {
    let past = Past::default();
    let store = Some(Arc::clone(store));
    past.record_start(store, "plant", None, now).await;
    past
}

fn outage() -> Alarm {
    alarm(AlarmCode::BrokerDown, "cloud", "connection refused")
}

fn raise(past: &Past, alarm: &Alarm, since: Timestamp, caused_by: Option<&str>) {
    past.raise(Raise {
        alarm,
        since,
        impact: Impact::default(),
        caused_by: caused_by.map(str::to_owned),
    });
}

async fn stop(past: &Past, at: Timestamp, has_failed: bool) {
    let lost = 3;
    past.record_stop(Stop {
        at,
        has_failed,
        lost,
    })
    .await;
}

async fn rows(store: &Arc<dyn Store>) -> Vec<(Bytes, Bytes)> {
    store.scan(Table::Gateway.all(), usize::MAX).await.unwrap()
}

#[tokio::test]
async fn alarm_that_recurs_within_an_hour_continues_across_a_restart() {
    let store = new_store();
    let past = start(&store, 0).await;
    raise(&past, &outage(), 100, None);
    past.update(&outage(), || Impact {
        backlog: 9,
        lost: 2,
    });
    stop(&past, 400, false).await;

    let past = start(&store, 500).await;
    assert!(past.alarms()[0].interrupted);
    raise(&past, &outage(), 500, None);
    past.update(&outage(), || Impact {
        backlog: 4,
        lost: 5,
    });
    past.clear(AlarmCode::BrokerDown, "cloud", 600);
    raise(&past, &outage(), 600 + HOUR, None);
    past.save().await.unwrap();

    let [crashed, continued] = &start(&store, 2 * HOUR).await.alarms()[..] else {
        panic!("expected two entries");
    };
    let expected = RaisedAlarm {
        alarm: outage(),
        since: "1970-01-01T00:01:40Z".to_owned(),
        until: Some("1970-01-01T00:10:00Z".to_owned()),
        interrupted: false,
        count: 2,
        seconds: 400,
        largest_backlog: 9,
        lost: 7,
        caused_by: None,
    };
    assert_eq!(*continued, expected);
    assert!(crashed.interrupted);
    assert_eq!(crashed.until.as_deref(), Some("1970-01-01T02:00:00Z"));
}

#[tokio::test]
async fn start_tells_how_the_previous_run_ended() {
    let store = new_store();
    stop(&start(&store, 0).await, 1, false).await;
    stop(&start(&store, 2).await, 3, true).await;
    start(&store, 4).await;
    let starts = start(&store, 5).await.starts().into_iter();
    assert_eq!(
        Vec::from_iter(starts.map(|start| (start.previous_run, start.lost_at_stop))),
        [
            (PreviousRun::Crashed, 0),
            (PreviousRun::Failed, 3),
            (PreviousRun::Stopped, 3),
            (PreviousRun::Unknown, 0),
        ]
    );
}

#[tokio::test]
async fn history_is_bounded_and_an_outage_of_many_routes_displaces_nothing() {
    let store = new_store();
    let unreadable = store.put(row_key(&ALARM_ROWS, 7), "damaged".into());
    unreadable.await.unwrap().await.unwrap();
    let stuck = |subject: String| alarm(AlarmCode::RouteStuck, &subject, "é".repeat(5000));
    for run in 0..2 * MAX_STARTS as u64 {
        let past = start(&store, run * HOUR).await;
        for number in 0..10 {
            raise(&past, &stuck(format!("{run}-{number}")), run * HOUR, None);
        }
        stop(&past, run * HOUR + 1, false).await;
    }
    let rows = rows(&store).await;
    assert_eq!(rows.len(), MAX_ALARMS + MAX_STARTS);
    assert!(rows.iter().all(|(_, value)| value.len() < 700));

    let past = start(&store, 100 * HOUR).await;
    let before = past.alarms();
    assert_eq!(before[0].alarm.subject, "39-9");
    for number in 0..200 {
        raise(
            &past,
            &stuck(format!("r{number}")),
            100 * HOUR,
            Some("cloud"),
        );
    }
    assert_eq!(past.alarms(), before);
}

#[tokio::test(start_paused = true)]
async fn only_changes_are_written_and_figures_at_most_once_a_minute() {
    let store = new_store();
    let past = start(&store, 0).await;
    // Counts the writes of one alarm in an hour, whose message changes every second.
    let count_writes = async |lost| {
        let mut writes = 0;
        for second in 0..HOUR {
            let before = rows(&store).await;
            let down = alarm(AlarmCode::BrokerDown, "cloud", format!("for {second} s"));
            past.update(&down, || Impact { backlog: 0, lost });
            sleep(Duration::from_secs(1)).await;
            if rows(&store).await != before {
                writes += 1;
            }
        }
        writes
    };
    let checks = async {
        assert_eq!(count_writes(0).await, 0);
        raise(&past, &outage(), 0, None);
        assert_eq!(count_writes(0).await, 1);
        assert!((55..=60).contains(&count_writes(1).await));
    };
    tokio::select! {
        () = checks => {}
        () = past.save_changes() => {}
    }
}

#[tokio::test]
async fn outage_with_a_restart_in_the_middle_is_listed_whole() {
    // The seconds at which the broker is back, and whether it is still down after the restart.
    for (end, is_confirmed, expected) in
        [(190, true, Some(90)), (155, true, None), (190, false, None)]
    {
        for has_crashed in [false, true] {
            let store = new_store();
            let past = start(&store, 0).await;
            past.sample_outage(outage(), 100, 145);
            if has_crashed {
                past.save().await.unwrap();
            } else {
                stop(&past, 145, false).await;
            }
            let past = start(&store, 150).await;
            if is_confirmed {
                past.sample_outage(outage(), 150, 151);
            }
            past.end_outages(|_| false, 60, end, |_| Impact::default());
            past.save().await.unwrap();
            let listed = start(&store, 200).await.alarms();
            let seconds = Vec::from_iter(listed.iter().map(|entry| entry.seconds));
            assert_eq!(seconds, Vec::from_iter(expected), "{end} {is_confirmed}");
        }
    }
}

#[tokio::test]
async fn alarm_after_a_restart_begins_with_its_outage() {
    let store = new_store();
    let past = start(&store, 0).await;
    past.sample_outage(outage(), 100, 101);
    stop(&past, 102, false).await;
    let past = start(&store, 150).await;
    past.sample_outage(outage(), 150, 210);
    raise(&past, &outage(), 150, None);
    past.clear(AlarmCode::BrokerDown, "cloud", 300);
    past.end_outages(|_| false, 60, 300, |_| Impact::default());
    let listed = past.alarms();
    assert_eq!(
        (listed.len(), listed[0].count, listed[0].seconds),
        (1, 1, 200)
    );
}

fn absence() -> Alarm {
    alarm(AlarmCode::SiteOffline, "s7", "the site is offline")
}

#[tokio::test]
async fn absence_of_a_site_is_one_entry_across_a_restart() {
    let store = new_store();
    let past = start(&store, 0).await;
    raise(&past, &absence(), 100, None);
    stop(&past, 200, false).await;
    let past = start(&store, 2 * HOUR).await;
    raise(&past, &absence(), 100, None);
    past.clear(AlarmCode::SiteOffline, "s7", 3 * HOUR);
    let [entry] = &past.alarms()[..] else {
        panic!("expected one entry");
    };
    assert_eq!((entry.count, entry.seconds), (1, 3 * HOUR - 100));
    assert!(!entry.interrupted);
}

#[tokio::test]
async fn site_that_keeps_leaving_displaces_no_other_alarm() {
    let past = start(&new_store(), 0).await;
    raise(&past, &outage(), 0, None);
    past.clear(AlarmCode::BrokerDown, "cloud", 100);
    for number in 1..=2 * MAX_ALARMS as u64 {
        raise(&past, &absence(), number * 100, None);
        past.clear(AlarmCode::SiteOffline, "s7", number * 100 + 90);
    }
    let listed = past.alarms();
    assert_eq!(listed.len(), MAX_ALARMS);
    assert_eq!(listed[MAX_ALARMS - 1].alarm, outage());
}
