//! Clock for checking certificates: the wall-clock time at process start, plus the monotonic time since then. So a
//! later jump of the wall clock breaks no connection.
//!
//! The wall clock may be wrong at start, for example on a host with an empty battery, and be corrected later. If this
//! node's own certificate is valid by the wall clock but not by the steady clock, this clock returns the wall-clock
//! time. It never returns a time before the issue of this node's own certificate.
//!
//! A smaller error at start goes unnoticed by that rule, and would reject the certificates that peers have just renewed.
//! So [`OrWallClock`] gives a rejected certificate a second check.

use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::pki::CLOCK_SKEW_MAX;

/// Start and end of a certificate's validity.
pub(super) type Validity = (SystemTime, SystemTime);

/// Clock that uses this node's own certificate as a reference.
#[derive(Debug)]
pub(super) struct Clock {
    own: Validity,
}

impl Clock {
    pub(super) fn new(own: Validity) -> Self {
        // Starts the steady clock before the first certificate is checked.
        steady();
        Self { own }
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        let now = certificate_time(steady(), SystemTime::now(), self.own);
        now.duration_since(SystemTime::UNIX_EPOCH).ok().map(UnixTime::since_unix_epoch)
    }
}

fn steady() -> SystemTime {
    static BEGINNING: OnceLock<(SystemTime, Time)> = OnceLock::new();
    let (wall, began) = *BEGINNING.get_or_init(|| (SystemTime::now(), Time::now()));
    wall + began.elapsed()
}

fn certificate_time(steady: SystemTime, wall: SystemTime, (from, until): Validity) -> SystemTime {
    let is_valid = |time| from <= time && time <= until;
    match (is_valid(steady), is_valid(wall)) {
        (false, true) => wall,
        // Certificates are backdated by `CLOCK_SKEW_MAX`, so this is the time of issue.
        (false, false) if steady < from => from + CLOCK_SKEW_MAX,
        _ => steady,
    }
}

/// A verifier that also accepts a certificate that is valid by the wall clock.
#[derive(Debug)]
pub(super) struct OrWallClock<V: ?Sized> {
    pub(super) verifier: Arc<V>,
    pub(super) own: Validity,
}

impl<V: ?Sized> OrWallClock<V> {
    fn check<T>(&self, now: UnixTime, verify_at: impl Fn(UnixTime) -> Result<T, Error>) -> Result<T, Error> {
        verify_at(now).or_else(|error| {
            // A clock that is set back must not revive certificates that had expired before this node got its own.
            let wall = SystemTime::now().max(self.own.0).duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            verify_at(UnixTime::since_unix_epoch(wall)).map_err(|_| error)
        })
    }
}

impl<V: ServerCertVerifier + ?Sized> ServerCertVerifier for OrWallClock<V> {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(now, |time| self.verifier.verify_server_cert(server, chain, name, ocsp, time))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

impl<V: ClientCertVerifier + ?Sized> ClientCertVerifier for OrWallClock<V> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        client: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(now, |time| self.verifier.verify_client_cert(client, chain, time))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::RootCertStore;
    use rustls::server::WebPkiClientVerifier;

    use super::*;
    use crate::crypto::provider;
    use crate::pki;

    #[test]
    fn new_certificate_is_accepted_after_a_clock_was_corrected() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path();
        let ca = pki::init(directory, 7, false).unwrap().certificate;
        let peer = pki::pem(&pki::issue(directory, "n2", directory, 30).unwrap().certificate).unwrap().remove(0);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pki::pem(&ca).unwrap());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider()).build().unwrap();

        let now = SystemTime::now();
        let days = |days: u32| days * CLOCK_SKEW_MAX;
        let is_accepted = |steady: SystemTime, own| {
            let steady = UnixTime::since_unix_epoch(steady.duration_since(SystemTime::UNIX_EPOCH).unwrap());
            OrWallClock { verifier: verifier.clone(), own }.verify_client_cert(&peer, &[], steady).is_ok()
        };
        let own = (now - days(100), now + days(100));
        assert!(is_accepted(now - days(50), own) && is_accepted(now + days(50), own));
        assert!(!is_accepted(now + days(50), (now + days(40), now + days(100))), "the wall clock was set back");
    }

    #[test]
    fn clock_ignores_jumps_and_accepts_corrections() {
        let year = |year: u64| SystemTime::UNIX_EPOCH + Duration::from_secs((year - 1970) * 365 * 86_400);
        let own = (year(2024), year(2034));
        let issued = year(2024) + CLOCK_SKEW_MAX;
        assert_eq!(certificate_time(year(1970), year(1970), own), issued, "not earlier than the issue time");
        assert_eq!(certificate_time(year(1970), year(2090), own), issued);
        for (steady, wall, now) in [
            (2026, 2026, 2026),
            // The wall clock jumps.
            (2026, 1970, 2026),
            (2026, 2090, 2026),
            (2026, 2030, 2026),
            // The wall clock was wrong at start, and is corrected.
            (1970, 2026, 2026),
            (2090, 2026, 2026),
            // The certificate has expired.
            (2035, 2035, 2035),
            (2035, 1970, 2035),
        ] {
            assert_eq!(certificate_time(year(steady), year(wall), own), year(now), "{steady}, {wall}");
        }
    }
}
