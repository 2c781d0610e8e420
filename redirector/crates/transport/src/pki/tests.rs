use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use redirector_types::node::NodeId;

use super::*;

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn days_left(certificate: &Certificate) -> u64 {
    let left = certificate.not_after.duration_since(SystemTime::now()).unwrap() + Duration::from_secs(60);
    left.as_secs() / (24 * 3600)
}

#[test]
fn disk_image_is_no_certificate() {
    let image = tempfile::NamedTempFile::new().unwrap();
    image.as_file().set_len(1 << 40).unwrap();
    let Err(super::Error::File { source, .. }) = Certificate::read(image.path()) else { panic!("it was read") };
    assert_eq!(source.kind(), std::io::ErrorKind::FileTooLarge);
}

#[test]
fn authority_and_node_certificate_are_created() {
    let scratch = tempfile::tempdir().unwrap();
    let ca = init(scratch.path(), 7, false).unwrap();
    assert_eq!((ca.certificate.file_name().unwrap(), mode(&ca.certificate)), ("ca.crt".as_ref(), 0o644));
    assert_eq!((ca.key.file_name().unwrap(), mode(&ca.key)), ("ca.key".as_ref(), 0o600));
    let certificate = &Certificate::read(&ca.certificate).unwrap()[0];
    assert_eq!(
        (certificate.authority, certificate.node, certificate.cluster, days_left(certificate)),
        (true, None, Some(7), 3652)
    );

    let out = scratch.path().join("out");
    fs::create_dir(&out).unwrap();
    let node = issue(scratch.path(), "n254", &out, 365).unwrap();
    assert_eq!((node.certificate, mode(&node.key)), (out.join("node-n254.crt"), 0o600));
    let certificate = &Certificate::read(&out.join("node-n254.crt")).unwrap()[0];
    assert_eq!((certificate.authority, certificate.node), (false, Some(NodeName { node: NodeId(254), cluster: 7 })));
    assert_eq!(
        (certificate.cluster, days_left(certificate), certificate.issuer.as_str()),
        (Some(7), 365, "CN=Redirector cluster 7 CA")
    );
    assert!(certificate.is_valid_at(SystemTime::now()));
    let names: Vec<_> = fs::read_dir(&out).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names.len(), 2, "{names:?}");

    // Issuing it again creates a new certificate with a new key.
    let key = fs::read(&node.key).unwrap();
    issue(scratch.path(), "n254", &out, 1).unwrap();
    assert_ne!(fs::read(&node.key).unwrap(), key);
    assert_eq!(days_left(&Certificate::read(&out.join("node-n254.crt")).unwrap()[0]), 1);
}

#[test]
fn fingerprint_is_the_hash_of_the_der_form() {
    let scratch = tempfile::tempdir().unwrap();
    let der = pem(&init(scratch.path(), 7, false).unwrap().certificate).unwrap().remove(0);
    let certificate = Certificate::from_der(&der).unwrap();
    assert_eq!(certificate.fingerprint, super::certificate::sha256(&der));
    let text = certificate.fingerprint_text();
    assert_eq!((text.len(), text.matches(':').count()), (95, 31));
    // The example of FIPS 180-4.
    let abc = u128::from_be_bytes(super::certificate::sha256(b"abc")[..16].try_into().unwrap());
    assert_eq!(abc, 0xba78_16bf_8f01_cfea_4141_40de_5dae_2223);
}

#[test]
fn authority_is_replaced_only_with_force() {
    let scratch = tempfile::tempdir().unwrap();
    let made = init(scratch.path(), 7, false).unwrap();
    let before = fs::read(&made.key).unwrap();
    let rejected = init(scratch.path(), 7, false).unwrap_err();
    assert!(matches!(&rejected, Error::Exists(_)) && rejected.to_string().contains("--force"), "{rejected}");
    // One file of an authority is protected too: the key may have signed certificates.
    fs::remove_file(&made.certificate).unwrap();
    assert!(matches!(init(scratch.path(), 7, false), Err(Error::Exists(path)) if path == made.key));
    assert_eq!(fs::read(&made.key).unwrap(), before);
    init(scratch.path(), 8, true).unwrap();
    assert_ne!(fs::read(&made.key).unwrap(), before);
    assert_eq!(Certificate::read(&made.certificate).unwrap()[0].cluster, Some(8));
}

#[test]
fn errors_say_what_to_do() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().to_owned();
    let nowhere = scratch.path().join("nowhere");
    let message = |error: Error| error.to_string();
    assert!(message(init(&nowhere, 7, false).unwrap_err()).contains("mkdir -m 700"));
    assert!(message(issue(&dir, "n1", &dir, 365).unwrap_err()).contains("pki init"));
    let ca = init(&dir, 7, false).unwrap();
    assert!(message(issue(&nowhere, "n1", &dir, 365).unwrap_err()).contains("mkdir -m 700"));
    assert!(message(issue(&dir, "n1", &nowhere, 365).unwrap_err()).contains("mkdir -m 700"));
    for name in ["", "../ca", "lb 1"] {
        assert!(matches!(issue(&dir, name, &dir, 365), Err(Error::Name(rejected)) if rejected == name));
    }
    for days in [0, 3653, u32::MAX] {
        assert!(matches!(issue(&dir, "n1", &dir, days), Err(Error::Days { most: 3651..=3652, .. })));
    }
    for bits in [0o644, 0o640, 0o620] {
        fs::set_permissions(&ca.key, fs::Permissions::from_mode(bits)).unwrap();
        let rejected = message(issue(&dir, "n1", &dir, 365).unwrap_err());
        assert!(rejected.contains("chmod 600") && rejected.contains(&format!("{bits:o}")), "{rejected}");
    }
    fs::set_permissions(&ca.key, fs::Permissions::from_mode(0o600)).unwrap();
    // Certificate and key of different authorities.
    let other = tempfile::tempdir().unwrap();
    let others = init(other.path(), 7, false).unwrap();
    fs::copy(&others.certificate, &ca.certificate).unwrap();
    assert!(message(issue(&dir, "n1", &dir, 365).unwrap_err()).contains("is not the key of"));
    fs::write(&ca.certificate, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
    assert!(message(issue(&dir, "n1", &dir, 365).unwrap_err()).contains("no certificate"));
    // Failed commands leave no files behind.
    assert!(!dir.join("node-n1.crt").exists() && !dir.join("node-n1.key").exists());
    assert!(message(Certificate::read(&ca.key).unwrap_err()).contains("holds no certificate"));
    assert!(message(Certificate::read(&nowhere).unwrap_err()).contains("No such file"));
}

#[test]
fn leftover_file_is_replaced_with_correct_permissions() {
    let scratch = tempfile::tempdir().unwrap();
    let left = scratch.path().join("ca.key.next");
    fs::write(&left, "half a key").unwrap();
    fs::set_permissions(&left, fs::Permissions::from_mode(0o644)).unwrap();
    let made = init(scratch.path(), 7, false).unwrap();
    assert_eq!(mode(&made.key), 0o600);
    assert!(!left.exists());
}

#[test]
fn only_canonical_names_are_accepted() {
    for (node, cluster) in [(1, 0), (254, u32::MAX), (10, 7)] {
        let name = NodeName { node: NodeId(node), cluster };
        assert_eq!(NodeName::parse(&name.to_string()), Some(name));
    }
    let wrong = [
        "",
        "node-1",
        "node-0.cluster-7.redirector",
        "node-255.cluster-7.redirector",
        "node-01.cluster-7.redirector",
        "node-+1.cluster-7.redirector",
        "node-1.cluster-07.redirector",
        "node-1.cluster-7.redirector.",
        "NODE-1.cluster-7.redirector",
        "node-1.cluster-4294967296.redirector",
        "*.cluster-7.redirector",
        "node-1.cluster-7.redirector.example",
        "node-1.node-2.cluster-7.redirector",
    ];
    for text in wrong {
        assert_eq!(NodeName::parse(text), None, "{text}");
    }
}

/// The earliest and latest years of certificates can be displayed.
#[test]
fn all_years_can_be_displayed() {
    for (from, to) in [(1, 1960), (1969, 9999)] {
        let mut wanted = rcgen::CertificateParams::new([]).unwrap();
        wanted.not_before = rcgen::date_time_ymd(from, 1, 1);
        wanted.not_after = rcgen::date_time_ymd(to, 12, 31);
        let made = wanted.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let certificate = Certificate::from_der(made.der()).unwrap();
        for time in [certificate.not_before, certificate.not_after] {
            let shown = humantime::format_rfc3339_seconds(time).to_string();
            assert!(shown.starts_with("1970-") || shown.starts_with("9999-12-31"), "{shown}");
        }
    }
}

/// Damaged certificates never cause a panic.
#[test]
fn damaged_certificates_never_panic() {
    let scratch = tempfile::tempdir().unwrap();
    let der = pem(&init(scratch.path(), 7, false).unwrap().certificate).unwrap().remove(0);
    for at in 0..der.len() {
        for flip in [1, 0x80, 0xff] {
            let mut damaged = der.to_vec();
            damaged[at] ^= flip;
            if let Ok(certificate) = Certificate::from_der(&damaged) {
                assert_eq!(certificate.fingerprint_text().len(), 95);
            }
        }
        assert!(Certificate::from_der(&der[..at]).is_err());
    }
}
