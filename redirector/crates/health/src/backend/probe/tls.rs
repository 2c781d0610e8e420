//! TLS of a probe, with or without a check of the server's identity.

use std::io;
use std::sync::{Arc, OnceLock};

use redirector_config::ProbeKind;
use redirector_policy::backend::check_failure::CheckFailure;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio_rustls::TlsConnector;

use super::attempt::Attempt;
use super::connect::{Stream, tcp};
use super::limited::LimitedStream;
use super::trust::Authorities;

/// Opens a connection, with TLS if the probe uses it.
pub(super) async fn connect(attempt: &Attempt<'_>, port: u16) -> Result<Box<dyn Stream>, CheckFailure> {
    let stream = tcp(&attempt.route, port, attempt.deadline).await?;
    let secured = attempt.deadline.within("the TLS handshake", start_if_configured(attempt, stream)).await?;
    secured.map_err(CheckFailure::unhealthy)
}

/// Starts TLS if the probe uses it. With `ca`, the certificate must be signed by one of these authorities, for `host`
/// or else for the address.
pub(super) async fn start_if_configured(attempt: &Attempt<'_>, stream: LimitedStream) -> io::Result<Box<dyn Stream>> {
    if !attempt.login().tls {
        return Ok(Box::new(stream));
    }
    let (stream, verification) = start_unverified(attempt, stream).await?;
    verification.map(|()| stream)
}

/// Starts TLS even if the certificate is rejected, and also returns the result of its verification. After a rejection,
/// the caller must send no secret.
pub(super) async fn start_unverified(
    attempt: &Attempt<'_>,
    stream: LimitedStream,
) -> io::Result<(Box<dyn Stream>, io::Result<()>)> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = Arc::new(Verifier { ca: attempt.files.authorities.clone(), rejection: OnceLock::new() });

    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(verifier.clone());
    let mut config = builder.with_no_client_auth();
    if matches!(attempt.target.probe.request, ProbeKind::Grpc { .. }) {
        config.alpn_protocols = vec![b"h2".to_vec()];
    }

    let name = match &attempt.login().host {
        Some(host) => ServerName::try_from(host.clone()).map_err(io::Error::other)?,
        None => ServerName::from(attempt.route.address),
    };
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(handshake_error)?;
    let verification = match verifier.rejection.get() {
        Some(rejection) => Err(handshake_error(io::Error::other(rejection.clone()))),
        None => Ok(()),
    };
    Ok((Box::new(stream), verification))
}

/// Returns the error of a server that declines to switch to TLS.
pub(super) fn not_offered() -> io::Error {
    io::Error::other("the server does not offer TLS")
}

fn handshake_error(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("the TLS handshake failed: {error}"))
}

/// Verifies a server, and records a rejection instead of ending the handshake.
#[derive(Debug)]
struct Verifier {
    /// Without it, any certificate and signature are accepted. To verify a signature, the certificate would have to be
    /// read, which fails for old versions and short keys.
    ca: Option<Arc<Authorities>>,
    rejection: OnceLock<rustls::Error>,
}

impl Verifier {
    fn verify<T>(&self, check: impl FnOnce(&Authorities) -> Result<T, rustls::Error>) {
        if let Some(Err(error)) = self.ca.as_deref().map(check) {
            self.rejection.get_or_init(|| error);
        }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify(|ca| ca.verify(certificate, intermediates, name, now));
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(|ca| verify_tls12_signature(message, certificate, signature, &ca.algorithms));
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(|ca| verify_tls13_signature(message, certificate, signature, &ca.algorithms));
        Ok(HandshakeSignatureValid::assertion())
    }

    /// Returns all schemes if none is verified, since a server without a common one ends the handshake.
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        if let Some(ca) = &self.ca {
            return ca.algorithms.supported_schemes();
        }
        vec![
            SignatureScheme::ED25519,
            SignatureScheme::ECDSA_NISTP256_SHA256,
            SignatureScheme::ECDSA_NISTP384_SHA384,
            SignatureScheme::ECDSA_NISTP521_SHA512,
            SignatureScheme::ED448,
            SignatureScheme::RSA_PSS_SHA256,
            SignatureScheme::RSA_PSS_SHA384,
            SignatureScheme::RSA_PSS_SHA512,
            SignatureScheme::RSA_PKCS1_SHA256,
            SignatureScheme::RSA_PKCS1_SHA384,
            SignatureScheme::RSA_PKCS1_SHA512,
            SignatureScheme::ECDSA_SHA1_Legacy,
            SignatureScheme::RSA_PKCS1_SHA1,
        ]
    }
}
