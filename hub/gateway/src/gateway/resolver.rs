//! Resolves host names like the other programs of this machine. A static program cannot load the modules that
//! /etc/nsswitch.conf names, so it asks `getent`.

use crate::http::hub_names::INTERCEPT_ADDRESS;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;
use tokio::process::Command;

/// The limit for connecting also ends a look-up.
pub(super) struct LikeThisMachine;

impl Resolve for LikeThisMachine {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(Box::new(addresses(name.as_str()).await?.into_iter()) as Addrs) })
    }
}

/// Resolves a host name. Never returns the address at which a node answers for the Hub, so that a gateway
/// does not ask itself.
async fn addresses(host: &str) -> Result<Vec<SocketAddr>> {
    let others = |all: Vec<IpAddr>| -> Vec<SocketAddr> {
        all.into_iter().filter(|ip| *ip != INTERCEPT_ADDRESS.ip()).map(|ip| SocketAddr::new(ip, 0)).collect()
    };
    let mut found = others(machine_addresses(host).await?);
    if found.is_empty() {
        found = others(ask("getent", &["-s", "dns", "--", "ahosts", host]).await.unwrap_or_default());
    }
    if found.is_empty() {
        // The name server of systemd also answers from the hosts file.
        let args = ["query", "--synthesize=no", "--legend=no", "--", host];
        found = others(ask("resolvectl", &args).await.unwrap_or_default());
    }
    if found.is_empty() {
        let reason = format!(
            "{host} leads to this machine (hub.intercept), and DNS has no other address; check \
             `getent -s dns ahosts {host}`, or set hub.proxy"
        );
        return Err(Error::new(ErrorKind::NotFound, reason));
    }
    Ok(found)
}

/// The addresses that other programs get, in the order in which they try them.
pub async fn machine_addresses(host: &str) -> Result<Vec<IpAddr>> {
    let found = match ask("getent", &["--", "ahosts", host]).await {
        // Without it, there are no such modules either. The C library reads /etc/hosts and /etc/resolv.conf.
        Err(e) if e.kind() == ErrorKind::NotFound => {
            tokio::net::lookup_host((host, 0)).await?.map(|address| address.ip()).collect()
        }
        found => found?,
    };
    if found.is_empty() {
        let reason = format!("`getent ahosts {host}` finds no address");
        return Err(Error::new(ErrorKind::NotFound, reason));
    }
    Ok(found)
}

async fn ask(program: &str, args: &[&str]) -> Result<Vec<IpAddr>> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).kill_on_drop(true).output().await?;
    Ok(parse(&String::from_utf8_lossy(&output.stdout)))
}

/// `getent` repeats each address for each kind of socket.
fn parse(output: &str) -> Vec<IpAddr> {
    let mut found: Vec<_> = output.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_counts_once() {
        let found = parse("2001:db8::1     STREAM hub\n2001:db8::1     DGRAM  \n192.0.2.1       STREAM \n");
        assert_eq!(found, ["2001:db8::1".parse::<IpAddr>().unwrap(), "192.0.2.1".parse().unwrap()]);
    }

    #[tokio::test]
    async fn this_machine_is_asked() {
        let found = addresses("localhost").await.unwrap();
        assert!(found.iter().all(|address| address.ip().is_loopback()), "{found:?}");
    }
}
