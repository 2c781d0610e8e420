//! Creates the certificate authority (CA) and the nodes' certificates.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints};
use redirector_base::file::{PUBLIC, SECRET};
use redirector_types::node::NodeId;

use super::authority::{Authority, new_key, node_params, params, write};
use super::{Error, NodeName, name};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Validity of the authority.
const AUTHORITY_DAYS: u32 = 3652;

/// The files of a certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// Path of the certificate, which all users may read.
    pub certificate: PathBuf,
    /// Path of the private key, which only its owner may read.
    pub key: PathBuf,
}

/// Creates the authority of a cluster: `ca.crt` and `ca.key` in an existing directory. Replaces existing files only
/// with `force`.
///
/// # Errors
/// The directory is missing, a file exists and `force` is not set, or a file cannot be written. Only a failed write can
/// leave existing files changed.
pub fn init(directory: &Path, cluster: u32, force: bool) -> Result<Issued, Error> {
    check_directory(directory)?;
    let issued = Issued { certificate: directory.join("ca.crt"), key: directory.join("ca.key") };
    for path in [&issued.certificate, &issued.key] {
        if !force && path.symlink_metadata().is_ok() {
            return Err(Error::Exists(path.clone()));
        }
    }
    let key = new_key()?;
    let certificate = authority_certificate(cluster, &key)?;
    write(&issued.key, &key.serialize_pem(), SECRET)?;
    write(&issued.certificate, &certificate, PUBLIC)?;
    Ok(issued)
}

/// Returns the self-signed certificate of a cluster's authority, in PEM.
pub(super) fn authority_certificate(cluster: u32, key: &KeyPair) -> Result<String, Error> {
    let domain = name::domain(cluster);
    let mut wanted = params(&domain, &format!("Redirector cluster {cluster} CA"), DAY * AUTHORITY_DAYS)?;
    wanted.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    wanted.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    wanted.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName(domain)],
        excluded_subtrees: Vec::new(),
    });
    Ok(wanted.self_signed(key)?.pem())
}

/// Issues a certificate with a new key for a node: `node-NAME.crt` and `node-NAME.key` in `out`. Replaces existing files,
/// so this also renews a certificate.
///
/// # Errors
/// The name is invalid, a directory is missing, the CA's files are unusable, `days` is 0 or outlasts the CA, or a
/// file cannot be written. Only a failed write can leave existing files changed.
pub fn issue(directory: &Path, name: &str, out: &Path, days: u32) -> Result<Issued, Error> {
    redirector_config::parse::values::name(name).map_err(|_| Error::Name(name.to_owned()))?;
    let node = NodeId::of_name(name);
    check_directory(directory)?;
    check_directory(out)?;
    let Authority { certificate: authority, issuer, .. } =
        Authority::read(&directory.join("ca.crt"), &directory.join("ca.key"))?;
    let Some(cluster) = authority.cluster else {
        let what = "is not the certificate of a cluster's authority".to_owned();
        return Err(Error::Content { path: directory.join("ca.crt"), what });
    };
    let left = authority.not_after.duration_since(SystemTime::now()).unwrap_or_default();
    let most = (left.as_secs() / DAY.as_secs()) as u32;
    if !(1..=most).contains(&days) {
        return Err(Error::Days { asked: days, most });
    }
    let wanted = node_params(NodeName { node, cluster }, DAY * days)?;
    let key = new_key()?;
    let certificate = wanted.signed_by(&key, &issuer)?;
    let issued =
        Issued { certificate: out.join(format!("node-{name}.crt")), key: out.join(format!("node-{name}.key")) };
    write(&issued.key, &key.serialize_pem(), SECRET)?;
    write(&issued.certificate, &certificate.pem(), PUBLIC)?;
    Ok(issued)
}

fn check_directory(path: &Path) -> Result<(), Error> {
    if path.is_dir() { Ok(()) } else { Err(Error::NoDirectory(path.to_owned())) }
}
