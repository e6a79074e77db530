//! Maps a command line to the ACL rule that it needs, for `sequor access explain NAME -- COMMAND`.
//!
//! `tools/tests/access_control.rs` runs each supported command against real brokers, once with exactly the derived rule
//! and once without it. For other commands, the rule cannot be derived from the arguments.

use std::ffi::OsString;

use clap::ArgMatches;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::sanitize::sanitize,
};
use sequor_client::protocol::AclRule;

/// The rule templates of each command. `{key}` stands for the argument with that name. The first template whose
/// argument is given applies.
const RULE_TEMPLATES: &[(&str, &[&str])] = &[
    ("append", &["append topic:{topic}", "append producer:{producer}", "append log"]),
    ("tail", &["read topic:{topic}", "read log"]),
    ("topic create", &["manage topic:{name}"]),
    ("topic list", &["read state"]),
    ("kv put", &["write keys:{key}"]),
    ("kv get", &["read keys:{key}", "read keys:{prefix}"]),
    ("kv del", &["write keys:{key}", "write keys:{prefix}"]),
    ("lock", &["lock {name}"]),
    ("elect", &["lock {name}"]),
    ("once", &["once {name}"]),
    ("ids allocate", &["ids {name}"]),
    ("consumer run", &["group {group}"]),
    ("reboot-lock take", &["reboot-lock {fleet}"]),
    ("cron add", &["cron {name}"]),
    ("producer list", &["read state"]),
    ("access history", &["read state"]),
    ("trim", &["admin"]),
];

/// Returns the ACL rule that a command line needs. `command` does not include the program name.
///
/// # Errors
/// Fails if the command line is invalid, or if the rule cannot be derived from its arguments.
pub(super) fn required_rule(program: clap::Command, command: &[OsString]) -> Result<AclRule, CliError> {
    let line = [OsString::from("sequor")].into_iter().chain(command.iter().cloned());
    let matches = program.try_get_matches_from(line);
    let matches = matches.map_err(|error| CliExitCode::Usage.with_message(error.to_string().trim_end()))?;
    let mut name = String::new();
    let mut arguments = &matches;
    while let Some((word, below)) = arguments.subcommand() {
        name = format!("{name} {word}");
        arguments = below;
    }

    let name = name.trim_start();
    // A command with `--fence` needs a second ACL rule, and so does a named producer that appends to a topic.
    let has = |argument| arg_value(arguments, argument).is_some();
    let searches_prefix =
        has("since") && arg_value(arguments, "topic").is_some_and(|topic| topic.ends_with('*'));
    let is_simple = !(has("fence") || searches_prefix || name == "append" && has("topic") && has("producer"));
    let known = RULE_TEMPLATES.iter().find(|(command, _)| *command == name && is_simple);
    let rule = known.and_then(|(_, rules)| rules.iter().find_map(|rule| fill_rule_template(rule, arguments)));
    rule.and_then(|rule| rule.parse().ok()).ok_or_else(|| {
        let known: Vec<_> = RULE_TEMPLATES.iter().map(|(command, _)| *command).collect();
        CliExitCode::Usage.with_message(format!(
            "cannot derive the rules that `{}` needs from its arguments. Give a rule instead of the command. \
             Supported commands: {}",
            sanitize(name),
            known.join(", ")
        ))
    })
}

/// Fills in the argument of a rule template. Returns `None` if that argument is not given.
fn fill_rule_template(rule: &str, arguments: &ArgMatches) -> Option<String> {
    let Some((before, name)) = rule.split_once('{') else { return Some(rule.to_owned()) };
    Some(format!("{before}{}", arg_value(arguments, name.trim_end_matches('}'))?))
}

fn arg_value(arguments: &ArgMatches, name: &str) -> Option<String> {
    let mut values = arguments.try_get_raw(name).ok()??;
    values.next()?.to_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::command_line::cli::Cli;

    fn rule_for_command_line(line: &str) -> Result<String, String> {
        let words: Vec<_> = line.split(' ').map(OsString::from).collect();
        required_rule(Cli::command(), &words)
            .map(|rule| rule.to_string())
            .map_err(|failure| failure.to_string())
    }

    #[test]
    fn required_rule_depends_on_the_arguments() {
        for (line, expected) in [
            ("append lines.txt", "append log"),
            ("append --producer billing/1 lines.txt", "append producer:billing/1"),
            ("kv get --prefix jobs/", "read keys:jobs/"),
            ("kv del --prefix jobs/", "write keys:jobs/"),
            ("reboot-lock take", "reboot-lock all"),
            ("lock deploy -- make deploy", "lock deploy"),
        ] {
            assert_eq!(rule_for_command_line(line).as_deref(), Ok(expected), "{line}");
        }
        for line in ["lock deploy --fence a/ -- true", "kv txn", "status", "kv putt a b"] {
            rule_for_command_line(line).expect_err(line);
        }
    }
}
