//! Generates certificates for TLS tests.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::fs;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use tempfile::TempDir;

/// A temporary directory of PEM files for TLS tests.
///
/// The file `ca` contains the trusted CA certificate. The files `valid`, `expired`, `other-host`
/// and `untrusted` each contain a certificate and its private key. Both clients and brokers on
/// 127.0.0.1 can use these files. The client certificate `shop` has the subject `CN=shop, OU=ops`,
/// and `workload` has only the alternative name `billing.example`.
#[derive(Debug)]
pub struct Certificates(TempDir);

impl Certificates {
    /// Generates the certificates and keys in a new temporary directory.
    #[must_use]
    pub fn generate() -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        let [trusted, untrusted] = ["Trusted CA", "Untrusted CA"].map(|name| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        });
        fs::write(files.path("ca"), trusted.pem()).unwrap();
        for (name, host, last_year, issuer) in [
            ("valid", "127.0.0.1", 2999, &trusted),
            ("expired", "127.0.0.1", 2001, &trusted),
            ("other-host", "other.example", 2999, &trusted),
            ("untrusted", "127.0.0.1", 2999, &untrusted),
            ("shop", "shop.example", 2999, &trusted),
            ("workload", "billing.example", 2999, &trusted),
        ] {
            let mut params = CertificateParams::new([host.to_owned()]).unwrap();
            params.not_after = date_time_ymd(last_year, 1, 1);
            if name == "shop" {
                params.distinguished_name.push(DnType::CommonName, "shop");
                params
                    .distinguished_name
                    .push(DnType::OrganizationalUnitName, "ops");
            } else if name == "workload" {
                params.distinguished_name.remove(DnType::CommonName);
            }
            let key = KeyPair::generate().unwrap();
            let certificate = params.signed_by(&key, issuer).unwrap();
            fs::write(files.path(name), certificate.pem() + &key.serialize_pem()).unwrap();
        }
        files
    }

    /// Returns the path of the file with the given name.
    #[must_use]
    pub fn path(&self, name: &str) -> String {
        format!("{}/{name}.pem", self.0.path().display())
    }
}
