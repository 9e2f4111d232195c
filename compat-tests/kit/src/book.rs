//! The snippets of the README and the book, for the tests that hold them against what would read them.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// One fenced block.
#[derive(Debug)]
pub struct Snippet {
    /// Page and line.
    pub place: String,
    /// What stands behind the fence; `console` is `sh` here.
    pub language: String,
    /// Of a `console` block only what is typed.
    pub text: String,
}

/// Every block of every page.
///
/// # Errors
/// When a page cannot be read.
pub fn snippets() -> io::Result<Vec<Snippet>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut left = vec![PathBuf::from("README.md"), PathBuf::from("docs")];
    let mut found = Vec::new();
    while let Some(name) = left.pop() {
        let path = root.join(&name);
        if path.is_dir() {
            for entry in path.read_dir()? {
                left.push(name.join(entry?.file_name()));
            }
        } else if name.extension().is_some_and(|it| it == "md") {
            found.extend(blocks(&name, &std::fs::read_to_string(path)?));
        }
    }
    Ok(found)
}

/// The place and the words of each call of `program` in a shell block, also through `cargo run` or `docker`.
///
/// # Errors
/// When a page cannot be read, or bash objects to a block.
pub fn calls(program: &str) -> io::Result<Vec<(String, Vec<String>)>> {
    let mut found = Vec::new();
    for Snippet {
        place,
        language,
        text,
    } in snippets()?
    {
        if language == "sh" {
            let calls = calls_in(&text, program)
                .map_err(|error| io::Error::other(format!("{place}: {error}")))?;
            found.extend(calls.into_iter().map(|words| (place.clone(), words)));
        }
    }
    Ok(found)
}

fn blocks(name: &Path, page: &str) -> Vec<Snippet> {
    let mut found = Vec::new();
    let mut lines = page.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let Some(language) = line.trim().strip_prefix("```") else {
            continue;
        };
        let mut text = String::new();
        for (line, _) in lines.by_ref().take_while(|(it, _)| it.trim() != "```") {
            let typed = match language == "console" && !text.ends_with("\\\n") {
                true => line.trim_start().strip_prefix("$ "),
                false => Some(line),
            };
            text.extend(typed.map(|it| format!("{it}\n")));
        }
        found.push(Snippet {
            place: format!("{}:{number}", name.display()),
            language: language.replace("console", "sh"),
            text,
        });
    }
    found
}

/// A bash that finds no program and may write no file: it only says the words of each command.
const DRY_RUN: &str = r#"
command_not_found_handle() { IFS=$'\t'; echo "CALL$IFS$*" >&2; }
enable -n kill
PATH=/dev/null
set -fr
"#;

fn calls_in(script: &str, program: &str) -> io::Result<Vec<Vec<String>>> {
    // This bash refuses a command with a slash.
    let script = script.replace("compat-tests/run", "run");
    let mut bash = Command::new("bash");
    let output = bash.args(["-c", &format!("{DRY_RUN}{script}")]).output()?;
    let mut found = Vec::new();
    for line in String::from_utf8_lossy(&output.stderr).lines() {
        let words: Vec<_> = line.split('\t').collect();
        // A command that bash refuses would go unchecked.
        let ["CALL", words @ ..] = &words[..] else {
            return Err(io::Error::other(line.to_owned()));
        };
        if let Some(arguments) = arguments(words, program) {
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

fn arguments<'a>(words: &'a [&'a str], program: &str) -> Option<&'a [&'a str]> {
    let behind = |word: &str| words.get(words.iter().rposition(|it| *it == word)? + 1..);
    match words {
        [first, rest @ ..] | ["sudo", first, rest @ ..] if *first == program => Some(rest),
        ["cargo", "run", ..] if words.contains(&program) => behind("--"),
        // Without arguments the image has its own.
        ["docker", "run", ..] => behind(&format!("{program}:local")).filter(|it| !it.is_empty()),
        ["docker", ..] if words.contains(&"exec") => behind(program),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_found_however_it_is_written() {
        for typed in [
            "ours a 'b c' # ours d",
            "B=b; printf x | ours a \\\n \"$B c\" &",
            "cargo run -p ours -- a 'b c'",
            "docker exec ours ours a 'b c' && docker rm ours",
            "f() { docker run -u $(id -u) ours:local \"$@\"; }; f a 'b c'",
        ] {
            let page = format!("```console\n$ {typed}\nours answers\n```\n");
            let script = &blocks(Path::new("page"), &page)[0].text;
            assert_eq!(calls_in(script, "ours").unwrap(), [["ours", "a", "b c"]]);
        }
    }

    #[test]
    fn nothing_is_run_and_nothing_is_passed_over() {
        for script in ["/bin/true", "ours >/dev/null", "ours 'a"] {
            assert!(calls_in(script, "ours").is_err(), "{script}");
        }
    }
}
