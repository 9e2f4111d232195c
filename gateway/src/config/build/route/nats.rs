//! The NATS end of a route: a subject, a stream or a bucket. `[nats 15] [gateway.md 2.3]`

use std::time::Duration;

use weida_nats::codec::{QueueGroup, Subject, is_filter};

use super::super::super::report::Report;
use super::super::super::units::parse_duration;
use super::super::super::valid::{
    AckMode, Answers, ConsumerName, DefaultConsumer, NatsBroker, NatsEnd, NatsPlace, Origin,
    Provision, Start, StreamOrigin, StreamTarget, SubjectOrigin, Target,
};
use super::super::view::{Text, View};
use super::super::{broker, useless};

const OF_SUBJECT: &[&str] = &["queue", "allow_system"];
const OF_STREAM: &[&str] = &[
    "consumer",
    "filter_subject",
    "stream_subjects",
    "provision",
    "start",
    "ack_mode",
    "ack_wait",
    "batch",
    "max_deliver",
    "backoff",
];
const OF_BUCKET: &[&str] = &["watch"];
const OF_ASKING: &[&str] = &["max_replies", "window"];
const OF_STORING: &[&str] = &["dedup"];
const OF_KEYS: &[&str] = &["kv"];
/// What an end is about, and what goes with any.
const OTHERS: &[&str] = &[
    "subject",
    "stream",
    "expect_stream",
    "bucket",
    "allow_nats_headers",
];

/// Keys that only this kind of end has.
pub(super) fn keys() -> impl Iterator<Item = &'static str> {
    let all = [
        OTHERS, OF_SUBJECT, OF_STREAM, OF_BUCKET, OF_ASKING, OF_STORING, OF_KEYS,
    ];
    all.into_iter().flatten().copied()
}

/// Reads an end at this broker.
pub(super) fn end(
    view: &View<'_>,
    is_source: bool,
    client: &NatsBroker,
    report: &mut Report,
) -> Option<NatsEnd> {
    for key in ["filter", "qos", "shared", "retain", "topic"] {
        if view.has(key) {
            let message = format!("`{key}` belongs to the MQTT end of a route");
            let help = match key {
                "filter" => "`subject` says what is read at a NATS server".to_owned(),
                "topic" => "`subject` names the destination at a NATS server".to_owned(),
                "shared" => "`queue` shares the messages of a NATS subject".to_owned(),
                _ => format!("remove `{key}`"),
            };
            report.error("E031", view.key_at(key), &view.key_path(key), message, help);
        }
    }
    let place = match is_source {
        true => NatsPlace::From(origin(view, report)?),
        false => NatsPlace::To(target(view, report)?),
    };
    Some(NatsEnd {
        broker: broker::name(&client.name),
        place,
        asked: false,
        syncs: client.sync_always,
        inbox_prefix: client.inbox_prefix.clone(),
        allow_headers: view
            .list("allow_nats_headers")
            .into_iter()
            .map(|it| it.text)
            .collect(),
    })
}

fn refuse(view: &View<'_>, keys: &[&[&str]], what: &str, report: &mut Report) {
    for key in keys.iter().copied().flatten().filter(|key| view.has(key)) {
        useless(view, key, what, report);
    }
}

fn origin(view: &View<'_>, report: &mut Report) -> Option<Origin> {
    let named: Vec<&str> = ["subject", "stream", "bucket"]
        .into_iter()
        .filter(|key| view.has(key))
        .collect();
    match named[..] {
        ["subject"] => {
            let what = "a subject; a `stream` has that";
            refuse(view, &[OF_STREAM, OF_BUCKET], what, report);
            let mut from =
                SubjectOrigin::new(subject(view.text("subject")?, view, "subject", report)?);
            from.allow_system = view.bool("allow_system").unwrap_or(false);
            if let Some(queue) = view.text("queue") {
                from.queue = QueueGroup::parse(queue.text).ok();
                if from.queue.is_none() {
                    let message = format!("{:?} is no name of a queue group", queue.text);
                    let help = "one word without spaces";
                    report.error("E035", queue.at, &view.key_path("queue"), message, help);
                }
            }
            Some(Origin::Subject(from))
        }
        ["stream"] => {
            refuse(view, &[OF_SUBJECT, OF_BUCKET], "a stream", report);
            stream(view, report).map(Origin::Stream)
        }
        ["bucket"] => {
            refuse(view, &[OF_SUBJECT, OF_STREAM], "a bucket", report);
            let all = Text {
                text: ">",
                ..Text::default()
            };
            let keys = view.text("watch").unwrap_or(all);
            Some(Origin::Bucket {
                bucket: view.text("bucket")?.text.into(),
                keys: subject(keys, view, "watch", report)?,
            })
        }
        _ => {
            let message = match named[..] {
                [] => "this end doesn't say what is read at the NATS server",
                _ => "a NATS source is `subject`, `stream` or `bucket`, not several of them",
            };
            let help = "`subject = \"plant.>\"`, `stream = \"ORDERS\"` or `bucket = \"cfg\"`";
            report.error("E031", view.at, &view.path, message, help);
            None
        }
    }
}

fn stream(view: &View<'_>, report: &mut Report) -> Option<StreamOrigin> {
    let name = view.text("stream")?;
    let provision = match view.text("provision").map(|word| word.text) {
        Some("passive") => Provision::Passive,
        None if view.has("consumer") => Provision::Passive,
        _ => Provision::Ensure,
    };
    let consumer = match provision {
        Provision::Passive => {
            let what = "the existing consumer that `provision = \"passive\"` reads";
            Some(view.need("consumer", what, report)?)
        }
        Provision::Ensure => view.text("consumer"),
    };
    let mut subjects = |key| -> Vec<Subject> {
        let texts = view.texts(key).into_iter();
        texts
            .filter_map(|text| subject(text, view, key, report))
            .collect()
    };
    let (filters, stream_subjects) = (subjects("filter_subject"), subjects("stream_subjects"));
    let usual = StreamOrigin::new(name.text, "");
    Some(StreamOrigin {
        filters,
        stream_subjects,
        provision,
        consumer: match consumer {
            Some(name) => ConsumerName::Configured(name.text.into()),
            // `crate::nats` fills it in, because it depends on the gateway's key.
            None => ConsumerName::Default(DefaultConsumer::default()),
        },
        start: match view.text("start").map(|it| it.text) {
            Some("new") => Start::New,
            _ => Start::First,
        },
        ack_mode: match view.text("ack_mode").map(|it| it.text) {
            Some("single") => AckMode::Single,
            _ => AckMode::Double,
        },
        ack_wait: view.duration("ack_wait"),
        batch: view.int("batch").unwrap_or(usual.batch),
        max_deliver: view.int("max_deliver"),
        backoff: waits(view, report),
        ..usual
    })
}

fn waits(view: &View<'_>, report: &mut Report) -> Vec<Duration> {
    let mut waits = Vec::new();
    for text in view.list("backoff") {
        match parse_duration(text.text) {
            Ok(wait) => waits.push(wait),
            Err(error) => {
                let message = format!("`backoff` has {:?}: {error}", text.text);
                let help = "write units: `[\"1s\", \"30s\"]`";
                report.error("E006", text.at, &view.key_path("backoff"), message, help);
            }
        }
    }
    waits
}

fn subject(text: Text<'_>, view: &View<'_>, key: &str, report: &mut Report) -> Option<Subject> {
    let good = Subject::parse(text.text)
        .ok()
        .filter(|it| is_filter(it.as_str()));
    if good.is_none() {
        let message = format!("{:?} is no NATS subject", text.text);
        let help = "tokens with dots between them and no spaces: `*` is one whole token, a last `>` the rest";
        report.error("E035", text.at, &view.key_path(key), message, help);
    }
    good
}

fn target(view: &View<'_>, report: &mut Report) -> Option<Target> {
    let stream = view.text("expect_stream");
    if let Some(bucket) = view.text("bucket") {
        refuse(
            view,
            &[OF_STORING, OF_ASKING, &["expect_stream"]],
            "a bucket",
            report,
        );
        let bucket = bucket.text.into();
        return Some(match view.text("kv").map(|it| it.text) {
            Some("get") => Target::Get { bucket },
            _ => Target::Put { bucket },
        });
    }
    refuse(view, &[OF_KEYS], "a subject; a `bucket` has that", report);
    if let Some(stream) = stream {
        refuse(view, &[OF_ASKING], "a stream", report);
        return Some(Target::Stream(StreamTarget {
            stream: Some(stream.text.into()),
            dedup: view.bool("dedup").unwrap_or(true),
        }));
    }
    refuse(
        view,
        &[OF_STORING],
        "a subject; a stream (`expect_stream`) has that",
        report,
    );
    let reply = view.text("reply").map(|it| it.text);
    if reply != Some("many") {
        refuse(
            view,
            &[OF_ASKING],
            "one answer; `reply = \"many\"` has that",
            report,
        );
    }
    Some(match reply {
        Some("many") => Target::Ask(Answers::Many {
            max_replies: view.int("max_replies").unwrap_or(16),
            window: view.duration("window").unwrap_or(Duration::from_secs(1)),
        }),
        _ => Target::Subject,
    })
}
