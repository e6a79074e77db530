//! The number of files that this process may have open.
//!
//! A broker keeps the file of each log segment open for as long as it runs. With the usual limit of 1,024 files, its
//! log could not grow beyond 64 GiB. The limit exists for programs that use `select`. A process can raise it up to its
//! hard limit. If that is too low, the operator raises it in the service's unit file (`LimitNOFILE=`).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit to the hard limit. An error here is ignored: the operation that needs more files reports it.
pub(crate) fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum && setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_err() {
        tracing::debug!(?current, ?maximum, "the limit of open files cannot be raised");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_files_may_be_open_as_are_allowed() {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        // Not so few that other tests of this process could miss them.
        let lowered = maximum.map_or(4096, |most| most / 2);
        setrlimit(Resource::Nofile, Rlimit { current: Some(lowered), maximum }).unwrap();
        raise_limit();
        assert_eq!(getrlimit(Resource::Nofile), Rlimit { current: maximum, maximum });
    }
}
