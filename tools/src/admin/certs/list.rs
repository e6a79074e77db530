//! `sequor certs show`: the certificates in the directory of a cluster, and when they expire.

use std::{
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use sequor_broker::{
    io::tls::{CertFingerprint, certificate::expiry_unix_secs},
    setup::ClusterDir,
};
use sequor_cli_common::{
    exit_codes::CliError,
    terminal::{
        buffered_stdout,
        humanize::format_ungrouped_count,
        shell_quoting,
        table::{RowStyle, Table},
    },
};

use crate::{
    admin::check::{DAY_S, EXPIRY_WARNING_DAYS, now_s},
    broker_errors::to_failure,
};

/// A certificate that is valid for at least this many days is shown as never expiring. Non-expiring certificates have
/// an end date in the year 4096.
const NEVER_EXPIRES_DAYS: u64 = 365 * 1000;
/// Number of characters of a fingerprint that are shown, including `sha256:`. Enough to find it in a log.
const FINGERPRINT_CHARACTERS: usize = 23;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
This command reads the files in the directory. `sequor check` checks the certificates that the running brokers use.

Examples:
  sequor certs show prod")]
pub(super) struct ShowCertsArgs {
    /// Directory that `certs init` created.
    dir: PathBuf,
}

pub(super) fn run(args: &ShowCertsArgs) -> Result<(), CliError> {
    let cluster = ClusterDir::open(&args.dir).map_err(to_failure)?;
    let mut table = Table::new(["file", "expires", "certificate"]);
    let mut expiring = Vec::new();
    let ca_names = ["ca-peers", "ca-clients"].map(str::to_owned);
    for name in ca_names.into_iter().chain(cluster.certificate_names().map_err(to_failure)?) {
        let file = format!("{name}.pem");
        let Ok(found) = CertificateDer::pem_file_iter(cluster.path().join(&file)).and_then(Iterator::collect)
        else {
            table.add_row(RowStyle::Faint, [file, "not in this directory".to_owned(), String::new()]);
            continue;
        };

        let found: Vec<CertificateDer<'static>> = found;
        for certificate in found {
            let (when, expires_soon) = describe_expiry(expiry_unix_secs(&certificate), now_s());
            if expires_soon && !name.starts_with("ca-") {
                expiring.push(name.clone());
            }
            let fingerprint = CertFingerprint::from_certificate(&certificate).to_string();
            let style = if expires_soon { RowStyle::Bad } else { RowStyle::Plain };
            table.add_row(style, [file.clone(), when, fingerprint[..FINGERPRINT_CHARACTERS].to_owned()]);
        }
    }

    let mut text = table.render_text(0..0);
    if !expiring.is_empty() {
        let dir = shell_quoting::quote_path(&args.dir);
        let expiring = expiring.join(" ");
        text +=
            &format!("\nRenew the certificates that expire soon:\n\n  sequor certs renew {dir} {expiring}\n");
    }
    buffered_stdout::print(&text)
}

/// Describes when a certificate expires, and returns whether it is due for renewal.
fn describe_expiry(expires_s: Option<u64>, now_s: u64) -> (String, bool) {
    let Some(expires_s) = expires_s else { return ("cannot be read".to_owned(), true) };
    let date = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(expires_s)).to_string();
    let day = date.split('T').next().unwrap_or_default();
    match expires_s.checked_sub(now_s).map(|left_s| left_s / DAY_S) {
        None => (format!("{day}: expired"), true),
        Some(left) if left >= NEVER_EXPIRES_DAYS => ("never".to_owned(), false),
        Some(left) => {
            (format!("{day}, in {}", format_ungrouped_count(left, "day")), left < EXPIRY_WARNING_DAYS)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_shown_as_a_date_and_flagged_thirty_days_ahead() {
        let now = 1_798_761_600; // 2027-01-01
        for (days, expected, expires_soon) in [
            (29, "2027-01-30, in 29 days", true),
            (30, "2027-01-31, in 30 days", false),
            (365, "2028-01-01, in 365 days", false),
            (700_000, "never", false),
        ] {
            assert_eq!(describe_expiry(Some(now + days * DAY_S), now), (expected.to_owned(), expires_soon));
        }

        assert_eq!(describe_expiry(Some(now - 1), now), ("2026-12-31: expired".to_owned(), true));
        assert!(describe_expiry(None, now).1);
    }
}
