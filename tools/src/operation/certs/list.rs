//! `sequor certs show`: the certificates in the directory of a cluster, and when they expire.

use std::{
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use sequor_broker::{io::tls::{certificate::expires, Fingerprint}, setup::ClusterDir};

use crate::broker_errors::to_failure;
use sequor_cli_common::{exit::Failure, terminal::{output, shell, table::{Table, Tone}, words::plain_count}};
use crate::operation::check::{DAY_S, EXPIRY_DAYS, now_s};

/// What expires after so many days is as good as valid for ever: certificates without an end have one in the year 4096.
const FOR_EVER_DAYS: u64 = 365 * 1000;
/// So much of a fingerprint is shown: enough to find it in a log. Characters, with `sha256:`.
const FINGERPRINT_CHARACTERS: usize = 23;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
This reads files. `sequor check` asks the running brokers which certificates they use.

Examples:
  sequor certs show prod")]
pub(super) struct ShowArgs {
    /// Directory that `certs init` created.
    dir: PathBuf,
}

pub(super) fn run(args: &ShowArgs) -> Result<(), Failure> {
    let made = ClusterDir::open(&args.dir).map_err(to_failure)?;
    let mut table = Table::new(["file", "expires", "certificate"]);
    let mut due = Vec::new();
    let authorities = ["ca-peers", "ca-clients"].map(str::to_owned);
    for name in authorities.into_iter().chain(made.certified().map_err(to_failure)?) {
        let file = format!("{name}.pem");
        let Ok(found) = CertificateDer::pem_file_iter(made.path().join(&file)).and_then(Iterator::collect)
        else {
            table.row(Tone::Faint, [file, "not in this directory".to_owned(), String::new()]);
            continue;
        };
        let found: Vec<CertificateDer<'static>> = found;
        for certificate in found {
            let (when, is_due) = end(expires(&certificate), now_s());
            if is_due && !name.starts_with("ca-") {
                due.push(name.clone());
            }
            let fingerprint = Fingerprint::of(&certificate).to_string();
            let tone = if is_due { Tone::Bad } else { Tone::Plain };
            table.row(tone, [file.clone(), when, fingerprint[..FINGERPRINT_CHARACTERS].to_owned()]);
        }
    }
    let mut text = table.text(0..0);
    if !due.is_empty() {
        let (dir, due) = (shell::word(&args.dir), due.join(" "));
        text += &format!("\nRenew what expires soon:\n\n  sequor certs renew {dir} {due}\n");
    }
    output::print(&text)
}

/// When a certificate ends, in words, and whether that is soon.
fn end(expires_s: Option<u64>, now_s: u64) -> (String, bool) {
    let Some(expires_s) = expires_s else { return ("cannot be read".to_owned(), true) };
    let date = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(expires_s)).to_string();
    let day = date.split('T').next().unwrap_or_default();
    match expires_s.checked_sub(now_s).map(|left_s| left_s / DAY_S) {
        None => (format!("{day}: has expired"), true),
        Some(left) if left >= FOR_EVER_DAYS => ("never".to_owned(), false),
        Some(left) => (format!("{day}, in {}", plain_count(left, "day")), left < EXPIRY_DAYS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_a_day_and_a_warning_thirty_days_before() {
        let now = 1_798_761_600; // 2027-01-01
        for (days, told, is_due) in [
            (29, "2027-01-30, in 29 days", true),
            (30, "2027-01-31, in 30 days", false),
            (365, "2028-01-01, in 365 days", false),
            (700_000, "never", false),
        ] {
            assert_eq!(end(Some(now + days * DAY_S), now), (told.to_owned(), is_due));
        }
        assert_eq!(end(Some(now - 1), now), ("2026-12-31: has expired".to_owned(), true));
        assert!(end(None, now).1);
    }
}
