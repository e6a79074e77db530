//! The allowlist of commands that a worker may run.

use std::{fs, path::Path};

use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_jobs::Schedule;

/// The commands that a worker may run. Any client with a `cron` ACL rule can add a schedule, so each machine decides
/// locally which commands it executes.
#[derive(Debug)]
pub(super) enum CommandAllowlist {
    /// Any command.
    All,
    /// Only these commands, each split into shell words. A final `*` matches any arguments.
    Only(Vec<Vec<String>>),
}

impl CommandAllowlist {
    /// Reads a file with one command per line. Ignores empty lines and lines that start with `#`.
    pub(super) fn read(path: &Path) -> Result<Self, CliError> {
        let text = fs::read_to_string(path).map_err(|error| {
            CliExitCode::Usage.with_message(format!("cannot read {}", path.display())).caused_by(&error)
        })?;
        // Windows editors start a file with a byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        let lines =
            text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
        let words = |(at, line): (usize, &str)| {
            let wrong = || format!("{}, line {}: unterminated quote", path.display(), at + 1);
            shlex::split(line).ok_or_else(|| CliExitCode::Usage.with_message(wrong()))
        };
        Ok(Self::Only(lines.map(words).collect::<Result<_, _>>()?))
    }

    /// Returns whether the command of a schedule and its check are allowed.
    pub(super) fn allows_schedule(&self, schedule: &Schedule) -> bool {
        self.allows(&schedule.command)
            && (schedule.retry.check.is_empty() || self.allows(&schedule.retry.check))
    }

    fn allows(&self, command: &[String]) -> bool {
        let Self::Only(these) = self else { return true };
        these.iter().any(|allowed| match allowed.split_last() {
            Some((last, first)) if last == "*" => command.starts_with(first),
            _ => allowed == command,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_of_a_schedule_must_be_allowed_too() {
        let allowlist = CommandAllowlist::Only(vec![vec!["pay".into(), "*".into()]]);
        let mut schedule = Schedule::new("@daily", ["pay"]);
        for (check, is_allowed) in [(vec![], true), (vec!["pay".into()], true), (vec!["sh".into()], false)] {
            schedule.retry.check = check;
            assert_eq!(allowlist.allows_schedule(&schedule), is_allowed);
        }
    }

    #[test]
    fn command_matches_exactly_or_with_wildcard_arguments() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("allowed");
        fs::write(&path, "\u{feff}# reports\n/bin/report 'last month'\n\n/bin/sync *\n").unwrap();
        let allowed = CommandAllowlist::read(&path).unwrap();
        let allows =
            |words: &[&str]| allowed.allows(&words.iter().map(ToString::to_string).collect::<Vec<_>>());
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
        fs::write(&path, "ok\n'\n").unwrap();
        assert!(CommandAllowlist::read(&path).unwrap_err().to_string().contains("line 2"));
    }
}
