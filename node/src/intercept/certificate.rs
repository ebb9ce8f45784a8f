//! The certificate for the Hub's names: that of the site, or one from an authority of this node.

use crate::data::DataDir;
use crate::data::config::hub::HubConfig;
use anyhow::{Context, Result, bail};
use data_encoding::HEXLOWER;
use hfcache_base::meta::Timestamp;
use hfcache_endpoint::Tls;
use hfcache_gateway::HUB_NAMES;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CidrSubnet, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints, date_time_ymd,
};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIFETIME: Duration = Duration::from_hours(10 * 365 * 24);
/// How far the start of a certificate is dated back, in case the clock is set back.
const BACKDATED: Duration = Duration::from_hours(24);

/// What the machine has to trust.
pub fn authority_file(data: &DataDir) -> PathBuf {
    data.path().join("intercept-authority.crt")
}

/// The listener's certificate and key.
fn secret_file(data: &DataDir) -> PathBuf {
    data.path().join("intercept-secret.pem")
}

/// Creates the node's own certificate if it needs one, and deletes it otherwise. Returns its authority.
pub fn prepare(data: &DataDir, config: &HubConfig, now: Timestamp) -> Result<Option<String>> {
    let authority = authority_file(data);
    let secret = secret_file(data);
    if !config.has_own_authority() {
        delete(&secret)?;
        delete(&authority)?;
        return Ok(None);
    }
    if !authority.exists() || !secret.exists() {
        // In this order, a crash cannot leave two files that do not match.
        delete(&authority)?;
        let issued = issue(now).context("create a certificate for hub.intercept")?;
        data.write_atomic(&secret, issued.secret.as_bytes(), 0o600)?;
        data.write_atomic(&authority, issued.authority.as_bytes(), 0o644)?;
    }
    std::fs::read_to_string(&authority).map(Some).with_context(|| format!("read {}", authority.display()))
}

fn delete(file: &Path) -> Result<()> {
    match std::fs::remove_file(file) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        deleted => deleted.with_context(|| format!("delete {}", file.display())),
    }
}

pub fn load(data: &DataDir, config: &HubConfig) -> Result<Tls> {
    if config.has_own_authority() {
        let secret = secret_file(data);
        return Tls::new(&secret, &secret)
            .with_context(|| format!("set up hub.intercept (to start anew, {})", renewal(data, config)));
    }
    let tls = Tls::new(&config.intercept_certificate, &config.intercept_key)
        .context("set up hub.intercept_certificate and hub.intercept_key")?;
    if let Some(name) = HUB_NAMES.iter().find(|name| !tls.is_for(name)) {
        bail!("hub.intercept_certificate is not valid for {name}; get one for {}", HUB_NAMES.join(" and "));
    }
    Ok(tls)
}

/// How to get a new certificate.
pub fn renewal(data: &DataDir, config: &HubConfig) -> String {
    if config.has_own_authority() {
        format!("delete {}, restart the node, and run `hfcache doctor`", secret_file(data).display())
    } else {
        "replace the files hub.intercept_certificate and hub.intercept_key".into()
    }
}

/// The contents of the two files.
struct Issued {
    authority: String,
    secret: String,
}

/// The key of the authority signs once and is never stored, because some clients ignore its constraints.
fn issue(now: Timestamp) -> Result<Issued> {
    let now = date_time_ymd(1970, 1, 1) + Duration::from_nanos(now.0.try_into()?);
    let mut server = CertificateParams::new(HUB_NAMES.map(String::from))?;
    server.not_before = now - BACKDATED;
    server.not_after = now + LIFETIME;
    server.distinguished_name.push(DnType::CommonName, HUB_NAMES[0]);
    server.is_ca = IsCa::ExplicitNoCa;
    server.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    server.use_authority_key_identifier_extension = true;

    let authority_key = KeyPair::generate()?;
    let mut authority = CertificateParams::default();
    authority.not_before = server.not_before;
    authority.not_after = server.not_after;
    // Clients look up authorities by name, and may know those of several nodes.
    let id = HEXLOWER.encode(&authority.key_identifier(&authority_key));
    authority.distinguished_name.push(DnType::CommonName, format!("hfcache {id}"));
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let all_addresses = [CidrSubnet::from_v4_prefix([0; 4], 0), CidrSubnet::from_v6_prefix([0; 16], 0)];
    authority.name_constraints = Some(NameConstraints {
        permitted_subtrees: HUB_NAMES.map(|name| GeneralSubtree::DnsName(name.into())).into(),
        excluded_subtrees: all_addresses.map(GeneralSubtree::IpAddress).into(),
    });
    let authority = CertifiedIssuer::self_signed(authority, authority_key)?;

    let key = KeyPair::generate()?;
    let secret = server.signed_by(&key, &authority)?.pem() + &key.serialize_pem();
    Ok(Issued { authority: authority.pem(), secret })
}
