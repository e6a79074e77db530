//! Maps a command line to the ACL rules that it needs, for `sequor access explain NAME -- COMMAND`.
//!
//! `tools/tests/access_control.rs` runs each supported command against real brokers, once with exactly the derived
//! rules and once without its main one. For other commands, the rules cannot be derived from the arguments.

use std::ffi::OsString;

use clap::ArgMatches;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::sanitize::sanitize,
};
use sequor_client::protocol::AclRule;

/// The rules of each command. `{key}` stands for the argument with that name. Of the alternatives that `|` separates,
/// the first whose argument is given applies. If there is none, the command does not need that rule.
const RULE_TEMPLATES: &[(&str, &[&str])] = &[
    ("append", &["append topic:{topic}|append log", "append producer:{producer}"]),
    ("tail", &["read topic:{topic}|read log"]),
    ("topic create", &["manage topic:{name}"]),
    ("topic trim", &["manage topic:{name}", "read state"]),
    ("topic list", &["read state"]),
    ("kv put", &["write keys:{key}"]),
    ("kv get", &["read keys:{key}|read keys:{prefix}"]),
    ("kv del", &["write keys:{key}|write keys:{prefix}"]),
    ("lock", &["lock {name}"]),
    ("elect", &["lock {name}"]),
    ("once", &["once {name}"]),
    ("ids allocate", &["ids {name}"]),
    ("consumer run", &["group {group}", "read topic:{topic}|read log"]),
    ("reboot-lock take", &["reboot-lock {fleet}"]),
    ("cron add", &["manage cron {name}"]),
    ("producer list", &["read state"]),
    ("access history", &["read state"]),
    ("trim", &["admin"]),
];

/// Returns the ACL rules that a command line needs. `command` does not include the program name.
///
/// # Errors
/// Fails if the command line is invalid, or if the rules cannot be derived from its arguments.
pub(super) fn required_rules(program: clap::Command, command: &[OsString]) -> Result<Vec<AclRule>, CliError> {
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
    // The rules for `--fence` depend on each scope, and on what the command writes to it.
    let has = |argument| arg_value(arguments, argument).is_some();
    let searches_prefix =
        has("since") && arg_value(arguments, "topic").is_some_and(|topic| topic.ends_with('*'));
    let is_simple = !(has("fence") || searches_prefix);
    let known = RULE_TEMPLATES.iter().find(|(command, _)| *command == name && is_simple);
    let fill = |template: &&str| template.split('|').find_map(|rule| fill_rule_template(rule, arguments));
    let rules =
        known.and_then(|(_, rules)| rules.iter().filter_map(fill).map(|rule| rule.parse().ok()).collect());
    rules.filter(|rules: &Vec<_>| !rules.is_empty()).ok_or_else(|| {
        let known: Vec<_> = RULE_TEMPLATES.iter().map(|(command, _)| *command).collect();
        CliExitCode::Usage.with_message(format!(
            "cannot derive the rules that `{}` needs with these arguments. Give a rule instead of the command. \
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
        required_rules(Cli::command(), &words)
            .map(|rules| rules.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
            .map_err(|failure| failure.to_string())
    }

    #[test]
    fn required_rule_depends_on_the_arguments() {
        for (line, expected) in [
            ("append lines.txt", "append log"),
            ("append --producer billing/1 lines.txt", "append log, append producer:billing/1"),
            ("consumer run g --topic news -- cat", "group g, read topic:news"),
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
