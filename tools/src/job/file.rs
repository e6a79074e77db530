//! A job in a file: its steps, what each needs, and what to do when one was interrupted.

use std::{fs, path::Path, time::Duration};

use serde::Deserialize;

use sequor_cli_common::{global::duration, exit::{Exit, Failure}};

/// What to do with a step whose runner was gone before its end was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    /// `check` says whether it was done.
    Transactional,
    /// It is run again.
    Idempotent,
    /// Somebody has to look.
    #[default]
    Manual,
}

/// A step.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Step {
    pub(super) name: String,
    pub(super) command: Vec<String>,
    #[serde(default)]
    pub(super) needs: Vec<String>,
    #[serde(default)]
    pub(super) kind: Kind,
    /// Ends with 0 if the step was done, and with 1 if it was not.
    #[serde(default)]
    pub(super) check: Vec<String>,
    /// How often it is tried again after it has failed.
    #[serde(default)]
    pub(super) retries: u32,
    /// The pause before the first retry; it doubles with each.
    #[serde(default = "backoff", deserialize_with = "time")]
    pub(super) backoff: Duration,
    /// How long it may take.
    #[serde(default = "hour", deserialize_with = "time")]
    pub(super) limit: Duration,
}

fn backoff() -> Duration {
    Duration::from_secs(1)
}

fn hour() -> Duration {
    Duration::from_secs(3600)
}

fn time<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    duration(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// See the file's header.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Job {
    pub(super) name: String,
    /// In an order in which each comes behind those that it needs.
    #[serde(rename = "step")]
    pub(super) steps: Vec<Step>,
}

impl Job {
    /// What these of its steps do, as text: two jobs that differ in that are not the same.
    pub(super) fn commands(&self, of: impl Fn(&Step) -> bool) -> String {
        let steps = self.steps.iter().filter(|step| of(step));
        steps.map(|step| format!("{:?}\n", (&step.name, &step.command))).collect()
    }

    /// Reads a job, and brings its steps into an order.
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let text = fs::read_to_string(path);
        let path = path.display();
        let wrong = |text: String, error: &(dyn std::error::Error + 'static)| {
            Exit::Usage.because(text).caused_by(error)
        };
        let text = text.map_err(|error| wrong(format!("cannot read {path}"), &error))?;
        let job: Self = toml::from_str(&text).map_err(|error| wrong(format!("{path} is no job"), &error))?;
        job.ordered()
    }

    /// Whether another step needs the result of this one.
    pub(super) fn needs(&self, step: &str) -> bool {
        self.steps.iter().any(|other| other.needs.iter().any(|need| need == step))
    }

    fn ordered(mut self) -> Result<Self, Failure> {
        let wrong =
            |step: &Step, what: String| Exit::Usage.because(format!("the step {:?} {what}", step.name));
        for (at, step) in self.steps.iter().enumerate() {
            if step.name.is_empty() || step.name.contains('\0') {
                return Err(wrong(step, "needs a name".into()));
            }
            if self.steps[..at].iter().any(|other| other.name == step.name) {
                return Err(wrong(step, "is there twice".into()));
            }
            if step.command.is_empty() {
                return Err(wrong(step, "has no command".into()));
            }
            if (step.kind == Kind::Transactional) == step.check.is_empty() {
                let what = "has to have a `check` if it is transactional, and only then";
                return Err(wrong(step, what.into()));
            }
            if let Some(need) =
                step.needs.iter().find(|need| self.steps.iter().all(|other| other.name != **need))
            {
                return Err(wrong(step, format!("needs {need:?}, which is no step of this job")));
            }
            let mut variables: Vec<_> = step.needs.iter().map(|need| variable(need)).collect();
            variables.sort_unstable();
            if let Some(both) = variables.windows(2).find(|both| both[0] == both[1]) {
                return Err(wrong(
                    step,
                    format!("needs two steps whose results would both be in {}", both[0]),
                ));
            }
        }
        let (mut open, mut steps) = (std::mem::take(&mut self.steps), Vec::<Step>::new());
        while !open.is_empty() {
            let is_next =
                |step: &Step| step.needs.iter().all(|need| steps.iter().any(|done| done.name == *need));
            let next = open.iter().position(is_next);
            let next =
                next.ok_or_else(|| wrong(&open[0], "waits for itself: its needs lead back to it".into()))?;
            steps.push(open.remove(next));
        }
        Ok(Self { steps, ..self })
    }
}

/// The variable that names the file with the result of a step.
pub(super) fn variable(step: &str) -> String {
    let letters = step.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '_' });
    format!("SEQUOR_RESULT_{}", letters.collect::<String>().to_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(text: &str) -> Result<Vec<String>, String> {
        let job: Job = toml::from_str(&format!("name = 'j'\n{text}")).map_err(|error| error.to_string())?;
        let job = job.ordered().map_err(|error| error.to_string())?;
        Ok(job.steps.into_iter().map(|step| step.name).collect())
    }

    #[test]
    fn steps_come_behind_what_they_need() {
        let text = "[[step]]\nname = 'b'\ncommand = ['x']\nneeds = ['c']\n[[step]]\nname = 'c'\ncommand = ['x']\nlimit = '5min'";
        assert_eq!(job(text).unwrap(), ["c", "b"]);
    }

    #[test]
    fn what_is_no_job_is_said_to_be_none() {
        let step = |more: &str| format!("[[step]]\nname = 'a'\n{more}");
        assert!(job(&step("command = []")).unwrap_err().contains("has no command"));
        assert!(job(&step("command = ['x']\nneeds = ['a']")).unwrap_err().contains("waits for itself"));
        assert!(job(&step("command = ['x']\nneeds = ['b']")).unwrap_err().contains("no step of this job"));
        let alike = "[[step]]\nname = 'b-c'\ncommand = ['x']\n[[step]]\nname = 'b_c'\ncommand = ['x']\n";
        let both = alike.to_owned() + &step("command = ['x']\nneeds = ['b-c', 'b_c']");
        assert!(job(&both).unwrap_err().contains("both be in SEQUOR_RESULT_B_C"));
        assert!(job(&step("command = ['x']\nkind = 'transactional'")).unwrap_err().contains("`check`"));
        assert!(job(&step("command = ['x']\nretry = 3")).unwrap_err().contains("retry"));
    }
}
