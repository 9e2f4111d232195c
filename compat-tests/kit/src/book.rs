//! Extracts code blocks and shell commands from the README and `docs/`, so that tests can validate
//! them.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A fenced code block.
#[derive(Debug)]
pub struct Snippet {
    /// The file and line, as `path:line`.
    pub location: String,
    /// The block's language. `console` is reported as `sh`.
    pub language: String,
    /// The content. For a `console` block, only the commands.
    pub text: String,
}

/// Returns all code blocks of all Markdown pages.
///
/// # Errors
///
/// Fails if a page cannot be read.
pub fn snippets() -> io::Result<Vec<Snippet>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut pending = vec![PathBuf::from("README.md"), PathBuf::from("docs")];
    let mut found = Vec::new();
    while let Some(name) = pending.pop() {
        let path = root.join(&name);
        if path.is_dir() {
            for entry in path.read_dir()? {
                pending.push(name.join(entry?.file_name()));
            }
        } else if name.extension().is_some_and(|extension| extension == "md") {
            found.extend(code_blocks(&name, &std::fs::read_to_string(path)?));
        }
    }
    Ok(found)
}

/// Returns the location and arguments of each invocation of `program` in a shell block, including
/// those through `cargo run` or `docker`.
///
/// # Errors
///
/// Fails if a page cannot be read or bash rejects a block.
pub fn calls(program: &str) -> io::Result<Vec<(String, Vec<String>)>> {
    let mut found = Vec::new();
    for Snippet {
        location,
        language,
        text,
    } in snippets()?
    {
        if language == "sh" {
            let calls = calls_in(&text, program)
                .map_err(|error| io::Error::other(format!("{location}: {error}")))?;
            found.extend(calls.into_iter().map(|words| (location.clone(), words)));
        }
    }
    Ok(found)
}

fn code_blocks(name: &Path, page: &str) -> Vec<Snippet> {
    let mut found = Vec::new();
    let mut lines = page.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let Some(language) = line.trim().strip_prefix("```") else {
            continue;
        };
        let mut text = String::new();
        for (line, _) in lines.by_ref().take_while(|(next, _)| next.trim() != "```") {
            let command_line = if language == "console" && !text.ends_with("\\\n") {
                line.trim_start().strip_prefix("$ ")
            } else {
                Some(line)
            };
            text.extend(command_line.map(|command| format!("{command}\n")));
        }
        found.push(Snippet {
            location: format!("{}:{number}", name.display()),
            language: language.replace("console", "sh"),
            text,
        });
    }
    found
}

/// A script prefix that makes bash print each command instead of running it. Restricted mode
/// prevents file writes.
const DRY_RUN: &str = r#"
command_not_found_handle() { IFS=$'\t'; echo "CALL$IFS$*" >&2; }
enable -n kill
PATH=/dev/null
set -fr
"#;

fn calls_in(script: &str, program: &str) -> io::Result<Vec<Vec<String>>> {
    // Restricted bash rejects commands that contain a slash.
    let script = script.replace("compat-tests/run", "run");
    let mut bash = Command::new("bash");
    let output = bash.args(["-c", &format!("{DRY_RUN}{script}")]).output()?;
    let mut found = Vec::new();
    for line in String::from_utf8_lossy(&output.stderr).lines() {
        let words: Vec<_> = line.split('\t').collect();
        // Treat bash errors as failures, because the rejected command would go unchecked.
        let ["CALL", words @ ..] = &words[..] else {
            return Err(io::Error::other(line.to_owned()));
        };
        if let Some(arguments) = program_arguments(words, program) {
            found.push(
                [&program]
                    .into_iter()
                    .chain(arguments)
                    .map(ToString::to_string)
                    .collect(),
            );
        }
    }
    Ok(found)
}

fn program_arguments<'a>(words: &'a [&'a str], program: &str) -> Option<&'a [&'a str]> {
    let after =
        |word: &str| words.get(words.iter().rposition(|candidate| *candidate == word)? + 1..);
    match words {
        [first, rest @ ..] | ["sudo", first, rest @ ..] if *first == program => Some(rest),
        ["cargo", "gateway", rest @ ..] if program == "weida-gateway" => Some(rest),
        ["cargo", "run", ..] if words.contains(&program) => after("--"),
        // Without arguments, the image runs its default command.
        ["docker", "run", ..] => {
            after(&format!("{program}:local")).filter(|arguments| !arguments.is_empty())
        }
        ["docker", ..] if words.contains(&"exec") => after(program),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invocation_is_found_in_every_form() {
        for command_line in [
            "ours a 'b c' # ours d",
            "B=b; printf x | ours a \\\n \"$B c\" &",
            "cargo run -p ours -- a 'b c'",
            "docker exec ours ours a 'b c' && docker rm ours",
            "f() { docker run -u $(id -u) ours:local \"$@\"; }; f a 'b c'",
        ] {
            let page = format!("```console\n$ {command_line}\nours answers\n```\n");
            let script = &code_blocks(Path::new("page"), &page)[0].text;
            assert_eq!(calls_in(script, "ours").unwrap(), [["ours", "a", "b c"]]);
        }
    }

    #[test]
    fn rejected_scripts_are_errors() {
        for script in ["/bin/true", "ours >/dev/null", "ours 'a"] {
            assert!(calls_in(script, "ours").is_err(), "{script}");
        }
    }
}
