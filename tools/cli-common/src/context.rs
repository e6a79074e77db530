//! Which cluster a command talks to: [`Config::locate`] has the places.

use std::path::{Path, PathBuf};

use sequor_client::Config;

use crate::{global::Global, exit::Failure};

/// Where a development cluster in this working directory keeps its context.
pub fn dev() -> PathBuf {
    Config::DEV.into()
}

/// Whether commands that are given nothing else, in this working directory, find this context file.
pub fn is_dev(path: &Path) -> bool {
    Path::new(".").join(path) == dev()
}

/// Finds the context file.
///
/// # Errors
/// If there is none; the message lists the places. If it was found in the working directory, and belongs to another
/// user.
pub fn find(global: &Global) -> Result<PathBuf, Failure> {
    Ok(Config::locate(global.context.as_deref())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dev_cluster_is_the_one_in_the_usual_place() {
        for (path, found) in
            [("sequor-dev", true), ("./sequor-dev/", true), ("other", false), ("/sequor-dev", false)]
        {
            assert_eq!(is_dev(&Path::new(path).join("context.toml")), found, "{path}");
        }
    }
}
