//! Which rule a command line needs: for `sequor access explain NAME -- COMMAND`.
//!
//! `tools/tests/access.rs` runs each of these commands on real brokers, with exactly the rule that is named here and
//! without it. Other commands need rules that their arguments do not tell.

use std::ffi::OsString;

use clap::ArgMatches;
use sequor_client::protocol::Rule;

use sequor_cli_common::{exit::{Exit, Failure}, terminal::visible::visible};

/// Each command with its rules. `{key}` stands for the argument of this name. The first rule counts whose argument is
/// given.
const COMMANDS: &[(&str, &[&str])] = &[
    ("append", &["append producer:{producer}", "append log"]),
    ("tail", &["read log"]),
    ("kv put", &["write keys:{key}"]),
    ("kv get", &["read keys:{key}"]),
    ("kv del", &["write keys:{key}", "write keys:{prefix}"]),
    ("lock", &["lock {name}"]),
    ("elect", &["lock {name}"]),
    ("once", &["job once/{name}"]),
    ("ids", &["ids {name}"]),
    ("consumer run", &["group {group}"]),
    ("reboot-lock take", &["reboot-lock {fleet}"]),
    ("cron add", &["cron"]),
    ("producer list", &["read state"]),
    ("access history", &["read state"]),
    ("trim", &["admin"]),
];

/// The rule that a command line needs. It is given without the name of the program.
///
/// # Errors
/// If it is no command line, or if its arguments do not tell.
pub(super) fn needed(program: clap::Command, command: &[OsString]) -> Result<Rule, Failure> {
    let line = [OsString::from("sequor")].into_iter().chain(command.iter().cloned());
    let matches = program.try_get_matches_from(line);
    let matches = matches.map_err(|error| Exit::Usage.because(error.to_string().trim_end()))?;
    let (mut name, mut arguments) = (String::new(), &matches);
    while let Some((word, below)) = arguments.subcommand() {
        name = format!("{name} {word}");
        arguments = below;
    }
    let name = name.trim_start();
    // A guard needs one more rule.
    let is_simple = given(arguments, "guard").is_none();
    let known = COMMANDS.iter().find(|(command, _)| *command == name && is_simple);
    let rule = known.and_then(|(_, rules)| rules.iter().find_map(|rule| filled(rule, arguments)));
    rule.and_then(|rule| rule.parse().ok()).ok_or_else(|| {
        let known: Vec<_> = COMMANDS.iter().map(|(command, _)| *command).collect();
        Exit::Usage.because(format!(
            "the arguments of `{}` do not tell which rules it needs. Name a rule instead of the command. It works for: {}",
            visible(name),
            known.join(", ")
        ))
    })
}

/// A rule with its argument. `None` if that is not given.
fn filled(rule: &str, arguments: &ArgMatches) -> Option<String> {
    let Some((before, name)) = rule.split_once('{') else { return Some(rule.to_owned()) };
    Some(format!("{before}{}", given(arguments, name.trim_end_matches('}'))?))
}

fn given(arguments: &ArgMatches, name: &str) -> Option<String> {
    let mut values = arguments.try_get_raw(name).ok()??;
    values.next()?.to_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::command_line::cli::Cli;

    fn rule(line: &str) -> Result<String, String> {
        let words: Vec<_> = line.split(' ').map(OsString::from).collect();
        needed(Cli::command(), &words).map(|rule| rule.to_string()).map_err(|failure| failure.to_string())
    }

    #[test]
    fn the_arguments_decide_which_rule_it_is() {
        for (line, expected) in [
            ("append lines.txt", "append log"),
            ("append --producer billing/1 lines.txt", "append producer:billing/1"),
            ("kv del --prefix jobs/", "write keys:jobs/"),
            ("reboot-lock take", "reboot-lock all"),
            ("lock deploy -- make deploy", "lock deploy"),
        ] {
            assert_eq!(rule(line).as_deref(), Ok(expected), "{line}");
        }
        for line in ["lock deploy --guard a/ -- true", "kv txn", "status", "kv putt a b"] {
            rule(line).expect_err(line);
        }
    }
}
