//! The checks of `sequor check` for certificates: its own, and those of brokers, clients and gateways.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use sequor_broker::io::tls::certificate::{ca_expiry_unix_secs, chain_expiry_unix_secs, common_name};
use sequor_cli_common::{
    exit_codes::CliError,
    terminal::{humanize::format_ungrouped_count, shell_quoting::quote_word},
};
use sequor_client::{
    Client,
    protocol::{BrokerHealth, CertificateExpiry, CertificateKind},
    stored::health::CertificateReport,
};

use super::{
    DAY_S,
    extensions::undecodable_value_findings,
    finding::{Finding, Severity},
    now_s,
};

const RENEWAL_ADVICE: &str = "`sequor certs renew` issues a new one";
const CA_ADVICE: &str = "see docs/access.md";

fn read_certificates(path: &Path) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_file_iter(path).into_iter().flatten().map_while(Result::ok).collect()
}

/// Checks the certificates that this client uses.
pub(super) fn check_own(chain: &Path, ca: &Path, days: u64) -> Vec<Finding> {
    let files = [
        ("the certificate of this client", chain_expiry_unix_secs(&read_certificates(chain)), RENEWAL_ADVICE),
        ("the broker CA that this client trusts", ca_expiry_unix_secs(&read_certificates(ca)), CA_ADVICE),
    ];
    let check_file = |(subject, expires_s, advice): (_, Option<u64>, _)| {
        check_expiry(subject, expires_s?, now_s(), days, advice)
    };
    files.into_iter().filter_map(check_file).collect()
}

/// Checks the certificates of a broker itself.
pub(super) fn check_broker(id: u64, certificates: &[CertificateExpiry], days: u64) -> Vec<Finding> {
    let check = |certificate: &CertificateExpiry| {
        let (subject, advice) = match certificate.kind {
            CertificateKind::Broker => (format!("the certificate of broker {id}"), RENEWAL_ADVICE),
            CertificateKind::PeerCa => (format!("the broker CA that broker {id} trusts"), CA_ADVICE),
            CertificateKind::ClientCa => (format!("the client CA that broker {id} trusts"), CA_ADVICE),
            CertificateKind::UnusableFiles => {
                let message =
                    format!("broker {id} cannot load its certificate files, and would fail to restart");
                let advice = "each .pem needs its matching .key; see the broker's log for details";
                return Some(Finding::new(Severity::Critical, message, advice));
            }
            CertificateKind::Client(_) => return None,
        };
        check_expiry(&subject, certificate.expires, now_s(), days, advice)
    };
    certificates.iter().filter_map(check).collect()
}

/// Checks the certificates of the brokers' recent clients, apart from `own_chain`. Reports each client once.
pub(super) fn check_clients(
    healths: &BTreeMap<u64, BrokerHealth>,
    own_chain: &Path,
    days: u64,
) -> Vec<Finding> {
    let own_chain = read_certificates(own_chain);
    let own = chain_expiry_unix_secs(&own_chain).zip(own_chain.first().and_then(common_name));
    let mut clients = BTreeSet::new();
    for CertificateExpiry { kind, expires } in healths.values().flat_map(|health| &health.certificates) {
        if let CertificateKind::Client(name) = kind {
            clients.insert((*expires, name.clone()));
        }
    }

    let mut names = BTreeSet::new();
    let others = clients.iter().filter(|client| Some(*client) != own.as_ref() && names.insert(&client.1));
    let check = |(expires_s, name): &(u64, String)| {
        let advice = format!(
            "`sequor certs renew DIR {}` issues a new one. Install it, and let the client reconnect",
            quote_word(name)
        );
        check_expiry(&format!("the certificate of the client {name}"), *expires_s, now_s(), days, &advice)
    };
    others.filter_map(check).collect()
}

/// Checks the certificates that gateways and other extensions have reported.
pub(super) async fn check_reported(client: &Client, days: u64) -> Result<Vec<Finding>, CliError> {
    let reports = CertificateReport::read_all(client).await?;
    let certificates = reports.items.iter().flat_map(|report| &report.0);
    let findings =
        certificates.filter_map(|it| check_expiry(&it.subject, it.expires, now_s(), days, &it.advice));
    Ok(findings.chain(undecodable_value_findings(&reports.decode_errors)).collect())
}

fn check_expiry(subject: &str, expires_s: u64, now_s: u64, days: u64, advice: &str) -> Option<Finding> {
    match expires_s.checked_sub(now_s) {
        None => Some(Finding::new(Severity::Critical, format!("{subject} has expired"), advice)),
        Some(left_s) if left_s < days * DAY_S => {
            let left = format_ungrouped_count(left_s / DAY_S, "day");
            Some(Finding::new(Severity::Warning, format!("{subject} expires in {left}"), advice))
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_warns_before_it_expires() {
        let check =
            |expires_s| check_expiry("it", expires_s, 1_000_000_000, 30, "").map(|finding| finding.level);
        assert_eq!(check(999_999_999), Some(Severity::Critical));
        assert_eq!(check(1_000_000_000 + 30 * DAY_S - 1), Some(Severity::Warning));
        assert_eq!(check(1_000_000_000 + 30 * DAY_S), None);
    }

    #[test]
    fn chain_expires_with_its_earliest_certificate_and_a_ca_file_with_its_latest() {
        let pem = |year| {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        for years in [[2020, 2200], [2200, 2020]] {
            std::fs::write(&file, years.map(pem).concat()).unwrap();
            let findings = check_own(file.path(), file.path(), 30);
            let messages: Vec<_> = findings.iter().map(|finding| &finding.message).collect();
            assert_eq!(messages, ["the certificate of this client has expired"]);
        }
    }
}
