//! Prints the diagnostics of the configuration that `bridge` generates, naming the command-line
//! flags instead of the configuration keys.

use weida_engine::adapter::setup::Field;
use weida_engine::config::{Diagnostic, Diagnostics, Severity};

use super::Side;
use crate::cli::draft::{ConfigDraft, RouteEndpoint};
use crate::cli::terminal;
use crate::hints;

pub(super) fn print(diagnostics: &Diagnostics, draft: &ConfigDraft) {
    for diagnostic in diagnostics.iter() {
        let flag = flag(diagnostic, draft).map(|flag| format!("{flag}: "));
        let text = format!("{}{}", flag.unwrap_or_default(), diagnostic.message);
        let help = &diagnostic.help;
        let help = match diagnostic.code {
            "E023" => {
                "  help: use a TLS scheme in the URL, or add --allow-plaintext-password".into()
            }
            _ if diagnostic.path.starts_with("admin") => {
                "  help: pass a loopback address, such as 127.0.0.1:7481".to_owned()
            }
            _ if help.starts_with("write a list") => {
                "  help: repeat --topic for each filter".to_owned()
            }
            _ if help.contains("password_env") => {
                let [from, to] = [Side::From, Side::To].map(Side::password_variable);
                format!("  help: put the source's password in {from}, or the destination's in {to}")
            }
            _ => help_line(help),
        };
        match diagnostic.severity {
            Severity::Error => drop(terminal::fail_with(format!("{text}\n{help}"))),
            Severity::Warning => terminal::note(format!("warning: {text}\n{help}")),
        }
    }
}

/// Formats advice that may name the keys of a configuration file.
pub(super) fn help_line(help: &str) -> String {
    format!("  help: {}", hints::remedy(help))
}

/// Returns the flag that produced the line of `diagnostic`.
fn flag(diagnostic: &Diagnostic, draft: &ConfigDraft) -> Option<String> {
    let text = draft.to_string();
    let lines: Vec<_> = text.lines().take(diagnostic.line).collect();
    let (line, _) = lines.last()?.split_once(" = ").unwrap_or_default();
    let mut tables = lines.iter().filter(|line| line.starts_with('['));
    let route = draft.routes.first()?;
    let broker_tables = tables.clone().filter(|table| **table == "[[broker]]");
    let side = if broker_tables.count() == 1 && route.from.broker.is_some() {
        Side::From
    } else {
        Side::To
    };
    let endpoint_flag = |side: Side, end: &RouteEndpoint| {
        let key = diagnostic.path.rsplit('.').next()?.split('[').next()?;
        let keys = match &end.broker {
            Some(name) => side.setup(draft.broker(name)?).keys,
            None => &[(Field::Topic, "topic")],
        };
        let field = keys.iter().find(|(_, name)| *name == key);
        Some(field.map_or_else(
            || format!("--{}", side.as_str()),
            |(field, _)| side.flag(*field),
        ))
    };
    Some(match (*tables.next_back()?, line) {
        ("[[route]]", "from") => endpoint_flag(Side::From, &route.from)?,
        ("[[route]]", "to") => endpoint_flag(Side::To, &route.to)?,
        ("[[broker]]", "username") => format!("--{}-user", side.as_str()),
        ("[[broker]]", "tls") => "--ca-file".to_owned(),
        ("[[broker]]", _) => format!("--{}", side.as_str()),
        ("[[listener]]", _) => "--weida".to_owned(),
        ("[admin]", _) => "--admin".to_owned(),
        ("[gateway]", _) => "--data-dir".to_owned(),
        _ => return None,
    })
}
