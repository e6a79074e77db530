//! Raises this process's limit of open files.
//!
//! A broker keeps the file of each log segment open for as long as it runs. With the usual soft limit of 1,024 files,
//! its log could not grow beyond 64 GiB. The soft limit exists for programs that use `select`, and a process can raise
//! it up to its hard limit. If the hard limit is too low, the operator raises it in the service's unit file
//! (`LimitNOFILE=`).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::platform;

/// Raises the soft limit as far as possible. Errors are ignored: the operation that needs more files reports them.
pub(crate) fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = platform::highest_open_file_limit(maximum.unwrap_or(u64::MAX));
    if current.is_some_and(|current| current < wanted)
        && setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).is_err()
    {
        tracing::debug!(?current, ?maximum, "the limit of open files cannot be raised");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soft_limit_is_raised_as_far_as_possible() {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        let highest = platform::highest_open_file_limit(maximum.unwrap_or(u64::MAX));
        // Keep the lowered limit high enough for the other tests in this process.
        let lowered = highest / 2;
        setrlimit(Resource::Nofile, Rlimit { current: Some(lowered), maximum }).unwrap();
        raise_open_file_limit();
        assert_eq!(getrlimit(Resource::Nofile), Rlimit { current: Some(highest), maximum });
    }
}
