//! Resolves host names like the other programs of this machine. A static program cannot load the modules that /etc/nsswitch.conf
//! names, so it asks `getent`.

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;
use std::process::Stdio;
use tokio::process::Command;

/// The limit for connecting also ends a look-up.
pub(super) struct LikeThisMachine;

impl Resolve for LikeThisMachine {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(Box::new(addresses(name.as_str()).await?.into_iter()) as Addrs) })
    }
}

async fn addresses(host: &str) -> Result<Vec<SocketAddr>> {
    let mut getent = Command::new("getent");
    getent.args(["--", "ahosts", host]).stdin(Stdio::null()).kill_on_drop(true);
    let found = match getent.output().await {
        Ok(said) => parse(&String::from_utf8_lossy(&said.stdout)),
        // Without it, there are no such modules either. The C library reads /etc/hosts and /etc/resolv.conf.
        Err(e) if e.kind() == ErrorKind::NotFound => tokio::net::lookup_host((host, 0)).await?.collect(),
        Err(e) => return Err(e),
    };
    if found.is_empty() {
        let why = format!("this machine knows no address of {host}; check `getent ahosts {host}`");
        return Err(Error::new(ErrorKind::NotFound, why));
    }
    Ok(found)
}

/// Each address has a line for each kind of socket.
fn parse(lines: &str) -> Vec<SocketAddr> {
    let addresses = lines.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok());
    let mut found: Vec<_> = addresses.map(|ip| SocketAddr::new(ip, 0)).collect();
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_counts_once() {
        let found = parse("2001:db8::1     STREAM hub\n2001:db8::1     DGRAM  \n192.0.2.1       STREAM \n");
        assert_eq!(found, ["[2001:db8::1]:0".parse().unwrap(), "192.0.2.1:0".parse().unwrap()]);
    }

    #[tokio::test]
    async fn this_machine_is_asked() {
        let found = addresses("localhost").await.unwrap();
        assert!(found.iter().all(|address| address.ip().is_loopback()), "{found:?}");
    }
}
