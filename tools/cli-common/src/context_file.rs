//! Locates the context file, which selects the cluster. [`Config::locate`] documents the search order.

use std::path::{Path, PathBuf};

use sequor_client::{Config, ContextFileError};

use crate::{exit_codes::CliError, global_flags::GlobalArgs};

/// The directory in which `sequor dev` creates a cluster by default.
pub const DEFAULT_DEV_DIR: &str = "./sequor-dev";

/// Returns the directory of the development cluster that commands find from here, or else [`DEFAULT_DEV_DIR`].
pub fn dev_dir() -> PathBuf {
    let default = Path::new(DEFAULT_DEV_DIR);
    let (Ok(context) | Err(ContextFileError::Ambiguous { dev: context, .. })) = Config::locate(None) else {
        return default.to_owned();
    };
    context.parent().filter(|dir| dir.file_name() == default.file_name()).unwrap_or(default).to_owned()
}

/// Returns the path of the context file in [`dev_dir`].
pub fn dev_context_path() -> PathBuf {
    dev_dir().join("context.toml")
}

/// Returns whether `path` is the development cluster's context file, which commands in this directory find by default.
pub fn is_dev_context(path: &Path) -> bool {
    Path::new(".").join(path) == Path::new(Config::DEV)
        || path == dev_context_path() && Config::locate(None).is_ok()
}

/// Finds the context file.
///
/// # Errors
/// Fails if there is no context file; the message lists the searched paths. Also fails if the file was found in the
/// working directory or a parent, and belongs to another user.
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
