//! TLS 1.3 only, with self-signed certificates on both sides.
//!
//! A certificate is just a container for a public key. There is no CA, and names and dates are ignored, so a
//! wrong clock locks nobody out. The handshake proves that the other side has the private key, and the key
//! alone identifies it. A dialer knows the key of the server it wants; a server looks up the client's key
//! (`peers`). There are no session tickets and no 0-RTT, whose data could be replayed.

use crate::identity::key::{NAME, NodeKey, key_of};
use crate::quic::{self, LightEnds};
use hfcache_base::{Error, Kind, Result};
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{Connecting, Endpoint};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::{CryptoProvider, aws_lc_rs as provider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, CipherSuite, ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig,
    SignatureScheme,
};
use std::net::SocketAddr;
use std::sync::Arc;

/// The purpose of a connection, negotiated in the handshake (ALPN).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Calls between members.
    Member,
    /// A new node asks to be admitted.
    Join,
}

impl Purpose {
    /// The protocol of this program, and that of the releases up to 0.5.0, which is only used to refuse them.
    fn protocols(self) -> [Vec<u8>; 2] {
        match self {
            Self::Member => ["hfcache/3", "hfcache/2"].map(Vec::from),
            Self::Join => ["hfcache-join/3", "hfcache-join/2"].map(Vec::from),
        }
    }
}

fn crypto() -> Arc<CryptoProvider> {
    let mut crypto = provider::default_provider();
    // Prefer AES-128-GCM: the cheapest cipher with hardware support, and QUIC needs it anyway.
    crypto.cipher_suites.sort_by_key(|s| s.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(crypto)
}

fn failed(e: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(Kind::Internal, "TLS configuration").with_source(e).context("set up TLS")
}

fn private(key: &NodeKey) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.pkcs8().to_vec()))
}

/// The server side. Accepts any key in the handshake; see [`peer_key`] and [`purpose`].
pub(crate) fn server_config(own: &NodeKey) -> Result<Arc<QuicServerConfig>> {
    let mut config = ServerConfig::builder_with_provider(crypto())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(failed)?
        .with_client_cert_verifier(Arc::new(AnyKey))
        .with_single_cert(vec![own.certificate().clone()], private(own))
        .map_err(failed)?;
    config.alpn_protocols = [Purpose::Member.protocols(), Purpose::Join.protocols()].concat();
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(Arc::new(QuicServerConfig::try_from(config).map_err(failed)?))
}

/// Starts to connect. Only accepts a server with one of these keys.
pub(crate) fn connect(
    endpoint: &Endpoint,
    own: &NodeKey,
    addr: SocketAddr,
    server: Vec<[u8; 32]>,
    purpose: Purpose,
    light: LightEnds,
) -> Result<Connecting> {
    let chain = vec![own.certificate().clone()];
    let own = CertifiedKey::from_der(chain, private(own), &crypto()).map_err(failed)?;
    let config = client_config(Arc::new(SingleCertAndKey::from(own)), server, purpose)?;
    let connecting = endpoint.connect_with(quic::client(config, light), addr, NAME);
    connecting.map_err(|e| Error::new(Kind::Unavailable, "dial").with_source(e))
}

/// The client side. Only accepts a server with one of these keys.
pub(crate) fn client_config(
    own: Arc<dyn ResolvesClientCert>,
    server: Vec<[u8; 32]>,
    purpose: Purpose,
) -> Result<Arc<QuicClientConfig>> {
    let mut config = ClientConfig::builder_with_provider(crypto())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(failed)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(OneOf(server)))
        .with_client_cert_resolver(own);
    config.alpn_protocols = purpose.protocols().into();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(QuicClientConfig::try_from(config).map_err(failed)?))
}

/// The public key whose private key the peer has proved to have.
pub(crate) fn peer_key(connection: &quinn::Connection) -> Option<[u8; 32]> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    key_of(chain.first()?).ok()
}

fn protocol(connection: &quinn::Connection) -> Vec<u8> {
    let agreed = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    agreed.and_then(|data| data.protocol).unwrap_or_default()
}

/// The purpose for which the client connected.
pub(crate) fn purpose(connection: &quinn::Connection) -> Purpose {
    if Purpose::Member.protocols().contains(&protocol(connection)) { Purpose::Member } else { Purpose::Join }
}

/// Whether the peer runs a release that is too old for this one.
pub(crate) fn is_old(connection: &quinn::Connection) -> bool {
    let [current, _] = purpose(connection).protocols();
    protocol(connection) != current
}

/// A verifier that only accepts a server with one of these keys.
#[derive(Debug)]
struct OneOf(Vec<[u8; 32]>);

/// Accepts any client that has a key.
#[derive(Debug)]
struct AnyKey;

/// What both verifiers have in common: they only support TLS 1.3, and verify that the peer has the private
/// key of its certificate.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _certificate: &CertificateDer<'_>,
            _signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General("only TLS 1.3 is supported".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = provider::default_provider().signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signed, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    };
}

impl ServerCertVerifier for OneOf {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.0.contains(&key_of(end_entity)?) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    verify_signatures!();
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
