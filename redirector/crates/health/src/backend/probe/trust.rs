//! Which certificates a probe with `ca` trusts.
//!
//! Internal servers often have certificates that OpenSSL and HAProxy accept, but rustls rejects: self-signed CA
//! certificates, and certificates with a common name but no subject alternative name. Probes accept both.

use rustls::RootCertStore;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The certificates of a `ca` file.
#[derive(Debug)]
pub struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    /// The same certificates, for the rules of the web.
    pub roots: RootCertStore,
    /// The signatures that can be verified.
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Authorities {
    pub(super) fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Self, rustls::Error> {
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone())?;
        }
        let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
        Ok(Self { certificates, roots, algorithms })
    }

    /// Verifies that a certificate is one of the file, or that one of them has issued it for `name`.
    pub(super) fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let is_pinned =
            self.certificates.contains(certificate) && decode(certificate).is_some_and(|it| it.validity().is_valid());
        if !is_pinned {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        } else if matches!(name, ServerName::IpAddress(_)) {
            // Backends often share such a certificate, and the probe has asked for no host name.
            return Ok(());
        }
        // Chain verification does not apply name constraints to a common name. So accept it only if no issuer has any.
        if has_only_common_name(certificate, name)
            && intermediates.iter().chain(&self.certificates).all(may_issue_any_name)
        {
            return Ok(());
        }
        verify_server_name(&parsed, name)
    }
}

/// Returns whether a certificate has this common name, and no alternative name (RFC 6125, section 6.4.4).
fn has_only_common_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    let Some(certificate) = decode(certificate) else { return false };
    let mut common_names = certificate.subject().iter_common_name().filter_map(|it| it.as_str().ok());
    matches!(certificate.subject_alternative_name(), Ok(None))
        && common_names.any(|common_name| covers(common_name, name))
}

/// Returns whether a common name stands for `name`. A wildcard replaces the first label of a host name.
fn covers(common_name: &str, name: &ServerName<'_>) -> bool {
    match (common_name.strip_prefix("*."), name) {
        (Some(domain), ServerName::DnsName(host)) => {
            host.as_ref().split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
        }
        _ => common_name.eq_ignore_ascii_case(&name.to_str()),
    }
}

fn may_issue_any_name(issuer: &CertificateDer<'_>) -> bool {
    decode(issuer).is_some_and(|issuer| matches!(issuer.name_constraints(), Ok(None)))
}

fn decode(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_covers_one_label_of_a_host_name() {
        for (common_name, name, expected) in [
            ("*.example.org", "web.Example.org", true),
            ("*.example.org", "example.org", false),
            ("*.example.org", "a.web.example.org", false),
            ("*.0.2.1", "192.0.2.1", false),
        ] {
            assert_eq!(covers(common_name, &ServerName::try_from(name).unwrap()), expected, "{name}");
        }
    }
}
