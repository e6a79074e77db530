#!/usr/bin/env bash
# x509-cert 0.2.5 cannot decode a valid certificate that has an extension with certain OIDs
#
# Seen with  x509-cert 0.2.5, const-oid 0.9.6, rustls-webpki 0.103.17, rcgen 0.14.12. Needs Cargo and a C compiler.
# Expected   A non-critical extension with an unknown OID is kept or ignored (RFC 5280, section 4.2).
# Seen       The whole certificate fails to decode if the second arc of the OID exceeds 39, as in the example arc 2.999,
#            or if an arc exceeds 32 bits, as in the OIDs that are derived from UUIDs (2.25.N). webpki accepts both
#            certificates.
#              [1, 3, 6, 1, 4, 1, 32473, 1]: webpki true, x509-cert true
#              [2, 999, 1]: webpki true, x509-cert false
#              [2, 25, 18446744073709551615]: webpki true, x509-cert false
# Matters    A server that verifies with rustls and reads the subject with x509-cert accepts a client, and finds no
#            name.
# Do         Split the TBSCertificate into `AnyRef` fields, and decode only the ones that you need.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

mkdir src
cat > Cargo.toml << 'END'
[package]
name = "finding"
edition = "2021"

[dependencies]
const-oid = "=0.9.6"
rcgen = { version = "=0.14.12", default-features = false, features = ["ring"] }
rustls-webpki = { version = "=0.103.17", default-features = false }
x509-cert = { version = "=0.2.5", default-features = false }
END
cat > src/main.rs << 'END'
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use x509_cert::{Certificate, der::Decode};

fn main() {
    let cases = [(&[1, 3, 6, 1, 4, 1, 32473, 1][..], true), (&[2, 999, 1], false), (&[2, 25, u64::MAX], false)];
    for (oid, is_decoded) in cases {
        let mut params = CertificateParams::new(["client.example".to_owned()]).unwrap();
        params.custom_extensions.push(CustomExtension::from_oid_content(oid, b"\x05\x00".to_vec()));
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let webpki = webpki::EndEntityCert::try_from(certificate.der()).is_ok();
        let x509_cert = Certificate::from_der(certificate.der()).is_ok();
        println!("{oid:?}: webpki {webpki}, x509-cert {x509_cert}");
        assert_eq!((webpki, x509_cert), (true, is_decoded), "the behaviour has changed");
    }
}
END
CARGO_TARGET_DIR=$work/target cargo run --quiet
