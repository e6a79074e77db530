//! Locates the context file, which selects the cluster. The search order is:
//!
//! ```text
//! 1  an explicit path, such as SEQUOR_CONTEXT   it must exist: there is no fallback
//! 2  ./sequor-dev/context.toml                  a local `sequor dev` cluster
//! 3  <parent>/sequor-dev/context.toml           the same from a subdirectory, nearest parent first
//! 4  <user's config dir>/sequor/context.toml    the user's default cluster
//! ```
//!
//! If both 3 and 4 exist, the caller must choose. Otherwise, a program under development could write to production, or
//! a forgotten development cluster could allocate ids that production has already used.
//!
//! A context determines which brokers a client connects to and trusts. So another user's `sequor-dev` is only used if
//! it is specified explicitly, and the search skips parents that every user can write to, such as /tmp.

use std::path::{Path, PathBuf};

use etcetera::BaseStrategy as _;

use crate::{
    config::{Config, ContextFileError},
    platform,
};

/// The path of a development cluster's context, relative to the directory in which it was created.
const DEV_CONTEXT_PATH: &str = "sequor-dev/context.toml";
/// The path of the user's default context, relative to the configuration directory.
const USER_CONTEXT_PATH: &str = "sequor/context.toml";

impl Config {
    /// The path at which `sequor dev` stores the context of its cluster.
    pub const DEV: &str = "./sequor-dev/context.toml";

    /// Finds and loads the context file as the `sequor` command does. It uses the file in `SEQUOR_CONTEXT`, else that
    /// of `sequor dev` in the working directory or a parent, else `sequor/context.toml` in the user's configuration
    /// directory.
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
    /// `sequor-dev` that was found belongs to another user. On Windows, the owner is not checked, and no parent is
    /// searched. Returns [`ContextFileError::Ambiguous`] if both a parent's cluster and the user's default exist.
    pub fn locate(explicit: Option<&Path>) -> Result<PathBuf, ContextFileError> {
        let user = etcetera::choose_base_strategy().ok().map(|strategy| strategy.config_dir());
        let working_dir = std::env::current_dir().unwrap_or_default();
        let parents: Vec<_> =
            working_dir.ancestors().skip(1).filter(|dir| !platform::may_be_world_writable(dir)).collect();
        let path = find_context_file(explicit, &parents, user.as_deref(), &|path| path.is_file())?;

        // The owner of `sequor-dev` can replace the file, so both must be trusted.
        let is_dev = explicit.is_none() && path.ends_with(DEV_CONTEXT_PATH);
        if is_dev && path.ancestors().take(2).any(platform::has_foreign_owner) {
            return Err(ContextFileError::ForeignOwner { path });
        }
        if is_dev
            && path != Path::new(Self::DEV)
            && let Some(default) = user.map(|dir| dir.join(USER_CONTEXT_PATH)).filter(|file| file.is_file())
        {
            return Err(ContextFileError::Ambiguous { dev: path, default });
        }
        Ok(path)
    }
}

fn find_context_file(
    explicit: Option<&Path>,
    parents: &[&Path],
    config_dir: Option<&Path>,
    exists: &dyn Fn(&Path) -> bool,
) -> Result<PathBuf, ContextFileError> {
    let defaults = [PathBuf::from(Config::DEV)]
        .into_iter()
        .chain(parents.iter().map(|parent| parent.join(DEV_CONTEXT_PATH)))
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
        let parents = ["/home/u/shop/src", "/home/u/shop", "/home/u"].map(Path::new);
        find_context_file(explicit.map(Path::new), &parents, Some(Path::new("/home/u/.config")), &|path| {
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
    fn nearest_dev_cluster_is_found() {
        let order = [
            "./sequor-dev/context.toml",
            "/home/u/shop/src/sequor-dev/context.toml",
            "/home/u/shop/sequor-dev/context.toml",
            "/home/u/sequor-dev/context.toml",
        ];
        for (index, expected) in order.into_iter().enumerate() {
            assert_eq!(find_in_fake_files(None, &order[index..]), Ok(expected.into()));
        }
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
