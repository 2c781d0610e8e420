//! Reads X.509 certificates.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redirector_policy::access::KeyHash;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::name::cluster_of;
use super::{Error, NodeName};

/// The relevant content of a certificate. Reading it does not verify its signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The subject as a distinguished name.
    pub subject: String,
    /// The issuer as a distinguished name.
    pub issuer: String,
    /// The node in its name. `None` if it has no node name, or any further name.
    pub node: Option<NodeName>,
    /// The cluster of its node. For an authority, the cluster whose names it may sign.
    pub cluster: Option<u32>,
    /// Whether it may sign other certificates.
    pub authority: bool,
    /// Start of its validity.
    pub not_before: SystemTime,
    /// End of its validity.
    pub not_after: SystemTime,
    /// SHA-256 hash of its DER form.
    pub fingerprint: [u8; 32],
    /// SHA-256 hash of its public key.
    pub key: KeyHash,
}

impl Certificate {
    /// Reads the DER form (RFC 5280).
    pub(crate) fn from_der(der: &[u8]) -> Result<Self, String> {
        let (rest, parsed) = X509Certificate::from_der(der).map_err(|error| format!("no certificate: {error}"))?;
        if !rest.is_empty() {
            return Err(format!("{} bytes follow the certificate", rest.len()));
        }
        let names = parsed.subject_alternative_name().map_err(|error| format!("its names: {error}"))?;
        let names: Vec<_> = names.map(|names| names.value.general_names.as_slice()).unwrap_or_default().to_vec();
        let text = match names.as_slice() {
            [GeneralName::DNSName(name)] => Some(*name),
            _ => None,
        };
        let node = text.and_then(NodeName::parse);
        let authority = parsed.is_ca();
        let cluster = if authority { text.and_then(cluster_of) } else { node.map(|name| name.cluster) };
        Ok(Self {
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            node: node.filter(|_| !authority),
            cluster,
            authority,
            not_before: time(parsed.validity().not_before.timestamp()),
            not_after: time(parsed.validity().not_after.timestamp()),
            fingerprint: sha256(der),
            key: KeyHash(sha256(&parsed.public_key().subject_public_key.data)),
        })
    }

    /// Reads all certificates of a PEM file. Returns at least one.
    pub fn read(path: &Path) -> Result<Vec<Self>, Error> {
        let ders = pem(path)?;
        let content = |what| Error::Content { path: path.to_owned(), what };
        ders.iter().map(|der| Self::from_der(der).map_err(content)).collect()
    }

    /// Whether the certificate is valid at this time.
    pub fn is_valid_at(&self, time: SystemTime) -> bool {
        (self.not_before..=self.not_after).contains(&time)
    }

    /// The fingerprint in the usual form, `ab:cd:…`.
    pub fn fingerprint_text(&self) -> String {
        let bytes = self.fingerprint.iter().map(|byte| format!("{byte:02x}"));
        bytes.collect::<Vec<_>>().join(":")
    }
}

/// Returns the certificates of a PEM file in DER form, at least one.
pub(crate) fn pem(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let ders = CertificateDer::pem_slice_iter(&super::read(path)?)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| Error::Content { path: path.to_owned(), what: format!("not PEM: {error}") })?;
    if ders.is_empty() {
        let what = "holds no certificate (-----BEGIN CERTIFICATE-----)".to_owned();
        return Err(Error::Content { path: path.to_owned(), what });
    }
    Ok(ders)
}

/// Converts a time of a certificate. Times before 1970 become 1970. Later ones cannot overflow, since a year has four
/// digits.
fn time(seconds: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    digest
}
