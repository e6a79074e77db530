//! Which cluster a program talks to: the look-up of the context file.
//!
//! ```text
//! 1  the file that is named, as by SEQUOR_CONTEXT   it must exist: nothing else is tried
//! 2  ./sequor-dev/context.toml                      a cluster that `sequor dev` runs right here
//! 3  <user's config dir>/sequor/context.toml        the user's usual cluster
//! ```
//!
//! A context says whom a program asks and whose answers it believes. So no program uses the one that another user has
//! put into the working directory, such as /tmp, unless it is named.

use std::path::{Path, PathBuf};

use etcetera::BaseStrategy as _;

use crate::config::{Config, ConfigError};

/// Where a user keeps a context, relative to the configuration directory.
const USER: &str = "sequor/context.toml";

impl Config {
    /// Where `sequor dev` keeps the context of its cluster.
    pub const DEV: &str = "./sequor-dev/context.toml";

    /// Finds the context as the command `sequor` does, and reads it: the file in `SEQUOR_CONTEXT`, else that of `sequor
    /// dev` in the working directory, else `sequor/context.toml` in the user's configuration directory.
    ///
    /// # Errors
    ///
    /// [`ConfigError`]. If there is no such file, it lists the places.
    pub fn find() -> Result<Self, ConfigError> {
        let named = std::env::var_os("SEQUOR_CONTEXT").filter(|named| !named.is_empty());
        Self::load(Self::locate(named.as_deref().map(Path::new))?)
    }

    /// The file that [`Config::find`] would read, if `named` stood in `SEQUOR_CONTEXT`.
    ///
    /// # Errors
    ///
    /// [`ConfigError::NotFound`], [`ConfigError::Foreign`].
    pub fn locate(named: Option<&Path>) -> Result<PathBuf, ConfigError> {
        let user = etcetera::choose_base_strategy().ok().map(|strategy| strategy.config_dir());
        let path = look_up(named, user.as_deref(), &|path| path.is_file())?;
        #[cfg(unix)]
        if named.is_none() && path == Path::new(Self::DEV) {
            let owner = path.metadata().map_or(0, |file| std::os::unix::fs::MetadataExt::uid(&file));
            if is_of_another(owner, rustix::process::geteuid().as_raw()) {
                return Err(ConfigError::Foreign { path });
            }
        }
        Ok(path)
    }
}

/// Whether a file of this user is that of neither root nor this process's own.
#[cfg(unix)]
fn is_of_another(owner: u32, own: u32) -> bool {
    ![0, own].contains(&owner)
}

fn look_up(
    named: Option<&Path>,
    config_dir: Option<&Path>,
    exists: &dyn Fn(&Path) -> bool,
) -> Result<PathBuf, ConfigError> {
    let usual =
        [PathBuf::from(Config::DEV)].into_iter().chain(config_dir.map(|directory| directory.join(USER)));
    let tried: Vec<_> = named.map_or_else(|| usual.collect(), |named| vec![named.to_owned()]);
    let found = tried.iter().find(|path| exists(path)).cloned();
    found.ok_or(ConfigError::NotFound { is_named: named.is_some(), tried })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks up in a world that has only the files `there`.
    fn find_in(named: Option<&str>, there: &[&str]) -> Result<PathBuf, String> {
        look_up(named.map(Path::new), Some(Path::new("/home/u/.config")), &|path| {
            there.iter().any(|file| Path::new(file) == path)
        })
        .map_err(|error| error.to_string())
    }

    #[test]
    fn the_named_file_wins_and_must_exist() {
        let all = ["a.toml", "./sequor-dev/context.toml", "/home/u/.config/sequor/context.toml"];
        assert_eq!(find_in(Some("a.toml"), &all), Ok("a.toml".into()));
        assert_eq!(find_in(None, &all), Ok("./sequor-dev/context.toml".into()));
        assert_eq!(find_in(None, &all[2..]), Ok("/home/u/.config/sequor/context.toml".into()));
        let missing = find_in(Some("b.toml"), &all).unwrap_err();
        assert!(missing.contains("there is no context file b.toml"), "{missing}");
    }

    #[test]
    fn root_and_the_user_are_trusted() {
        assert!(!is_of_another(1000, 1000) && !is_of_another(0, 1000));
        assert!(is_of_another(1001, 1000) && is_of_another(1000, 0));
    }

    #[test]
    fn the_error_lists_the_places() {
        let message = find_in(None, &[]).unwrap_err();
        for place in [
            "--context",
            "SEQUOR_CONTEXT",
            "./sequor-dev/context.toml",
            "/home/u/.config/sequor/context.toml",
        ] {
            assert!(message.contains(place), "{place} is not in: {message}");
        }
    }
}
