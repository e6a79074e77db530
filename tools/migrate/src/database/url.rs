//! The query options of a database URL. An application and its migrations often share a URL, so some options are meant
//! for other clients.

use sequor_cli_common::process_lifecycle::print_progress;

/// Splits a URL into its base and its options, as name and value pairs.
pub(super) fn split_options(url: &str) -> (&str, Vec<(&str, &str)>) {
    let (base, options) = url.split_once('?').unwrap_or((url, ""));
    let options = options.split('&').filter(|option| !option.is_empty());
    (base, options.map(|option| option.split_once('=').unwrap_or((option, ""))).collect())
}

/// Returns whether an unknown URL option can be ignored. An option that may affect encryption is never ignored.
pub(super) fn is_ignorable_option(option: &str) -> bool {
    let option = option.to_ascii_lowercase();
    !option.contains("ssl") && !option.contains("tls")
}

/// Prints which options of a URL are ignored.
pub(super) fn report_ignored_options(options: &[String]) {
    if !options.is_empty() {
        print_progress(&format!(
            "ignoring options of the database URL that are meant for other programs: {}",
            options.join(", ")
        ));
    }
}

/// Redacts anything that may be a password. In a malformed address the end of the password is unknown, so the rest is
/// redacted too.
pub(super) fn redact_passwords(text: &str) -> String {
    match (text.split_once("://"), text.rsplit_once('@')) {
        (Some((kind, _)), Some((_, location))) => format!("{kind}://…@{location}"),
        (Some((kind, rest)), None) if rest.contains(':') => format!("{kind}://…"),
        (None, Some((_, location))) => format!("…@{location}"),
        _ => text.to_owned(),
    }
}

/// Advice for a URL that cannot be parsed.
pub(super) const ESCAPES: &str =
    "In a password, write a space as %20, / as %2F, # as %23, ? as %3F and @ as %40";

/// Rejects a URL with a `?` before its `@`, because part of its password would be parsed as options and printed.
///
/// # Errors
/// Returns a message for the user if the URL has a `?` before an `@`.
pub(super) fn check_password_escaping(url: &str) -> Result<(), String> {
    match url.split_once('?') {
        Some((_, options)) if options.contains('@') => Err("it has a ? before the @".to_owned()),
        _ => Ok(()),
    }
}
