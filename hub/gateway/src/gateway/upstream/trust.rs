//! Which certificates of an upstream Hub count, and why one does not.

use crate::http::cryptography;
use hfcache_base::{Error, Kind, Result};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme};
use rustls_platform_verifier::Verifier;
use std::sync::{Arc, LazyLock};

/// Whether this machine trusts any authority. A minimal installation has no `ca-certificates`.
pub(super) static HAS_AUTHORITIES: LazyLock<bool> =
    LazyLock::new(|| Verifier::new(Arc::new(cryptography())).is_ok());

/// Trusts the authorities of the system, and the certificates in `hub.ca`. A server may also show one of the
/// latter as its own, as curl allows. That is what `openssl req -x509` makes.
#[derive(Debug)]
struct Trust {
    authorities: Verifier,
    listed: Vec<CertificateDer<'static>>,
}

/// `ca` has certificates as PEM.
pub(super) fn tls_with(ca: &[u8], protocols: &[&str]) -> Result<ClientConfig> {
    let listed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(ca).collect();
    let listed = listed.map_err(|e| Error::new(Kind::Invalid, "parse certificates").with_source(e))?;
    if listed.is_empty() {
        return Err(Error::new(Kind::Invalid, "hub.ca has no certificate in PEM format"));
    }
    let invalid = |e| Error::new(Kind::Invalid, "set up TLS").with_source(e);
    let provider = Arc::new(cryptography());
    let authorities =
        Verifier::new_with_extra_roots(listed.clone(), Arc::clone(&provider)).map_err(invalid)?;
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let trust = Arc::new(Trust { authorities, listed });
    let mut config =
        builder.map_err(invalid)?.dangerous().with_custom_certificate_verifier(trust).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    Ok(config)
}

/// Whether the certificate of a server is that of an authority. This is only found out if its dates are right.
fn is_authority(error: &CertificateError) -> bool {
    // rustls does not export the type of this error.
    matches!(error, CertificateError::Other(other) if format!("{other:?}").contains("CaUsedAsEndEntity"))
}

pub(super) fn refusal(error: &CertificateError) -> &'static str {
    use CertificateError::{
        Expired, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYet, NotValidYetContext,
        UnknownIssuer,
    };
    match error {
        UnknownIssuer if !*HAS_AUTHORITIES => "the package ca-certificates is not installed",
        UnknownIssuer => "an unknown authority has signed it",
        Expired | ExpiredContext { .. } => "it has expired, or the clock is wrong",
        NotValidYet | NotValidYetContext { .. } => "it is not valid yet, or the clock is wrong",
        NotValidForName | NotValidForNameContext { .. } => "it is for another name",
        _ if is_authority(error) => "it is self-signed",
        _ => "it is invalid",
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.authorities.verify_server_cert(shown, intermediates, name, ocsp, now) {
            Err(rustls::Error::InvalidCertificate(error))
                if is_authority(&error) && self.listed.iter().any(|listed| listed[..] == shown[..]) =>
            {
                verify_server_name(&ParsedCertificate::try_from(shown)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.authorities.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.authorities.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}
