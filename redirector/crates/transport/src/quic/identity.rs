//! Identity of a node (certificate and key), and the authorities that it trusts.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use redirector_base::file::{self, PUBLIC};
use redirector_config::{ClusterConfig, IdentityFiles, named_file};
use redirector_policy::access::{KeyHash, MemberKeys};
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;

use super::clock::Validity;
use crate::crypto::provider;
use crate::pki;
use crate::pki::{Certificate, NodeName};

/// Warn if the certificate expires within this time.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 3600);

/// Whether a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateState {
    /// Its validity has not begun.
    NotYetValid,
    /// It is valid, and needs no attention.
    Valid,
    /// It is valid, but must be renewed.
    Expiring,
    /// Its validity has ended.
    Expired,
}

impl CertificateState {
    /// Compares start and end of a validity with this host's wall clock. `lifetime` is that of a certificate that the
    /// agent renews. Such a certificate needs attention only if its renewal is overdue.
    pub(super) fn now((from, until): (SystemTime, SystemTime), lifetime: Option<Duration>) -> Self {
        let warning = lifetime.map_or(EXPIRY_WARNING, |lifetime| EXPIRY_WARNING.min(lifetime / 4));
        match SystemTime::now() {
            now if now < from => Self::NotYetValid,
            now if now > until => Self::Expired,
            now if now + warning > until => Self::Expiring,
            _ => Self::Valid,
        }
    }
}

/// The cluster's authorities, this node's certificate and its private key.
#[derive(Clone)]
pub struct Identity {
    pub(super) name: NodeName,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) key: Arc<CertifiedKey>,
    pub(super) key_hash: KeyHash,
    /// The keys that this member accepted when it last ran.
    pub(super) member_keys: MemberKeys,
    /// The configured lifetime, if the agent renews the certificate.
    pub(super) lifetime: Option<Duration>,
    validity: Validity,
}

/// Why an identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    File(#[from] pki::Error),
    #[error("{}: names no node; create a certificate with `redirector pki issue`", .0.display())]
    Nameless(PathBuf),
    #[error("{}: is for cluster {theirs}, this is cluster {ours}", .path.display())]
    Cluster { path: PathBuf, theirs: u32, ours: u32 },
    #[error("{}: is not the key of {} ({source})", .key.display(), .certificate.display())]
    Key { key: PathBuf, certificate: PathBuf, source: rustls::Error },
    #[error("{}: not issued by an authority of {} ({source})", .certificate.display(), .ca.display())]
    Foreign { certificate: PathBuf, ca: PathBuf, source: rustls::Error },
    #[error("{}: invalid authority: {what}", .path.display())]
    Authority { path: PathBuf, what: String },
}

impl Identity {
    /// Reads the files named in the configuration. Returns `None` if it names none.
    ///
    /// An expired or not yet valid certificate is loaded too, because clocks may be wrong. But peers reject it: see
    /// [`Identity::validity`].
    pub fn load(cluster: &ClusterConfig) -> Result<Option<Self>, IdentityError> {
        let Some(files) = &cluster.identity else { return Ok(None) };
        let identity = Self::read(files)?;
        if identity.name.cluster != cluster.id {
            let path = files.certificate.clone();
            let theirs = identity.name.cluster;
            return Err(IdentityError::Cluster { path, theirs, ours: cluster.id });
        }
        Ok(Some(Self { lifetime: cluster.certificate_lifetime, ..identity }))
    }

    /// Reads an identity of any cluster.
    pub fn read(files: &IdentityFiles) -> Result<Self, IdentityError> {
        let IdentityFiles { ca, certificate, private_key } = files;
        let roots = read_authorities(ca)?;
        let chain = pki::pem(certificate)?;
        let content = |what| pki::Error::Content { path: certificate.clone(), what };
        let leaf = Certificate::from_der(&chain[0]).map_err(content)?;
        let name = leaf.node.ok_or_else(|| IdentityError::Nameless(certificate.clone()))?;
        let next_key = pki::NextKey::of(private_key);
        let key_file = if next_key.hash() == Some(leaf.key) { next_key.path() } else { private_key };
        let key = CertifiedKey::from_der(chain, read_key(key_file)?, &provider()).map_err(|source| {
            IdentityError::Key { key: private_key.clone(), certificate: certificate.clone(), source }
        })?;
        let foreign = |source| IdentityError::Foreign { certificate: certificate.clone(), ca: ca.clone(), source };
        verify_issuer(&roots, &key.cert, name, &leaf).map_err(foreign)?;
        let validity = (leaf.not_before, leaf.not_after);
        let member_keys = read_member_keys(&member_keys_file(certificate))?;
        Ok(Self { name, roots, key: Arc::new(key), key_hash: leaf.key, member_keys, lifetime: None, validity })
    }

    /// Returns start and end of the certificate's validity.
    pub fn validity(&self) -> (SystemTime, SystemTime) {
        self.validity
    }

    /// Logs a warning if peers reject the certificate because of its validity, or soon will.
    pub(super) fn log_validity(&self) {
        let (from, until) = self.validity;
        let [from, until] = [from, until].map(humantime::format_rfc3339_seconds);
        match CertificateState::now(self.validity(), self.lifetime) {
            CertificateState::NotYetValid | CertificateState::Expired => {
                tracing::error!(%from, %until, "peers reject this node's certificate now: check the clock, or renew it");
            }
            CertificateState::Expiring if self.lifetime.is_none() => {
                tracing::warn!(%until, "this node's certificate expires soon: renew it with `redirector pki issue`");
            }
            CertificateState::Expiring | CertificateState::Valid => {}
        }
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.name)
    }
}

/// Returns the file with the accepted keys, which is beside the member's certificate.
pub fn member_keys_file(certificate: &Path) -> PathBuf {
    certificate.with_extension("peers")
}

/// Stores the accepted keys, for the next start and for the supervisors of this host.
pub fn store_member_keys(certificate: &Path, keys: &MemberKeys) -> Result<(), pki::Error> {
    let path = member_keys_file(certificate);
    let text = serde_json::to_vec_pretty(keys).map_err(io::Error::from);
    text.and_then(|text| file::replace(&path, &text, PUBLIC)).map_err(|source| pki::Error::File { path, source })
}

fn read_member_keys(path: &Path) -> Result<MemberKeys, pki::Error> {
    match named_file::read(path) {
        Ok(text) => serde_json::from_slice(&text).map_err(|error| pki::Error::Content {
            path: path.to_owned(),
            what: format!("{error}: copy this file from another member"),
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(MemberKeys::default()),
        Err(source) => Err(pki::Error::File { path: path.to_owned(), source }),
    }
}

fn read_authorities(path: &Path) -> Result<Arc<RootCertStore>, IdentityError> {
    let invalid = |what| IdentityError::Authority { path: path.to_owned(), what };
    let mut roots = RootCertStore::empty();
    for (index, der) in pki::pem(path)?.into_iter().enumerate() {
        let invalid_certificate = |error| invalid(format!("certificate {}: {error}", index + 1));
        let certificate = Certificate::from_der(&der).map_err(invalid_certificate)?;
        if !certificate.authority {
            return Err(invalid_certificate(format!("{} is not a CA certificate", certificate.subject)));
        }
        roots.add(der).map_err(|error| invalid_certificate(error.to_string()))?;
    }
    Ok(Arc::new(roots))
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, pki::Error> {
    use rustls::pki_types::pem::Error as Pem;
    if path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0) {
        tracing::warn!(file = %path.display(), "other users can read this node's private key: run chmod 600 on it");
    }
    PrivateKeyDer::from_pem_slice(&pki::read(path)?).map_err(|error| match error {
        Pem::NoItemsFound => {
            pki::Error::Content { path: path.to_owned(), what: "holds no private key in PEM".to_owned() }
        }
        other => pki::Error::Content { path: path.to_owned(), what: format!("not PEM: {other}") },
    })
}

/// Verifies the signatures only. It checks them for the last second of the certificate, so this host's clock does not
/// matter.
fn verify_issuer(
    roots: &Arc<RootCertStore>,
    chain: &[CertificateDer<'static>],
    name: NodeName,
    leaf: &Certificate,
) -> Result<(), rustls::Error> {
    let other = |error: &dyn fmt::Display| rustls::Error::General(error.to_string());
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
        .build()
        .map_err(|error| other(&error))?;
    let server = ServerName::try_from(name.to_string()).map_err(|error| other(&error))?;
    let at = leaf.not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    verifier.verify_server_cert(&chain[0], &chain[1..], &server, &[], UnixTime::since_unix_epoch(at)).map(drop)
}
