//! The commands that a machine may run. Whoever may write to the cluster decides what is due; what runs on a machine is
//! decided on the machine.

use std::{fs, path::Path};

use sequor_cli_common::exit::{Exit, Failure};

/// See the file's header.
#[derive(Debug)]
pub(super) enum Allowed {
    /// Any command.
    All,
    /// Commands in the words of a shell. A last word `*` stands for any arguments.
    These(Vec<Vec<String>>),
}

impl Allowed {
    /// Reads a file with a command on each line. Empty lines and those that begin with `#` do not count.
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let text = fs::read_to_string(path).map_err(|error| {
            Exit::Usage.because(format!("cannot read {}", path.display())).caused_by(&error)
        })?;
        // Windows editors begin a file with an invisible mark.
        let text = text.trim_start_matches('\u{feff}');
        let lines =
            text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
        let words = |(at, line): (usize, &str)| {
            let wrong = || format!("{}, line {}: a quote has no end", path.display(), at + 1);
            shlex::split(line).ok_or_else(|| Exit::Usage.because(wrong()))
        };
        Ok(Self::These(lines.map(words).collect::<Result<_, _>>()?))
    }

    pub(super) fn allows(&self, command: &[String]) -> bool {
        let Self::These(these) = self else { return true };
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
    fn a_command_is_allowed_as_it_is_written_or_with_any_arguments() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("allowed");
        fs::write(&path, "\u{feff}# reports\n/bin/report 'last month'\n\n/bin/sync *\n").unwrap();
        let allowed = Allowed::read(&path).unwrap();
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
        assert!(Allowed::read(&path).unwrap_err().to_string().contains("line 2"));
    }
}
