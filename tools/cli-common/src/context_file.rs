//! Locates the context file, which selects the cluster. [`Config::locate`] documents the search order.

use std::path::{Path, PathBuf};

use sequor_client::Config;

use crate::{exit_codes::CliError, global_flags::GlobalArgs};

/// Returns the path of the context file of a development cluster in the working directory.
pub fn dev_context_path() -> PathBuf {
    Config::DEV.into()
}

/// Returns whether `path` is the development cluster's context file, which commands in this directory find by default.
pub fn is_dev_context(path: &Path) -> bool {
    Path::new(".").join(path) == dev_context_path()
}

/// Finds the context file.
///
/// # Errors
/// Fails if there is no context file; the message lists the searched paths. Also fails if the file was found in the
/// working directory and belongs to another user.
pub fn find_context_file(global: &GlobalArgs) -> Result<PathBuf, CliError> {
    Ok(Config::locate(global.context.as_deref())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dev_context_is_recognised_only_at_the_default_path() {
        for (path, found) in
            [("sequor-dev", true), ("./sequor-dev/", true), ("other", false), ("/sequor-dev", false)]
        {
            assert_eq!(is_dev_context(&Path::new(path).join("context.toml")), found, "{path}");
        }
    }
}
