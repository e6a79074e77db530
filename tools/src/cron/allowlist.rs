//! The allowlist of commands that a worker may run.

use std::{fs, path::Path};

use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_jobs::Schedule;

/// The commands that a worker may run. Any client with a `manage cron` ACL rule can add a schedule, so each machine
/// decides locally which commands it executes, and for which schedules.
#[derive(Debug)]
pub(super) enum CommandAllowlist {
    /// Any command.
    All,
    /// Only these commands.
    Only(Vec<AllowedCommand>),
}

/// One line of an allowlist: `SCHEDULES: COMMAND`.
#[derive(Debug)]
pub(super) struct AllowedCommand {
    /// The name of a schedule, or a prefix that ends with `*`.
    schedules: String,
    /// The shell words of the command. A final `*` matches any arguments.
    words: Vec<String>,
}

impl AllowedCommand {
    fn parse(line: &str) -> Result<Self, &'static str> {
        let words = shlex::split(line).ok_or("unterminated quote")?;
        match &words[..] {
            [first, command @ ..]
                if !command.is_empty()
                    && let Some(schedules) = first.strip_suffix(':') =>
            {
                Ok(Self { schedules: schedules.to_owned(), words: command.to_vec() })
            }
            _ => Err("expected a schedule and its command, such as `report: /usr/local/bin/report`"),
        }
    }

    fn matches(&self, name: &str, command: &[String]) -> bool {
        let is_named =
            self.schedules.strip_suffix('*').map_or(self.schedules == name, |it| name.starts_with(it));
        is_named
            && match self.words.split_last() {
                Some((last, first)) if last == "*" => command.starts_with(first),
                _ => self.words == command,
            }
    }
}

impl CommandAllowlist {
    /// Reads a file with one `SCHEDULES: COMMAND` per line. Ignores empty lines and lines that start with `#`.
    pub(super) fn read(path: &Path) -> Result<Self, CliError> {
        let text = fs::read_to_string(path).map_err(|error| {
            CliExitCode::Usage.with_message(format!("cannot read {}", path.display())).caused_by(&error)
        })?;
        // Windows editors start a file with a byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        let lines =
            text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
        let parse = |(at, line): (usize, &str)| {
            AllowedCommand::parse(line).map_err(|reason| {
                CliExitCode::Usage.with_message(format!("{}, line {}: {reason}", path.display(), at + 1))
            })
        };
        Ok(Self::Only(lines.map(parse).collect::<Result<_, _>>()?))
    }

    /// Returns whether the command and the check of the schedule with this name are allowed.
    pub(super) fn allows_schedule(&self, name: &str, schedule: &Schedule) -> bool {
        self.allows(name, &schedule.command)
            && (schedule.retry.check.is_empty() || self.allows(name, &schedule.retry.check))
    }

    fn allows(&self, name: &str, command: &[String]) -> bool {
        let Self::Only(these) = self else { return true };
        these.iter().any(|allowed| allowed.matches(name, command))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_of_a_schedule_must_be_allowed_too() {
        let allowlist = CommandAllowlist::Only(vec![AllowedCommand::parse("bills: pay *").unwrap()]);
        let mut schedule = Schedule::new("@daily", ["pay"]);
        for (check, is_allowed) in [(vec![], true), (vec!["pay".into()], true), (vec!["sh".into()], false)] {
            schedule.retry.check = check;
            assert_eq!(allowlist.allows_schedule("bills", &schedule), is_allowed);
        }
    }

    #[test]
    fn command_matches_exactly_or_with_wildcard_arguments() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("allowed");
        fs::write(&path, "\u{feff}# reports\n*: /bin/report 'last month'\n\n*: /bin/sync *\n").unwrap();
        let allowed = CommandAllowlist::read(&path).unwrap();
        let allows =
            |words: &[&str]| allowed.allows("a", &words.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert!(
            allows(&["/bin/report", "last month"])
                && allows(&["/bin/sync"])
                && allows(&["/bin/sync", "a", "b"])
        );
        assert!(
            !allows(&["/bin/report"])
                && !allows(&["/bin/report", "last", "month"])
                && !allows(&["/bin/syncs"])
        );
        for invalid in ["a: '", "/bin/sync", "/bin/sync a", "a:"] {
            fs::write(&path, format!("a: ok\n{invalid}\n")).unwrap();
            assert!(CommandAllowlist::read(&path).unwrap_err().to_string().contains("line 2"), "{invalid}");
        }
    }

    #[test]
    fn command_is_allowed_only_for_the_schedules_on_its_line() {
        let lines = ["bills: pay", "reports/*: pay", "other: true"];
        let allowlist = CommandAllowlist::Only(lines.map(|line| AllowedCommand::parse(line).unwrap()).into());
        for (name, is_allowed) in [("bills", true), ("reports/eu", true), ("bills2", false), ("other", false)]
        {
            assert_eq!(
                allowlist.allows_schedule(name, &Schedule::new("@daily", ["pay"])),
                is_allowed,
                "{name}"
            );
        }
    }
}
