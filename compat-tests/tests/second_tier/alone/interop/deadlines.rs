//! Interoperability of surveys and segments that must arrive before they expire.

use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use weida_testkit::wait_until;

use super::hosts::{ServerHost, client_runtime, connect_dish, default_options, read_segment};
use super::{client, server};
use crate::common::interop::{Transport, on_quic_and_unix, with_timeout};

const LONG_DEADLINE: Duration = Duration::from_secs(3600);
const SHORT_DEADLINE: Duration = Duration::from_millis(400);

on_quic_and_unix! {
    survey_discards_late_replies,
    segments_are_superseded_and_expire,
}

async fn survey_discards_late_replies(transport: Transport) {
    let runtime = client_runtime();
    let surveyor = runtime.surveyor(client::Trust::by_address());
    let remote = ServerHost::start(transport).await;
    let respondent = remote.listener.respondent("/s").unwrap();
    with_timeout(surveyor.connect(&remote.url("/s")))
        .await
        .unwrap();
    let mut run = with_timeout(surveyor.survey(b"load?", SHORT_DEADLINE))
        .await
        .unwrap();
    let mut late = with_timeout(respondent.accept()).await.unwrap();
    with_timeout(late.body().read_capped(64)).await.unwrap();
    assert!(with_timeout(run.next(64)).await.is_none());
    let mut reply = with_timeout(late.reply(server::TransferMeta::default()))
        .await
        .unwrap();
    drop(reply.write_all(b"late").await);
    drop(reply.finish());
    wait_until(|| run.late() == 1).await;
    drop(run);
    // Dropping a survey cancels its requests.
    let run = with_timeout(surveyor.survey(b"load?", LONG_DEADLINE))
        .await
        .unwrap();
    let request = with_timeout(respondent.accept()).await.unwrap();
    let canceled = request.canceled();
    drop(run);
    // The alpha.11 client does not signal this on a Unix socket.
    if transport == Transport::Quic {
        with_timeout(canceled).await;
    }
}

async fn segments_are_superseded_and_expire(transport: Transport) {
    let remote = ServerHost::start(transport).await;
    let radio = remote.listener.radio("/r").unwrap();
    let runtime = client_runtime();
    let dish = connect_dish(&remote, &runtime, vec![("#", default_options())]).await;
    wait_until(|| radio.dish_count() == 1).await;
    let mut first = radio.segment("v", server::SegmentTerms::default()).unwrap();
    first.write("part").unwrap();
    let client::Received::Segment(mut superseded) = with_timeout(dish.recv()).await.unwrap() else {
        panic!("not a stream");
    };
    let mut part = [0; 4];
    with_timeout(superseded.read_exact(&mut part))
        .await
        .unwrap();
    assert_eq!(&part, b"part");
    let mut second = radio.segment("v", server::SegmentTerms::default()).unwrap();
    assert!(
        with_timeout(superseded.read(&mut part)).await.is_err(),
        "the segment is reset"
    );
    second.write("whole").unwrap();
    assert_eq!(second.finish(), 1);
    assert_eq!(
        read_segment(&dish).await,
        ("v".into(), 1, 0, b"whole".to_vec())
    );
    // alpha.11 counts the drop after it has reset the stream.
    wait_until(|| {
        radio
            .dropped_on("v")
            .is_some_and(|drops| drops.superseded == 1)
    })
    .await;
    let options = default_options().with_max_age(Duration::from_millis(500));
    with_timeout(dish.join("old", options)).await.unwrap();
    // The join may still be in flight, so set the maximum age at the sender too.
    let options = server::SegmentTerms::default().with_max_age(Duration::from_millis(500));
    let mut segment = radio.segment("old", options).unwrap();
    segment.write("part").unwrap();
    let client::Received::Segment(mut old) = with_timeout(dish.recv()).await.unwrap() else {
        panic!("not a stream");
    };
    with_timeout(old.read_exact(&mut part)).await.unwrap();
    assert!(
        with_timeout(old.read(&mut part)).await.is_err(),
        "the segment is reset"
    );
    wait_until(|| {
        radio
            .dropped_on("old")
            .is_some_and(|drops| drops.expired == 1)
    })
    .await;
    assert_eq!((segment.finish(), radio.dropped()), (0, 2));
    let drops = radio.dish_drops();
    assert_eq!(
        (drops.len(), drops[0].superseded, drops[0].expired),
        (1, 1, 1)
    );
}
