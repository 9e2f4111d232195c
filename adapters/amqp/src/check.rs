//! Configuration checks that the AMQP 0-9-1 and 1.0 adapters share.

use std::ops::RangeInclusive;

use weida_engine::adapter::{Replies, RouteEndSpec};
use weida_engine::config::{Diagnostics, Section};
use weida_engine::{DeliveryClass, report};

/// Reports each string at `key` whose length in bytes is outside `bounds`.
pub(crate) fn length(
    section: &Section,
    key: &str,
    bounds: RangeInclusive<usize>,
    code: &'static str,
    out: &mut Diagnostics,
) {
    let min = bounds.start();
    let max = bounds.end();
    let texts = section.texts(key);
    for text in texts.iter().filter(|text| !bounds.contains(&text.len())) {
        let message = format!("`{key}` has {} bytes", text.len());
        let help = format!("set `{key}` to a name of {min} to {max} bytes");
        out.error(code, section.value(key), message, help);
    }
}

/// Reports a route that would send a request to a broker more than once.
pub(crate) fn request_is_sent_once<T>(end: &RouteEndSpec<T>, out: &mut Diagnostics) {
    let spec = &end.spec;
    let route = &spec.route;
    if route.is_request
        && spec.sink.replies != Replies::Never
        && route.delivery() == DeliveryClass::AtLeastOnce
    {
        report!(out, error "E038" at end.route_section.key("idempotent"),
            "requests to an AMQP broker are not retried";
            help: "remove `idempotent` and `delivery` from this route");
    }
}
