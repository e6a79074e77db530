//! Locates the context file, which selects the cluster. The search order is:
//!
//! ```text
//! 1  an explicit path, such as SEQUOR_CONTEXT   it must exist: there is no fallback
//! 2  ./sequor-dev/context.toml                  a local `sequor dev` cluster
//! 3  <user's config dir>/sequor/context.toml    the user's default cluster
//! ```
//!
//! A context determines which brokers a client connects to and trusts. So a context file that another user has put in
//! the working directory, such as /tmp, is only used if it is specified explicitly.

use std::path::{Path, PathBuf};

use etcetera::BaseStrategy as _;

use crate::{
    config::{Config, ContextFileError},
    platform,
};

/// The path of the user's default context, relative to the configuration directory.
const USER_CONTEXT_PATH: &str = "sequor/context.toml";

impl Config {
    /// The path at which `sequor dev` stores the context of its cluster.
    pub const DEV: &str = "./sequor-dev/context.toml";

    /// Finds and loads the context file as the `sequor` command does. It uses the file in `SEQUOR_CONTEXT`, else that
    /// of `sequor dev` in the working directory, else `sequor/context.toml` in the user's configuration directory.
    ///
    /// # Errors
    ///
    /// Returns [`ContextFileError::NotFound`], with the searched paths, if there is no context file. Also returns the
    /// errors of [`Config::locate`] and [`Config::load`].
    pub fn find() -> Result<Self, ContextFileError> {
        let explicit = std::env::var_os("SEQUOR_CONTEXT").filter(|explicit| !explicit.is_empty());
        Self::load(Self::locate(explicit.as_deref().map(Path::new))?)
    }

    /// Returns the file that [`Config::find`] would load if `SEQUOR_CONTEXT` were set to `explicit`.
    ///
    /// # Errors
    ///
    /// Returns [`ContextFileError::NotFound`] if no candidate exists, and [`ContextFileError::ForeignOwner`] if the
    /// file in the working directory belongs to another user. On Windows, the owner is not checked.
    pub fn locate(explicit: Option<&Path>) -> Result<PathBuf, ContextFileError> {
        let user = etcetera::choose_base_strategy().ok().map(|strategy| strategy.config_dir());
        let path = find_context_file(explicit, user.as_deref(), &|path| path.is_file())?;
        if explicit.is_none() && path == Path::new(Self::DEV) && platform::has_foreign_owner(&path) {
            return Err(ContextFileError::ForeignOwner { path });
        }
        Ok(path)
    }
}

fn find_context_file(
    explicit: Option<&Path>,
    config_dir: Option<&Path>,
    exists: &dyn Fn(&Path) -> bool,
) -> Result<PathBuf, ContextFileError> {
    let defaults = [PathBuf::from(Config::DEV)]
        .into_iter()
        .chain(config_dir.map(|directory| directory.join(USER_CONTEXT_PATH)));
    let tried: Vec<_> = explicit.map_or_else(|| defaults.collect(), |explicit| vec![explicit.to_owned()]);
    let found = tried.iter().find(|path| exists(path)).cloned();
    found.ok_or(ContextFileError::NotFound { is_explicit: explicit.is_some(), tried })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches a fake file system that contains only the files in `existing`.
    fn find_in_fake_files(explicit: Option<&str>, existing: &[&str]) -> Result<PathBuf, String> {
        find_context_file(explicit.map(Path::new), Some(Path::new("/home/u/.config")), &|path| {
            existing.iter().any(|file| Path::new(file) == path)
        })
        .map_err(|error| error.to_string())
    }

    #[test]
    fn explicit_path_takes_precedence_and_must_exist() {
        let all = ["a.toml", "./sequor-dev/context.toml", "/home/u/.config/sequor/context.toml"];
        assert_eq!(find_in_fake_files(Some("a.toml"), &all), Ok("a.toml".into()));
        assert_eq!(find_in_fake_files(None, &all), Ok("./sequor-dev/context.toml".into()));
        assert_eq!(find_in_fake_files(None, &all[2..]), Ok("/home/u/.config/sequor/context.toml".into()));
        let missing = find_in_fake_files(Some("b.toml"), &all).unwrap_err();
        assert!(
            missing.contains("the context file b.toml from `--context` or SEQUOR_CONTEXT does not exist"),
            "{missing}"
        );
    }

    #[test]
    fn not_found_error_lists_the_searched_paths() {
        let message = find_in_fake_files(None, &[]).unwrap_err();
        for expected in [
            "--context",
            "SEQUOR_CONTEXT",
            "./sequor-dev/context.toml",
            "/home/u/.config/sequor/context.toml",
        ] {
            assert!(message.contains(expected), "{expected} is not in: {message}");
        }
    }
}
