//! Compiles the expressions of a route.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};
use weida_engine::config::{Diagnostics, Location, MIB, files};
use weida_engine::message::fields::canonical_name;
use weida_engine::{HeaderNames, ResponseEvaluator, Template, report};
use weida_expr::{
    CompileError, CompileProblem, Expression, Expressions, Lookup, MessageType, OutcomeExpression,
    Pipeline, ReplyTransform, Types,
};

use super::RouteOptions;
use super::guarantee::RouteDraft;
use super::templates::{Templates, reads_reading};

/// Compiles all expressions of a route. Returns `None` if it has no valid one.
pub(super) fn compile_route(
    draft: &RouteDraft,
    templates: &Templates,
    max_message_bytes: usize,
    data_dir: &Path,
    out: &mut Diagnostics,
) -> Option<Pipeline> {
    let section = &draft.section;
    let options = &draft.options;
    check_templates(draft, templates, out);
    let [input_type, output_type] = message_types(draft, data_dir, out).unwrap_or_default();
    let check = |text: &str, compiled, location: Location, out: &mut Diagnostics| {
        let expression = check_compiled(text, compiled, options, location.clone(), out)?;
        check_protobuf_fields(&expression, input_type.as_ref(), location, out);
        Some(expression)
    };
    let compile = |text: &str, result, location: Location, out: &mut Diagnostics| {
        let compiled = Expression::compile(text).and_then(|compiled| compiled.returning(result));
        check(text, compiled, location, out)
    };
    let report = options.report.as_ref();
    let on_change = report.and_then(|report| report.on_change.as_deref());
    let on_change = on_change.and_then(|text| {
        let compiled = Expression::compile_on_change(text);
        check(text, compiled, section.value("report.on_change"), out)
    });
    let mut compile_key =
        |key: &str, text: Option<&String>, result| compile(text?, result, section.value(key), out);
    let when = compile_key("when", options.when.as_ref(), Types::BOOL);
    let split = compile_key("split", options.split.as_ref(), Types::COLLECTION);
    let transform = compile_key("transform", options.transform.as_ref(), Types::ANY);
    let headers = options.headers.compute.iter().filter_map(|(name, text)| {
        let key = format!("headers.compute.{name}");
        // A path cannot address a header whose name contains a dot.
        let key = if section.has(&key) {
            &key
        } else {
            "headers.compute"
        };
        Some((name.clone(), compile_key(key, Some(text), Types::TEXT)?))
    });
    let headers = headers.collect();
    let columns = draft.sink.columns.iter().filter_map(|(name, text)| {
        let location = draft.to.section.section("columns").value(name);
        Some((name.clone(), compile(text, Types::ANY, location, out)?))
    });
    let columns = columns.collect();
    let mut compile_template = |template: Option<&Template>, location: Location| {
        let texts = template.into_iter().flat_map(Template::expressions);
        texts
            .filter_map(|text| compile(text, Types::TEXT, location.clone(), out))
            .collect::<Vec<_>>()
    };
    let dedup_header = options.dedup.as_ref().map(|dedup| dedup.header.as_str());
    let id_headers = dedup_header
        .into_iter()
        .chain(draft.to.section.text("id_header"));
    let expressions = Expressions {
        when,
        split,
        id_headers: id_headers.map(str::to_owned).collect(),
        destination: templates
            .destination
            .iter()
            .flat_map(|(template, location)| compile_template(Some(template), location.clone()))
            .collect(),
        ordering_key: compile_template(
            templates.ordering_key.as_ref(),
            section.value("ordering_key"),
        ),
        of_readings: names_of_readings(draft, templates),
        on_change,
        has_deadband: report.is_some_and(|report| report.deadband > Some(0.0)),
        headers,
        transform,
        columns,
        lookup: lookup(draft, out),
        input_type,
        output_type,
        deletions: draft.sink.deletions,
    };
    Pipeline::new(
        expressions,
        options.headers.content_type.as_deref(),
        max_message_bytes,
    )
}

/// Returns [`Expressions::of_readings`].
fn names_of_readings(draft: &RouteDraft, templates: &Templates) -> Vec<Expression> {
    if !draft.carries_summaries() {
        return Vec::new();
    }
    let others = (draft.sink.text_templates.iter())
        .zip(templates.of_destination().skip(1))
        .filter(|(text, _)| reads_reading(&draft.sink, text));
    let names = others.map(|(_, name)| name).chain([templates.topic()]);
    // An invalid expression has its own error.
    let texts = names.flat_map(Template::expressions);
    texts.flat_map(Expression::compile).collect()
}

fn check_protobuf_fields(
    expression: &Expression,
    read: Option<&MessageType>,
    location: Location,
    out: &mut Diagnostics,
) {
    if let Some(Err(error)) = read.map(|read| read.check(expression)) {
        out.error("E058", location, error.to_string(), error.help());
    }
}

/// Reports the templates that do not fit the route's other keys.
fn check_templates(draft: &RouteDraft, templates: &Templates, out: &mut Diagnostics) {
    let ordering_key = templates.ordering_key.as_ref();
    let names = || templates.series.iter().chain([templates.topic()]);
    check_report_of_parts(
        draft,
        names().chain(&templates.query_values).chain(ordering_key),
        out,
    );
    check_interval_of_query(draft, &templates.query_values, out);
    check_value_in_names(draft, names(), ordering_key, out);
    if let Some(key) =
        ordering_key.filter(|key| key.is_static() && key.as_str().starts_with("json."))
    {
        report!(out, warning "W022" at draft.section.value("ordering_key"),
            "this is literal text, so all messages get the same ordering key";
            help: "write \"{{{key}}}\"");
    }
    for (template, location) in &templates.destination {
        check_replaced_headers(draft, template, location, out);
    }
}

/// Reports a route whose `report` would take the parts of a message for versions of each other.
/// `names` are the templates by which it tells messages apart.
fn check_report_of_parts<'a>(
    draft: &RouteDraft,
    names: impl Iterator<Item = &'a Template>,
    out: &mut Diagnostics,
) {
    // A summary counts each part.
    let compares = draft.options.report.is_some() && draft.summary_period().is_none();
    if draft.options.split.is_none() || !compares {
        return;
    }
    // The parts differ only in their payloads. An invalid expression has its own error.
    let may_read_part = |text| match Expression::compile(text) {
        Ok(expression) => weida_expr::PAYLOAD_VARIABLES
            .into_iter()
            .any(|variable| expression.fields_of(variable).is_some()),
        Err(_) => true,
    };
    if !names.flat_map(Template::expressions).any(may_read_part) {
        report!(out, error "E058" at draft.section.key("report"),
            "`report` cannot tell the parts of a split message apart, and would keep only some";
            help: "name each part in the destination or in the ordering key, as in \
                   `ordering_key = \"{{topic}}.{{json.key}}\"`");
    }
}

/// Reports a route whose `report.min_interval` would hold the readings of one device separately, so
/// that an older one could arrive last.
fn check_interval_of_query(draft: &RouteDraft, query_values: &[Template], out: &mut Diagnostics) {
    let report = draft.options.report.as_ref();
    let has_interval = report.is_some_and(|report| report.min_interval.is_some());
    let mut expressions = query_values.iter().flat_map(Template::expressions);
    if has_interval && expressions.next().is_some() {
        report!(out, error "E058" at draft.section.key("report"),
            "`report.min_interval` cannot tell whether the query names a device or has readings";
            help: "name the device in the ordering key, as in `ordering_key = \"{{topic}}\"` or \
                   `ordering_key = \"{{json.id}}\"`");
    }
}

/// Reports a route whose `report` could lose or reorder changes, because one of the destination's
/// `names` reads what `on_change` compares.
fn check_value_in_names<'a>(
    draft: &RouteDraft,
    names: impl Iterator<Item = &'a Template>,
    ordering_key: Option<&Template>,
    out: &mut Diagnostics,
) {
    let Some(report) = &draft.options.report else {
        return;
    };
    // An invalid expression has its own error.
    let Some(Ok(value)) = report
        .on_change
        .as_deref()
        .map(Expression::compile_on_change)
    else {
        return;
    };
    let in_key = Vec::from_iter(ordering_key.into_iter().flat_map(Template::expressions));
    let names = names
        .flat_map(Template::expressions)
        .filter(|text| !in_key.contains(text))
        .filter_map(|text| Expression::compile(text).ok())
        .filter(|name| name.shows(&value) || name.overlaps(&value));
    for name in names {
        let text = name.as_str();
        if ordering_key.is_none() && !name.shows(&value) {
            report!(out, error "E058" at draft.section.key("report"),
                "`report` cannot tell whether `{{{text}}}` names a device or is a reading";
                help: "name the device in the ordering key, as in `ordering_key = \"{{topic}}\"` \
                       or `ordering_key = \"{{json.id}}\"`");
            return;
        }
        if report.min_interval.is_some() {
            report!(out, error "E058" at draft.section.key("report"),
                "with `report.min_interval`, an older value of `{{{text}}}` could arrive last";
                help: "remove `min_interval` or the placeholder; if the placeholder names a \
                       device, add it to `ordering_key`");
            return;
        }
    }
}

/// Returns where the data folder keeps the content with which the descriptor file `path` last ran.
pub(crate) fn descriptor_copy(data_dir: &Path, path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let digest = Sha256::digest(path.as_os_str().as_encoded_bytes());
    let digits = HEXLOWER.encode(&digest);
    data_dir.join(format!("last-descriptors-{digits:.16}"))
}

/// Returns the types of `protobuf.read` and `protobuf.write`.
fn message_types(
    draft: &RouteDraft,
    data_dir: &Path,
    out: &mut Diagnostics,
) -> Option<[Option<MessageType>; 2]> {
    let section = &draft.section;
    let protobuf = draft.options.protobuf.as_ref()?;
    if draft.options.transform.is_none() && protobuf.write.is_some() {
        report!(out, error "E058" at section.key("protobuf.write"),
            "`protobuf.write` needs a `transform`";
            help: "to convert JSON with the same fields, add `transform = 'json'`");
    }
    let path = &protobuf.descriptor_file;
    let names = [
        ("protobuf.read", &protobuf.read),
        ("protobuf.write", &protobuf.write),
    ];
    let location = section.value("protobuf.descriptor_file");
    let is_usable = |descriptors: &[u8]| {
        let mut wanted = [&protobuf.read, &protobuf.write].into_iter().flatten();
        wanted.all(|name| MessageType::new(descriptors, name).is_ok())
    };
    let read_usable = |path: &Path| {
        let descriptors = files::read_small(path, MIB).ok()?;
        is_usable(&descriptors).then_some(descriptors)
    };
    let descriptors = if out.is_lenient()
        && read_usable(path).is_none()
        && let Some(copy) = read_usable(&descriptor_copy(data_dir, path))
    {
        report!(out, unavailable "E013" at location,
            "{} is unreadable or incomplete, so the route uses its last content", path.display();
            help: "restore the file");
        copy
    } else {
        // Without its types, the route must not run at all.
        let mut strict = Diagnostics::default();
        let descriptors = files::read_if_available(path, location, &mut strict);
        out.extend(strict);
        descriptors?
    };
    Some(names.map(|(key, name)| {
        let name = name.as_ref()?;
        let report = |error| {
            report!(out, error "E058" at section.value(key),
                "cannot find `{name}` in {}: {error}", path.display();
                help: "create the file with `protoc --include_imports --descriptor_set_out=FILE`, \
                       and give the name with its package");
        };
        MessageType::new(&descriptors, name).map_err(report).ok()
    }))
}

fn lookup(draft: &RouteDraft, out: &mut Diagnostics) -> Option<Lookup> {
    let tables = draft.options.lookup.clone().into_iter().collect();
    let report = |error| {
        report!(out, error "E058" at draft.section.key("lookup"), "invalid `lookup`: {error}";
            help: "use a smaller table");
    };
    Lookup::new(&serde_json::Value::Object(tables))
        .map_err(report)
        .ok()
}

/// Reports each `{meta.NAME}` of the destination whose header the route replaces or removes.
fn check_replaced_headers(
    draft: &RouteDraft,
    destination: &Template,
    location: &Location,
    out: &mut Diagnostics,
) {
    let headers = &draft.options.headers;
    let is_http = draft.sink.syntax.is_http_path();
    for name in destination.header_names() {
        let location = location.clone();
        let field = canonical_name(name);
        let covers = |key: &String| {
            let keys = HeaderNames::from_iter([canonical_name(key)]);
            keys.contains_any_spelling(name, is_http) || keys.contains_any_spelling(field, is_http)
        };
        let mut deleting = headers.set.keys().chain(&headers.remove);
        // `deny_publish` and loop detection build the name before the headers are computed.
        if let Some((key, expression)) = headers.compute.iter().find(|(key, _)| covers(key)) {
            report!(out, error "E058" at location,
                "a name cannot use the computed header {key:?}";
                help: "replace `{{meta.{name}}}` with `{{{expression}}}`");
        } else if !headers.set.keys().any(|key| canonical_name(key) == field)
            && let Some(key) = deleting.find(|key| covers(key))
        {
            report!(out, error "E058" at location,
                "the route's rule for the header {key:?} removes {name:?}, which the name needs";
                help: "to use the sender's value, write `{{headers[{name:?}]}}`");
        }
    }
}

/// Reports each header that the route reads although its source drops it as a credential.
pub(super) fn check_withheld_headers(
    draft: &RouteDraft,
    templates: &Templates,
    out: &mut Diagnostics,
) {
    let section = &draft.section;
    let options = &draft.options;
    let Some(http) = &draft.source.origin.senders.http else {
        return;
    };
    let is_at_listener = draft.is_from_listener();
    let kept = HeaderNames::from_iter(http.kept_credentials.iter().map(String::as_str));
    for name in HeaderNames::HTTP_CREDENTIALS {
        let is_removed = options
            .headers
            .remove
            .iter()
            .any(|removed| removed.eq_ignore_ascii_case(name));
        if is_at_listener
            && draft.sink.syntax.is_http_path()
            && kept.keeps_credential(name)
            && !is_removed
        {
            report!(out, warning "W015" at section.value("from.keep_headers"),
                "the route can read the header {name:?}, but an HTTP destination never receives it";
                help: "give the destination a login of its own, and add `headers.remove = [{name:?}]`");
        }
    }
    let place = if is_at_listener {
        ""
    } else {
        " to the route at the listener"
    };
    let mut check = |name: &str, location: Location| {
        let is_signature = |header: &String| header.eq_ignore_ascii_case(name);
        let is_credential = HeaderNames::is_credential(&name.to_ascii_lowercase())
            || http.signature_header.as_ref().is_some_and(is_signature);
        if is_credential && !kept.keeps_credential(name) {
            report!(out, error "E058" at location,
                "the listener drops the header {name:?}, because it looks like a credential";
                help: "add `from.keep_headers = [{name:?}]`{place}; to hide it from the destination, \
                       also add `headers.remove = [{name:?}]` and read it as `headers[{name:?}]`");
        }
    };
    let columns = draft.sink.columns.iter();
    let computed = options.headers.compute.values();
    let on_change = options.report.iter().flat_map(|report| &report.on_change);
    let texts = (options.when.iter().map(|text| ("when", text)))
        .chain(options.split.iter().map(|text| ("split", text)))
        .chain(on_change.map(|text| ("report.on_change", text)))
        .chain(options.transform.iter().map(|text| ("transform", text)))
        .chain(computed.map(|text| ("headers.compute", text)))
        .chain(columns.map(|(_, text)| ("to.columns", text)));
    for (key, text) in texts {
        named_headers(text).for_each(|name| check(name, section.value(key)));
    }
    for (template, location) in templates.all(draft) {
        let is_sent = |name: &&str| !options.headers.set.contains_key(*name);
        let names = template.header_names().filter(is_sent);
        for name in names.chain(template.expressions().flat_map(named_headers)) {
            check(name, location.clone());
        }
    }
}

/// Returns the names in `headers["NAME"]`, `headers.NAME` and `"NAME" in headers`.
fn named_headers(expression: &str) -> impl Iterator<Item = &str> {
    const QUOTES: [char; 2] = ['"', '\''];
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    expression
        .match_indices("headers")
        .filter_map(move |(at, word)| {
            let before = &expression[..at];
            let after = &expression[at + word.len()..];
            if before.ends_with(|c| is_word(c) || c == '.') || after.starts_with(is_word) {
                return None;
            }
            if let Some(index) = after.trim_start().strip_prefix('[') {
                let index = index.trim_start_matches([' ', '?']);
                return index.strip_prefix(QUOTES)?.split(QUOTES).next();
            }
            if let Some(field) = after.strip_prefix('.') {
                return field.trim_start_matches('?').split(|c| !is_word(c)).next();
            }
            let operand = before.trim_end().strip_suffix("in")?.trim_end();
            operand.strip_suffix(QUOTES)?.rsplit(QUOTES).next()
        })
}

/// Compiles the expression that reads outcomes from the destination's responses.
pub(super) fn compile_outcome(
    draft: &RouteDraft,
    out: &mut Diagnostics,
) -> Option<Arc<dyn ResponseEvaluator>> {
    let text = draft.sink.outcome_expression.as_deref()?;
    let error = match OutcomeExpression::compile(text) {
        Ok(expression) => return Some(Arc::new(expression)),
        Err(error) => error,
    };
    let help = match &error.problem {
        CompileProblem::UnknownVariable(_) => format!(
            "write `response.NAME` for a field of the JSON response; the variables are `{}`",
            OutcomeExpression::VARIABLES.join("`, `")
        ),
        other => other.help(),
    };
    report_invalid(text, error, help, draft.to.section.value("outcome"), out);
    None
}

/// Compiles `reply.transform`.
pub(super) fn compile_reply_transform(
    draft: &RouteDraft,
    out: &mut Diagnostics,
) -> Option<ReplyTransform> {
    let options = &draft.options;
    let text = options.reply.transform.as_deref()?;
    let location = draft.section.value("reply.transform");
    if options.reply.to.is_none() {
        report!(out, error "E058" at location, "`reply.transform` needs `reply.to`";
            help: "add `reply.to` with the destination of the result");
        return None;
    }
    // `compile_route` has reported an invalid table.
    let tables = lookup(draft, &mut Diagnostics::default());
    let error = match ReplyTransform::compile(text, tables) {
        Ok(transform) => {
            check_variables(transform.expression(), options, &location, out);
            return Some(transform);
        }
        Err(error) => error,
    };
    let help = match &error.problem {
        CompileProblem::UnknownVariable(_) => format!(
            "write `json.NAME` for a field of the reply, or `request.json.NAME` for one of its \
             request; the variables are `{}`",
            ReplyTransform::VARIABLES.join("`, `")
        ),
        other => other.help(),
    };
    report_invalid(text, error, help, location, out);
    None
}

/// Reports the variables that an expression reads although the route does not define them.
fn check_variables(
    expression: &Expression,
    options: &RouteOptions,
    location: &Location,
    out: &mut Diagnostics,
) {
    let has_type = options
        .protobuf
        .as_ref()
        .is_some_and(|types| types.read.is_some());
    if !has_type && expression.fields_of("protobuf").is_some() {
        report!(out, error "E058" at location.clone(), "the message type of `protobuf` is unknown";
            help: "add `protobuf = {{ descriptor_file = \"FILE\", read = \"package.Message\" }}`");
    }
    let Some(names) = expression.fields_of("lookup") else {
        return;
    };
    let unknown = names
        .into_iter()
        .find(|name| !options.lookup.contains_key(*name));
    if let Some(name) = unknown.or_else(|| options.lookup.is_empty().then_some("NAME")) {
        report!(out, error "E058" at location.clone(), "the route has no `lookup.{name}`";
            help: "add it to the route, as in `lookup.{name} = {{ key = \"value\" }}`");
    }
}

/// Reports the problems of the result of compiling `text`.
fn check_compiled(
    text: &str,
    compiled: Result<Expression, CompileError>,
    options: &RouteOptions,
    location: Location,
    out: &mut Diagnostics,
) -> Option<Expression> {
    let error = match compiled {
        Ok(expression) => {
            check_variables(&expression, options, &location, out);
            return Some(expression);
        }
        Err(error) => error,
    };
    let help = error.problem.help();
    report_invalid(text, error, help, location, out);
    None
}

fn report_invalid(
    text: &str,
    error: CompileError,
    help: String,
    location: Location,
    out: &mut Diagnostics,
) {
    let line = text[..error.span.start]
        .rsplit('\n')
        .next()
        .unwrap_or_default();
    let column = line.chars().count() + 1;
    let message = format!("invalid expression at column {column}: {error}");
    out.error("E058", location.narrowed(text, error.span), message, help);
}
