//! The cluster's CA. It signs certificate signing requests, so that a member's private key never leaves its host.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use redirector_base::file::{self, SECRET};
use redirector_policy::access::KeyHash;
use ring::hmac;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::certificate::{Certificate, pem, sha256};
use super::{Error, NodeName, join_server_name};

/// Certificates are valid from one day before their creation, for nodes whose clocks are slow.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(24 * 3600);

/// A certificate authority (CA) with its key.
pub struct Authority {
    pub(super) certificate: Certificate,
    pub(super) issuer: Issuer<'static, KeyPair>,
    der: CertificateDer<'static>,
}

impl Authority {
    /// Reads its two files. During a change of authority, `certificate` holds several. The one with this key signs.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, Error> {
        for path in [certificate, key] {
            if !path.exists() {
                return Err(Error::NoAuthority(path.to_owned()));
            }
        }
        let metadata = fs::metadata(key).map_err(|source| Error::File { path: key.to_owned(), source })?;
        let mode = metadata.permissions().mode() & 0o777;
        if mode & 0o077 != 0 {
            return Err(Error::Exposed { path: key.to_owned(), mode });
        }
        let unusable = |what| Error::Content { path: certificate.to_owned(), what };
        let mut trusted = pem(certificate)?.into_iter().zip(Certificate::read(certificate)?);
        let pair = read_key(key)?;
        let Some((der, parsed)) = trusted.find(|(_, parsed)| parsed.key == hash_of(&pair)) else {
            let what = format!("is not the key of {}", certificate.display());
            return Err(Error::Content { path: key.to_owned(), what });
        };
        let issuer = Issuer::from_ca_cert_der(&der, pair).map_err(|error| unusable(error.to_string()))?;
        Ok(Self { certificate: parsed, issuer, der })
    }

    /// Returns the SHA-256 hash of its certificate.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.certificate.fingerprint
    }

    /// Returns the key of join tokens. It follows from the CA's key, so that a rotation replaces both.
    pub(super) fn token_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.issuer.key().serialized_der())
    }

    /// Returns a member's certificate for the key in a signing request. It ignores the names and rights that the request
    /// asks for.
    ///
    /// The CA's own dates do not matter: TLS ignores those of a trust anchor, and a wrong clock may have made them.
    pub fn sign(&self, request: &str, name: NodeName, lifetime: Duration) -> Result<String, Error> {
        let key = CertificateSigningRequestParams::from_pem(request)?.public_key;
        Ok(node_params(name, lifetime)?.signed_by(&key, &self.issuer)?.pem())
    }

    /// Returns a new key with its chain of certificates, for one connection of a host that joins.
    pub fn join_server(&self, cluster: u32) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), Error> {
        let name = join_server_name(cluster);
        let mut wanted = params(&name, &name, CLOCK_SKEW_MAX)?;
        wanted.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = new_key()?;
        let chain = vec![wanted.signed_by(&key, &self.issuer)?.der().clone(), self.der.clone()];
        Ok((chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into()))
    }
}

#[cfg(test)]
impl Authority {
    /// Creates the CA of cluster 7 in a directory.
    pub(crate) fn create_in(directory: &Path) -> Self {
        let files = super::init(directory, 7, false).unwrap();
        Self::read(&files.certificate, &files.key).unwrap()
    }
}

/// Creates a member's private key, unless the file exists.
pub fn create_key(path: &Path) -> Result<(), Error> {
    if path.exists() { Ok(()) } else { write(path, &new_key()?.serialize_pem(), SECRET) }
}

/// Returns a signing request (RFC 2986) for the key in a file. It has the public key only.
pub fn signing_request(key: &Path) -> Result<String, Error> {
    Ok(CertificateParams::default().serialize_request(&read_key(key)?)?.pem()?)
}

/// Identifies the key in a signing request.
pub fn requested_key(request: &str) -> Result<KeyHash, Error> {
    Ok(hash_of(&CertificateSigningRequestParams::from_pem(request)?.public_key))
}

/// Returns whether less than half of `lifetime` remains, or the certificate is not valid yet (issued by a fast clock).
pub fn is_renewal_due((from, until): (SystemTime, SystemTime), lifetime: Duration) -> bool {
    let now = SystemTime::now();
    now < from || now + lifetime / 2 > until
}

pub(super) fn new_key() -> Result<KeyPair, Error> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

pub(super) fn hash_of(key: &impl PublicKeyData) -> KeyHash {
    KeyHash(sha256(key.der_bytes()))
}

pub(super) fn read_key(path: &Path) -> Result<KeyPair, Error> {
    KeyPair::from_pem(&String::from_utf8_lossy(&super::read(path)?))
        .map_err(|error| Error::Content { path: path.to_owned(), what: error.to_string() })
}

pub(super) fn write(path: &Path, content: &str, mode: u32) -> Result<(), Error> {
    file::replace(path, content.as_bytes(), mode).map_err(|source| Error::File { path: path.to_owned(), source })
}

/// Returns the common parameters of all kinds of certificate.
pub(super) fn params(dns: &str, common_name: &str, lifetime: Duration) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new([dns.to_owned()])?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    // The default serial number derives from the key, so a renewed certificate would repeat it.
    let mut serial = [0; 16];
    getrandom::fill(&mut serial)?;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    let now = x509_parser::time::ASN1Time::now().to_datetime();
    params.not_before = now - CLOCK_SKEW_MAX;
    params.not_after = now + lifetime;
    Ok(params)
}

/// Returns the parameters of a member's certificate.
pub(super) fn node_params(name: NodeName, lifetime: Duration) -> Result<CertificateParams, Error> {
    let NodeName { node, cluster } = name;
    let mut wanted = params(&name.to_string(), &format!("Redirector cluster {cluster} node {node}"), lifetime)?;
    wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    wanted.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    wanted.use_authority_key_identifier_extension = true;
    Ok(wanted)
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, IsCa};
    use redirector_types::node::NodeId;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn request_gets_only_the_name_that_the_signer_chooses() {
        let scratch = tempfile::tempdir().unwrap();
        let authority = Authority::create_in(scratch.path());
        let key = new_key().unwrap();
        let mut greedy = CertificateParams::new([join_server_name(7)]).unwrap();
        greedy.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let request = greedy.serialize_request(&key).unwrap().pem().unwrap();
        let name = NodeName { node: NodeId(254), cluster: 7 };
        let path = scratch.path().join("node.crt");
        fs::write(&path, authority.sign(&request, name, HOUR).unwrap()).unwrap();
        let signed = Certificate::read(&path).unwrap().remove(0);
        assert_eq!((signed.node, signed.authority), (Some(name), false));
        assert_eq!(signed.key, hash_of(&key));
        assert!(authority.sign("no request", name, HOUR).is_err());
    }

    #[test]
    fn ca_from_a_wrong_clock_signs_usable_certificates() {
        let scratch = tempfile::tempdir().unwrap();
        let [ca, ca_key, certificate, private_key] =
            ["ca.crt", "ca.key", "node.crt", "node.key"].map(|name| scratch.path().join(name));
        create_key(&ca_key).unwrap();
        create_key(&private_key).unwrap();
        let files = redirector_config::IdentityFiles { ca, certificate, private_key };

        for year in [1970, 2200] {
            let mut wanted = params("ca", "ca", HOUR).unwrap();
            wanted.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            wanted.not_before = rcgen::date_time_ymd(year, 1, 1);
            wanted.not_after = rcgen::date_time_ymd(year + 10, 1, 1);
            fs::write(&files.ca, wanted.self_signed(&read_key(&ca_key).unwrap()).unwrap().pem()).unwrap();

            let authority = Authority::read(&files.ca, &ca_key).unwrap();
            let request = signing_request(&files.private_key).unwrap();
            let signed = authority.sign(&request, NodeName { node: NodeId(1), cluster: 7 }, HOUR).unwrap();
            fs::write(&files.certificate, signed).unwrap();
            // This verifies the chain as a peer does.
            assert!(!is_renewal_due(crate::quic::Identity::read(&files).unwrap().validity(), HOUR), "{year}");
        }
    }

    #[test]
    fn renewal_is_due_after_half_of_the_lifetime() {
        let now = SystemTime::now();
        for (from, until, is_due) in [
            (now - HOUR, now + 6 * HOUR, false),
            (now - HOUR, now + 4 * HOUR, true),
            (now - 2 * HOUR, now - HOUR, true),
            (now + HOUR, now + 11 * HOUR, true),
        ] {
            assert_eq!(is_renewal_due((from, until), 10 * HOUR), is_due, "{from:?} to {until:?}");
        }
    }
}
