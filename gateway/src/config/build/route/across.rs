//! Routes between two foreign ends: no weida peer is involved.

use weida_bridge::Pattern;

use super::super::super::report::Report;
use super::super::super::valid::{Broker, End, ForeignEnd, ReplyMode};
use super::super::listen::Built;
use super::super::view::View;
use super::ends::{self, Ends};
use super::{amqp, socket};

/// Reads both ends and finds out whether messages or requests go between them.
pub(super) fn ends(
    from: &View<'_>,
    to: &View<'_>,
    listen: &[Built],
    brokers: &[Broker],
    report: &mut Report,
) -> Option<Ends> {
    let source = end(from, true, listen, brokers, report);
    let sink = end(to, false, listen, brokers, report);
    let (source, mut sink) = (source?, sink?);
    let asks = source.joins().map(|it| it == Pattern::Request);
    let answers = sink.joins().map(|it| it == Pattern::Reply);
    if let (Some(asks), Some(answers)) = (asks, answers)
        && asks != answers
    {
        let message = match asks {
            true => "the source asks, and nobody answers at the destination",
            false => "the destination answers, and the source doesn't ask",
        };
        let help = match from.has("socket") && to.has("socket") {
            true => {
                "`router` and `rep` go with `dealer` and `req`; `sub` and `pull` with `pub` and `push`"
            }
            false => {
                "whoever asks goes with whoever answers, whoever brings messages with whoever takes them"
            }
        };
        report.error("E048", to.at, &to.path, message, help);
        return None;
    }
    // Between ends that know both, `reply` makes it a question.
    let reply = to.text("reply").or_else(|| to.text("reply_queue"));
    let answered = ends::answer_word(to, &sink, report);
    let exchange = asks.or(answers).unwrap_or_else(|| reply.is_some());
    // A ZeroMQ end has refused the key already.
    if !exchange
        && !to.has("socket")
        && let Some(reply) = reply
    {
        let message = "`reply` belongs to a route whose source asks";
        let path = to.key_path("reply");
        report.error("E031", reply.at, &path, message, "remove `reply`");
    }
    let pattern = match exchange {
        true => Pattern::Request,
        false => Pattern::Push,
    };
    let sink_pattern = match exchange {
        true => Pattern::Reply,
        false => Pattern::Pull,
    };
    for (view, end) in [(from, &source), (to, &sink)] {
        ends::speaks_requests(view, pattern, end, brokers, report);
    }
    if exchange {
        let mode = answered.unwrap_or(ReplyMode::ResponseTopic);
        ends::answer(&mut sink, Some(mode));
    }
    Some(Ends {
        pattern: source.joins().unwrap_or(pattern),
        sink_pattern: sink.joins().unwrap_or(sink_pattern),
        from: End::Foreign(source),
        to: End::Foreign(sink),
    })
}

pub(super) fn end(
    view: &View<'_>,
    is_source: bool,
    listen: &[Built],
    brokers: &[Broker],
    report: &mut Report,
) -> Option<ForeignEnd> {
    if let Some(speaks) = amqp::speaks(view, listen, brokers) {
        ends::pattern_beside_weida(view, report);
        return amqp::end(view, speaks, is_source, None, report);
    }
    if view.has("broker") {
        return ends::broker(view, is_source, brokers, report);
    }
    if view.has("listen") {
        let end = ends::mqtt(view, is_source, listen, report);
        return end.map(ForeignEnd::Mqtt);
    }
    ends::pattern_beside_weida(view, report);
    let name = view.text("socket")?;
    let pattern = socket::named(name.text, listen, brokers)?;
    let joins = pattern.joins();
    let brings = matches!(joins, Pattern::Publish | Pattern::Push | Pattern::Request);
    if brings != is_source {
        let (does, other) = match brings {
            true => ("brings messages, it takes none", "from"),
            false => ("takes messages, it brings none", "to"),
        };
        let message = format!(
            "`{}` is a `{}` socket: it {does}",
            name.text,
            pattern.as_str()
        );
        let help = format!("name it in `{other}`, or use a socket of another pattern");
        report.error("E048", name.at, &view.key_path("socket"), message, help);
        return None;
    }
    let end = socket::socket(view, Some(joins), listen, brokers, report);
    end.map(ForeignEnd::Zmq)
}
