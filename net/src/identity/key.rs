//! A node's key pair, and the certificate with its public key.

use super::files::{self, FileKind, read_pem, write_pem};
use crate::crypto::sha256;
use data_encoding::HEXLOWER;
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use rcgen::{CertificateParams, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::server::ParsedCertificate;
use std::fmt;
use std::path::Path;

/// The name in all certificates. It has no meaning.
pub(crate) const NAME: &str = "hfcache";

/// SHA-256 of the public key in a certificate: the whole SubjectPublicKeyInfo, so that keys of different
/// types cannot be confused.
pub(crate) fn key_of(certificate: &CertificateDer<'_>) -> Result<[u8; 32], rustls::Error> {
    Ok(sha256(&ParsedCertificate::try_from(certificate)?.subject_public_key_info()))
}

/// Saved in the identity directory before the first attempt to join, so that a retry uses the same identity.
#[derive(Clone)]
pub struct NodeKey {
    pkcs8: Vec<u8>,
    /// Self-signed, created anew at each start.
    certificate: CertificateDer<'static>,
    hash: [u8; 32],
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", &self.fingerprint()[..16])
    }
}

fn failed(doing: &'static str) -> impl Fn(rcgen::Error) -> Error {
    move |e| Error::new(Kind::Internal, "node key").with_source(e).context(doing)
}

impl NodeKey {
    pub fn generate() -> Result<Self> {
        Self::new(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed("generate key"))?)
    }

    pub(crate) fn from_pkcs8(pkcs8: &[u8]) -> Result<Self> {
        let der = PrivatePkcs8KeyDer::from(pkcs8);
        let pair = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256);
        Self::new(&pair.map_err(failed("read private key"))?)
    }

    fn new(pair: &KeyPair) -> Result<Self> {
        // Names and dates are ignored, see [`crate::tls`].
        let mut params = CertificateParams::new([NAME.to_owned()]).map_err(failed("create certificate"))?;
        params.distinguished_name.push(DnType::CommonName, "hfcache node");
        let certificate = params.self_signed(pair).map_err(failed("create certificate"))?.der().clone();
        let hash =
            key_of(&certificate).map_err(|e| Error::new(Kind::Internal, "own certificate").with_source(e))?;
        Ok(Self { pkcs8: pair.serialize_der(), certificate, hash })
    }

    /// Loads the key from the directory, or creates and saves a new one.
    pub fn load_or_create(dir: &Path) -> Result<Self> {
        let path = dir.join(FileKind::NodeKey.name());
        if path.try_exists().map_err(Error::io).doing(|| format!("check {}", path.display()))? {
            return Self::load(dir, FileKind::NodeKey);
        }
        let key = Self::generate()?;
        files::create_dir(dir)?;
        key.save(dir, FileKind::NodeKey)?;
        Ok(key)
    }

    pub(crate) fn load(dir: &Path, from: FileKind) -> Result<Self> {
        Self::from_pkcs8(&read_pem(dir, from)?).map_err(|e| from.damaged(dir, &e))
    }

    pub(crate) fn save(&self, dir: &Path, to: FileKind) -> Result<()> {
        write_pem(dir, to, &self.pkcs8)
    }

    /// SHA-256 of the public key, by which the cluster identifies a node.
    pub fn hash(&self) -> [u8; 32] {
        self.hash
    }

    /// The hash of the public key, as text.
    pub fn fingerprint(&self) -> String {
        HEXLOWER.encode(&self.hash)
    }

    pub(crate) fn pkcs8(&self) -> &[u8] {
        &self.pkcs8
    }

    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }
}
