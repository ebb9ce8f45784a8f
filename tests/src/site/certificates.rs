//! A certificate authority of our own, like those of many organisations.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

#[derive(Debug)]
pub struct Authority {
    dir: PathBuf,
}

/// PEM files.
#[derive(Clone, Debug)]
pub struct Certificate {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Authority {
    /// Creates one with its files in this directory.
    pub fn new(dir: &Path) -> Self {
        let authority = Self { dir: dir.to_owned() };
        authority.make("authority", &["-addext", "keyUsage=critical,keyCertSign"]);
        authority
    }

    fn make(&self, name: &str, more: &[&str]) -> Certificate {
        let made = Certificate {
            certificate: self.dir.join(name).with_extension("pem"),
            key: self.dir.join(name).with_extension("key"),
        };
        let mut command = Command::new("openssl");
        command.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]);
        command.args(["-days", "2", "-subj", &format!("/CN={name}"), "-out"]).arg(&made.certificate);
        let output = command.arg("-keyout").arg(&made.key).args(more).output().expect("run openssl");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        made
    }

    /// A certificate for a server at this address.
    pub fn issue(&self, name: &str, address: IpAddr) -> Certificate {
        self.issue_for(name, &format!("IP:{address}"))
    }

    /// Issues a certificate for names such as `DNS:one,DNS:other`.
    pub fn issue_for(&self, name: &str, names: &str) -> Certificate {
        let file = |extension| self.dir.join("authority").with_extension(extension).display().to_string();
        let names = format!("subjectAltName={names}");
        let end = "basicConstraints=critical,CA:FALSE";
        self.make(name, &["-CA", &file("pem"), "-CAkey", &file("key"), "-addext", &names, "-addext", end])
    }

    /// What clients have to trust.
    pub fn file(&self) -> PathBuf {
        self.dir.join("authority.pem")
    }

    /// Variables with which the clients of the Hub trust it, whatever library they use for HTTP.
    pub fn variables(&self) -> [(&'static str, PathBuf); 2] {
        [("SSL_CERT_FILE", self.file()), ("REQUESTS_CA_BUNDLE", self.file())]
    }
}
