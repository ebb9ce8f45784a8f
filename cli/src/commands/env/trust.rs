//! Makes programs with their own lists of authorities trust a node that answers for huggingface.co.

use crate::commands::prelude::*;
use hfcache_layout::git_oid;
use hfcache_node::intercept::system::TrustStore;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};

/// For OpenSSL and httpx, for requests, for curl, and for Node.
pub(super) const VARIABLES: [&str; 4] = [SSL_FILE, REQUESTS, CURL, "NODE_EXTRA_CA_CERTS"];
const SSL_FILE: &str = "SSL_CERT_FILE";
const REQUESTS: &str = "REQUESTS_CA_BUNDLE";
const CURL: &str = "CURL_CA_BUNDLE";
/// Largest file of certificates.
const FILE_MAX: u64 = 16 << 20;

/// `authority` is that of the node. Without one, the certificate is from one that the machine trusts.
///
/// The trust store is named if it will do, because on the other machines of a job, the same path has their
/// authorities.
pub(super) fn variables(authority: Option<&str>) -> Vec<(&'static str, String)> {
    let system = Path::new(TrustStore::of_machine().bundle);
    let needed = authority.map_or_else(|| read(system).unwrap_or_default(), certificates);
    let mut all = Vec::new();
    for name in VARIABLES {
        let sources = match (name, given(name)) {
            (_, Some(own)) => vec![own],
            // It also reads SSL_CERT_FILE.
            (CURL, None) => continue,
            (REQUESTS, None) => vec![given(CURL).unwrap_or_else(|| system.into())],
            // With a file, httpx would ignore these directories.
            (SSL_FILE, None) => {
                let dirs = given("SSL_CERT_DIR").unwrap_or_default();
                let dirs = std::env::split_paths(&dirs).filter(|dir| dir.is_dir());
                std::iter::once(system.into()).chain(dirs).collect()
            }
            (_, None) => vec![system.into()],
        };
        match bundle(&sources, &needed) {
            Ok(path) => all.push((name, path.to_string_lossy().into_owned())),
            // Most jobs work without it.
            Err(e) => note(&format!("{name} is unchanged, so programs may not trust huggingface.co: {e:#}")),
        }
    }
    all
}

fn given(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// A path with the certificates of all sources and those that are needed: a source, or else a new file.
fn bundle(sources: &[PathBuf], needed: &BTreeSet<String>) -> Result<PathBuf> {
    let contents = sources.iter().map(|source| read(source)).collect::<Result<Vec<_>>>()?;
    let all: BTreeSet<&str> = contents.iter().flatten().chain(needed).map(String::as_str).collect();
    match sources.first().zip(contents.first()) {
        Some((first, content)) if content.len() == all.len() => Ok(first.clone()),
        _ => save(&all.into_iter().collect::<String>()),
    }
}

/// The certificates in a file, or those that OpenSSL finds in a directory.
fn read(path: &Path) -> Result<BTreeSet<String>> {
    let Ok(entries) = fs::read_dir(path) else { return read_file(path) };
    let is_hashed = |file: &PathBuf| {
        file.extension().is_some_and(|number| number.as_encoded_bytes().iter().all(u8::is_ascii_digit))
    };
    let files = entries.flatten().map(|entry| entry.path()).filter(is_hashed);
    Ok(files.flat_map(|file| read_file(&file).unwrap_or_default()).collect())
}

fn read_file(path: &Path) -> Result<BTreeSet<String>> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_MAX).read_to_end(&mut bytes))
        .with_context(|| format!("read {}", path.display()))?;
    if bytes.len() as u64 == FILE_MAX {
        bail!("{} is too large", path.display());
    }
    Ok(certificates(&String::from_utf8_lossy(&bytes)))
}

/// The certificates in a PEM file, without its comments and keys.
fn certificates(text: &str) -> BTreeSet<String> {
    let certificate = |block: &str| {
        let (label, rest) = block.split_once("-----").filter(|(label, _)| label.ends_with("CERTIFICATE"))?;
        let lines = rest.split_once("-----END ")?.0.split_whitespace().collect::<Vec<_>>().join("\n");
        Some(format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n"))
    };
    text.split("-----BEGIN ").skip(1).filter_map(certificate).collect()
}

/// The file is named by its content and never replaced, because other ranks may be reading it over NFS.
fn save(text: &str) -> Result<PathBuf> {
    let cache = given("XDG_CACHE_HOME").or_else(|| Some(std::env::home_dir()?.join(".cache")));
    let dir = cache.context("HOME is not set")?.join("hfcache");
    let path = dir.join(format!("authorities-{}.pem", git_oid(text.as_bytes())));
    let write = || -> Result<()> {
        fs::create_dir_all(&dir)?;
        let mut file = tempfile::NamedTempFile::new_in(&dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        match file.persist_noclobber(&path) {
            Err(e) if e.error.kind() != std::io::ErrorKind::AlreadyExists => Err(e.error.into()),
            _ => Ok(()),
        }
    };
    if !path.exists() {
        write().with_context(|| format!("write {}", path.display()))?;
    }
    if fs::read(&path).ok().as_deref() != Some(text.as_bytes()) {
        bail!("{} was changed; delete it", path.display());
    }
    Ok(path)
}
