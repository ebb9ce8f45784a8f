//! The hosts file and the trust store. hfcache only reads them, and prints the commands that change them.

use super::certificate::authority_file;
use crate::data::DataDir;
use crate::data::config::hub::HubConfig;
use crate::units::quote;
use hfcache_gateway::{HUB_NAMES, INTERCEPT_ADDRESS};
use std::path::{Path, PathBuf};

const HOSTS: &str = "/etc/hosts";

pub struct TrustStore {
    /// The directory for further authorities.
    anchors: &'static str,
    update: &'static str,
    /// The file with all authorities, which that command writes.
    pub bundle: &'static str,
}

// The Ansible role has the same list.
const DEBIAN: TrustStore = TrustStore {
    anchors: "/usr/local/share/ca-certificates",
    update: "update-ca-certificates --fresh",
    bundle: "/etc/ssl/certs/ca-certificates.crt",
};
const RHEL: TrustStore = TrustStore {
    anchors: "/etc/pki/ca-trust/source/anchors",
    update: "update-ca-trust",
    bundle: "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
};
const SUSE: TrustStore = TrustStore {
    anchors: "/etc/pki/trust/anchors",
    update: "update-ca-certificates",
    bundle: "/etc/ssl/ca-bundle.pem",
};

impl TrustStore {
    pub fn of_machine() -> Self {
        [RHEL, SUSE].into_iter().find(|store| Path::new(store.anchors).is_dir()).unwrap_or(DEBIAN)
    }

    fn anchor(&self) -> PathBuf {
        Path::new(self.anchors).join("hfcache.crt")
    }

    /// The command that makes the machine trust the node's own authority.
    pub fn add_authority(&self, data: &DataDir) -> String {
        let authority = quote(&authority_file(data));
        format!("install -m 644 {authority} {} && {}", self.anchor().display(), self.update)
    }
}

/// The command that leads the Hub's names to the node.
pub fn add_names() -> String {
    let is_unfinished = std::fs::read(HOSTS).is_ok_and(|hosts| hosts.last().is_some_and(|end| *end != b'\n'));
    let start = if is_unfinished { "\\n" } else { "" };
    format!("printf '{start}{} {}\\n' >>{HOSTS}", INTERCEPT_ADDRESS.ip(), HUB_NAMES.join(" "))
}

/// The commands that bring the machine in line with the setting.
pub fn steps(data: &DataDir, config: &HubConfig) -> Vec<String> {
    let store = TrustStore::of_machine();
    let address = INTERCEPT_ADDRESS.ip().to_string();
    let hosts = std::fs::read_to_string(HOSTS).unwrap_or_default();
    let has_names = hosts.lines().any(|line| line.split_whitespace().next() == Some(&address));
    let mut steps = Vec::new();
    if has_names && !config.intercept {
        steps.push(format!("sed -i '/^\\s*{}\\s/d' {HOSTS}", address.replace('.', "\\.")));
    }
    if config.has_own_authority() {
        steps.push(store.add_authority(data));
    } else if store.anchor().exists() {
        steps.push(format!("rm {} && {}", store.anchor().display(), store.update));
    }
    if !has_names && config.intercept {
        steps.push(add_names());
    }
    steps
}
