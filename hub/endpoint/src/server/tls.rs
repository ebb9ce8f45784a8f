//! TLS for clients on other machines. The certificate can be renewed while the node runs.

use aws_lc_rs::digest::{Context, SHA256};
use hfcache_base::meta::Timestamp;
use hfcache_base::{Error, Kind, Result};
use hfcache_gateway::http::cryptography;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use x509_parser::parse_x509_certificate;

/// How often to look for a new certificate.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long clients may take for the handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// A certificate and its key, from two PEM files.
pub struct Tls {
    certificate: PathBuf,
    key: PathBuf,
    current: Mutex<Current>,
}

struct Current {
    /// The hash of both files, even if they could not be used; empty if they could not be read.
    seen: Vec<u8>,
    usable: Usable,
}

/// The last certificate that could be used.
struct Usable {
    config: Arc<ServerConfig>,
    expires: Option<Timestamp>,
    own: CertificateDer<'static>,
}

fn read(path: &Path) -> Result<Vec<u8>> {
    let failed = |e| Error::new(Kind::Invalid, format!("read {}", path.display())).with_source(e);
    std::fs::read(path).map_err(failed)
}

fn hash(files: &[Vec<u8>; 2]) -> Vec<u8> {
    let mut hash = Context::new(&SHA256);
    files.iter().for_each(|file| hash.update(file));
    hash.finish().as_ref().to_vec()
}

impl Tls {
    /// Loads a certificate and its key. Fails if the files cannot be used.
    pub fn new(certificate: &Path, key: &Path) -> Result<Self> {
        let files = [read(certificate)?, read(key)?];
        let current = Current { seen: hash(&files), usable: parse(&files)? };
        Ok(Self { certificate: certificate.to_owned(), key: key.to_owned(), current: Mutex::new(current) })
    }

    /// When the certificate expires; `None` if that cannot be read.
    pub fn expires(&self) -> Option<Timestamp> {
        self.current.lock().usable.expires
    }

    /// Whether the certificate has this host name.
    pub fn is_for(&self, name: &str) -> bool {
        let own = self.current.lock().usable.own.clone();
        let Ok(name) = ServerName::try_from(name) else { return false };
        ParsedCertificate::try_from(&own).and_then(|own| verify_server_name(&own, &name)).is_ok()
    }

    /// Uses a new certificate soon after it has replaced the old one. Never returns.
    pub async fn watch(self: Arc<Self>) -> Infallible {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let tls = Arc::clone(&self);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || tls.renew()).await {
                tracing::warn!(%error, "use the new certificate of the Hub endpoint; the old one stays in use");
            }
        }
    }

    /// Loads the files again if they have changed. Fails once for each change that cannot be used, and keeps
    /// what works.
    fn renew(&self) -> Result<()> {
        let files = read(&self.certificate).and_then(|certificate| Ok([certificate, read(&self.key)?]));
        let found = files.as_ref().map(hash).unwrap_or_default();
        if std::mem::replace(&mut self.current.lock().seen, found.clone()) == found {
            return Ok(());
        }
        let usable = parse(&files?)?;
        self.current.lock().usable = usable;
        tracing::info!("the Hub endpoint has a new certificate");
        Ok(())
    }

    pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        let config = Arc::clone(&self.current.lock().usable.config);
        tokio::time::timeout(HANDSHAKE_MAX, TlsAcceptor::from(config).accept(stream)).await?
    }
}

fn parse([certificate, key]: &[Vec<u8>; 2]) -> Result<Usable> {
    let chain = CertificateDer::pem_slice_iter(certificate).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|e| Error::new(Kind::Invalid, "parse the certificate").with_source(e))?;
    let Some(own) = chain.first().cloned() else {
        return Err(Error::new(Kind::Invalid, "the file for the certificate contains none"));
    };
    let expires = expiry(&own);
    let key = PrivateKeyDer::from_pem_slice(key);
    let key = key.map_err(|e| Error::new(Kind::Invalid, "parse the private key").with_source(e))?;
    let config = ServerConfig::builder_with_provider(Arc::new(cryptography()))
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_no_client_auth().with_single_cert(chain, key));
    // Also if the key belongs to another certificate.
    let mut config = config.map_err(|e| Error::new(Kind::Invalid, "use the certificate").with_source(e))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Usable { config: Arc::new(config), expires, own })
}

fn expiry(certificate: &CertificateDer<'_>) -> Option<Timestamp> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    // Some never expire: they say the year 9999, which is out of range here.
    Some(Timestamp(parsed.validity().not_after.timestamp().saturating_mul(1_000_000_000)))
}
