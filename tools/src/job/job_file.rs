//! The job file format: the steps, their dependencies, and when a step may run again.

use std::{fs, path::Path, time::Duration};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::parse_duration,
};
use sequor_jobs::{RetryOn, RetryOptions};
use serde::{Deserialize, Deserializer, de::Error as _};

use super::task_flags::{CommandArgv, RetryArgs};

/// One step of a job. The keys from `check` to `backoff` are those of [`RetryArgs`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Step {
    pub(super) name: String,
    pub(super) command: Vec<String>,
    #[serde(default)]
    pub(super) needs: Vec<String>,
    check: Option<Vec<String>>,
    #[serde(default, deserialize_with = "deserialize_duration")]
    grace: Option<Duration>,
    #[serde(default, deserialize_with = "deserialize_retry_on")]
    retry_on: Option<RetryOn>,
    #[serde(default)]
    retries: u32,
    #[serde(default, deserialize_with = "deserialize_duration")]
    backoff: Option<Duration>,
    /// Maximum run time of the step.
    #[serde(default, deserialize_with = "deserialize_duration")]
    pub(super) timeout: Option<Duration>,
    /// Whether the step ends when its own process exits, even if processes that it started keep running.
    #[serde(default)]
    pub(super) leave_running: bool,
}

impl Step {
    pub(super) fn retry_options(&self) -> Result<RetryOptions, CliError> {
        let Self { check, grace, retry_on, retries, backoff, .. } = self.clone();
        RetryArgs { check: check.map(CommandArgv), grace, retry_on, retries, backoff }.to_retry_options()
    }
}

fn deserialize_duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    parse_duration(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
}

fn deserialize_retry_on<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<RetryOn>, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    if value.as_str() == Some("any") {
        return Ok(Some(RetryOn::Any));
    }

    let codes = value.try_into().ok().filter(|codes: &Vec<_>| !codes.is_empty());
    let expected = "expected \"any\", or a list of exit codes from 1 to 255, such as [75]";
    Ok(Some(RetryOn::Codes(codes.ok_or_else(|| D::Error::custom(expected))?)))
}

/// A job, as read from its TOML file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Job {
    pub(super) name: String,
    /// Topologically sorted: each step comes after the steps that it needs.
    #[serde(rename = "step")]
    pub(super) steps: Vec<Step>,
}

impl Job {
    /// Returns the names and commands of the selected steps as text. The text identifies the job: if it changes, the
    /// job counts as a different one.
    pub(super) fn format_step_commands(&self, is_selected: impl Fn(&Step) -> bool) -> String {
        let steps = self.steps.iter().filter(|step| is_selected(step));
        steps.map(|step| format!("{:?}\n", (&step.name, &step.command))).collect()
    }

    /// Reads and validates a job file, and sorts its steps by their dependencies.
    pub(super) fn read(path: &Path) -> Result<Self, CliError> {
        let text = fs::read_to_string(path);
        let path = path.display();
        let invalid = |text: String, error: &(dyn std::error::Error + 'static)| {
            CliExitCode::Usage.with_message(text).caused_by(error)
        };
        let text = text.map_err(|error| invalid(format!("cannot read {path}"), &error))?;
        let job: Self = toml::from_str(&text)
            .map_err(|error| invalid(format!("{path} is not a valid job file"), &error))?;
        job.validate_and_sort()
    }

    pub(super) fn has_step(&self, name: &str) -> bool {
        self.steps.iter().any(|step| step.name == name)
    }

    /// Returns whether any step needs the result of `step`.
    pub(super) fn is_result_needed(&self, step: &str) -> bool {
        self.steps.iter().any(|other| other.needs.iter().any(|need| need == step))
    }

    fn validate_and_sort(mut self) -> Result<Self, CliError> {
        let invalid = |step: &Step, problem: String| {
            CliExitCode::Usage.with_message(format!("the step {:?} {problem}", step.name))
        };
        for (at, step) in self.steps.iter().enumerate() {
            if step.name.is_empty() || step.name.contains('\0') {
                return Err(invalid(step, "needs a name".into()));
            }
            if self.steps[..at].iter().any(|other| other.name == step.name) {
                return Err(invalid(step, "is defined twice".into()));
            }
            if step.command.is_empty() {
                return Err(invalid(step, "has no command".into()));
            }

            step.retry_options().map_err(|error| invalid(step, format!("is invalid: {error}")))?;
            if let Some(need) =
                step.needs.iter().find(|need| self.steps.iter().all(|other| other.name != **need))
            {
                return Err(invalid(step, format!("needs {need:?}, which is not a step of this job")));
            }

            let mut variables: Vec<_> = step.needs.iter().map(|need| result_path_env_var(need)).collect();
            variables.sort_unstable();
            if let Some(both) = variables.windows(2).find(|both| both[0] == both[1]) {
                return Err(invalid(
                    step,
                    format!("needs two steps whose results would both be in {}", both[0]),
                ));
            }
        }

        let mut unsorted = std::mem::take(&mut self.steps);
        let mut steps = Vec::<Step>::new();
        while !unsorted.is_empty() {
            let is_next =
                |step: &Step| step.needs.iter().all(|need| steps.iter().any(|done| done.name == *need));
            let next = unsorted.iter().position(is_next);
            let next = next.ok_or_else(|| invalid(&unsorted[0], "is part of a dependency cycle".into()))?;
            steps.push(unsorted.remove(next));
        }
        Ok(Self { steps, ..self })
    }
}

/// Returns the environment variable that holds the path of a step's result file.
pub(super) fn result_path_env_var(step: &str) -> String {
    let letters = step.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '_' });
    format!("SEQUOR_RESULT_{}", letters.collect::<String>().to_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_step_order(text: &str) -> Result<Vec<String>, String> {
        let job: Job = toml::from_str(&format!("name = 'j'\n{text}")).map_err(|error| error.to_string())?;
        let job = job.validate_and_sort().map_err(|error| error.to_string())?;
        Ok(job.steps.into_iter().map(|step| step.name).collect())
    }

    #[test]
    fn steps_are_sorted_after_their_dependencies() {
        let text = "[[step]]\nname = 'b'\ncommand = ['x']\nneeds = ['c']\n[[step]]\nname = 'c'\ncommand = ['x']\n\
             timeout = '5min'";
        assert_eq!(parse_step_order(text).unwrap(), ["c", "b"]);
    }

    #[test]
    fn invalid_job_files_are_rejected() {
        let step = |more: &str| format!("[[step]]\nname = 'a'\n{more}");
        assert!(parse_step_order(&step("command = []")).unwrap_err().contains("has no command"));
        assert!(
            parse_step_order(&step("command = ['x']\nneeds = ['a']"))
                .unwrap_err()
                .contains("is part of a dependency cycle")
        );
        assert!(
            parse_step_order(&step("command = ['x']\nneeds = ['b']"))
                .unwrap_err()
                .contains("not a step of this job")
        );

        let alike = "[[step]]\nname = 'b-c'\ncommand = ['x']\n[[step]]\nname = 'b_c'\ncommand = ['x']\n";
        let both = alike.to_owned() + &step("command = ['x']\nneeds = ['b-c', 'b_c']");
        assert!(parse_step_order(&both).unwrap_err().contains("both be in SEQUOR_RESULT_B_C"));
        assert!(
            parse_step_order(&step("command = ['x']\nretries = 1")).unwrap_err().contains("needs `check`")
        );

        for key in ["grace", "backoff"] {
            let error = parse_step_order(&step(&format!("command = ['x']\n{key} = '1s'"))).unwrap_err();
            assert!(error.contains("has no effect without"), "{error}");
        }
        for safe in ["check = ['y']", "retry_on = 'any'", "retry_on = [75]"] {
            parse_step_order(&step(&format!("command = ['x']\nretries = 1\n{safe}"))).unwrap();
        }
        assert!(
            parse_step_order(&step("command = ['x']\nretry_on = [0]")).unwrap_err().contains("from 1 to 255")
        );
        assert!(parse_step_order(&step("command = ['x']\nretry = 3")).unwrap_err().contains("retry"));
    }
}
