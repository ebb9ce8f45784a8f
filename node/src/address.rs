//! The address where other nodes reach this one: detected if there is no `--listen`, and checked.

use crate::units::list;
use anyhow::{Error, Result, anyhow, bail};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

/// Gossip uses the next port.
pub const DEFAULT_PORT: u16 = 7946;
/// An unassigned address, for which the kernel uses the default route.
const ELSEWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);
/// Route flag: usable.
const UP: u32 = 1;
/// Flags of an IPv6 address that is temporary, deprecated, tentative, or in use by another machine.
const UNUSABLE: u32 = 0x01 | 0x08 | 0x20 | 0x40;
/// Maximum number of stacked interfaces, such as a bridge on a VLAN on a bond.
const LAYERS_MAX: u32 = 5;

/// A network that this machine is connected to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalNetwork {
    interface: String,
    /// This machine's address in the network.
    ip: IpAddr,
}

/// How likely it is that an interface leads to other machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Likelihood {
    /// No link, or a bridge to local containers.
    Hardly,
    /// A tunnel, or the interface of a container.
    Perhaps,
    /// Backed by a network card.
    Very,
}

/// The address for the first node of a cluster. Fails if the machine is in several networks, because only the
/// admin knows where the other nodes are.
pub fn for_first() -> Result<SocketAddr> {
    let ip = match likely(networks(), |name| evaluate(Path::new("/sys/class/net"), name, 0)).as_slice() {
        // No local network, as with a point-to-point link: take the default route.
        [] => towards(ELSEWHERE).unwrap_or(Ipv4Addr::LOCALHOST.into()),
        [one] => one.ip,
        several => bail!(
            "this machine is in several networks. Choose the address where other nodes reach it:\n{}",
            choice(several, DEFAULT_PORT)
        ),
    };
    Ok(SocketAddr::new(ip, DEFAULT_PORT))
}

/// The address for a joining node: the one from which it reaches a seed.
pub fn for_joining(seeds: &[SocketAddr]) -> Result<SocketAddr> {
    match seeds.iter().find_map(|seed| towards(*seed)) {
        Some(ip) => Ok(SocketAddr::new(ip, DEFAULT_PORT)),
        None => bail!("no route to the cluster at {}; connect this machine to that network", list(seeds)),
    }
}

/// Splits `HOST` or `HOST:PORT`. An IPv6 address with a port is in brackets.
pub fn split_port(text: &str) -> (&str, Option<u16>) {
    let split = text.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
    let (host, port) =
        split.and_then(|(host, port)| Some((host, Some(port.parse().ok()?)))).unwrap_or((text, None));
    (host.trim_matches(['[', ']']), port)
}

/// The address of this machine that an IP address, interface, subnet or host name stands for.
pub fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    let (host, port) = split_port(text);
    let port = port.unwrap_or(DEFAULT_PORT);
    let on_machine =
        || networks().into_iter().find(|n| n.interface == host || is_in_subnet(n.ip, host)).map(|n| n.ip);
    let by_name = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        let all = runtime.block_on(hfcache_gateway::machine_addresses(host)).ok()?;
        // Debian gives the name of a machine a loopback address.
        let is_usable =
            |ip: &IpAddr| ip.is_loopback() == (host == "localhost") && UdpSocket::bind((*ip, 0)).is_ok();
        all.into_iter().find(is_usable)
    };
    let ip = host.parse().ok().or_else(on_machine).or_else(by_name);
    ip.map(|ip| SocketAddr::new(ip, port)).ok_or_else(|| {
        format!(
            "this is no address, name, interface or subnet at which others reach this machine. It has:\n{}",
            choices(port)
        )
    })
}

/// Whether `subnet` has the form `IP/BITS`, and contains this address.
fn is_in_subnet(ip: IpAddr, subnet: &str) -> bool {
    let Some((Ok(network), Ok(bits))) =
        subnet.split_once('/').map(|(ip, bits)| (ip.parse(), bits.parse::<u32>()))
    else {
        return false;
    };
    match (ip, network) {
        (IpAddr::V4(ip), IpAddr::V4(network)) => (ip.to_bits() ^ network.to_bits()).leading_zeros() >= bits,
        (IpAddr::V6(ip), IpAddr::V6(network)) => (ip.to_bits() ^ network.to_bits()).leading_zeros() >= bits,
        _ => false,
    }
}

/// Lists the possible `--listen` options of this machine, one per line.
pub fn choices(port: u16) -> String {
    choice(&networks(), port)
}

fn choice(networks: &[LocalNetwork], port: u16) -> String {
    let line = |n: &LocalNetwork| format!("  --listen {}  ({})", SocketAddr::new(n.ip, port), n.interface);
    networks.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Rejects addresses that other nodes cannot connect to.
pub fn check(listen: SocketAddr) -> Result<()> {
    if listen.port() == 0 || listen.port() == u16::MAX {
        bail!("listen {listen}: use a port from 1 to 65534; gossip needs the next one");
    }
    let link_local = matches!(listen.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local());
    if listen.ip().is_unspecified() || listen.ip().is_multicast() || link_local {
        bail!(
            "listen {listen}: other nodes connect to this address, so use one of this machine:\n{}",
            choices(listen.port())
        );
    }
    Ok(())
}

/// Checks that the ports of a node are free.
pub fn check_ports(listen: SocketAddr) -> Result<()> {
    let gossip = SocketAddr::new(listen.ip(), listen.port() + 1);
    let help = |what: &str, at: SocketAddr, e: std::io::Error| match e.kind() {
        ErrorKind::AddrInUse => anyhow!(
            "{what} port {at} is in use by another program (`ss -lnptu | grep {}` shows which).\n\
             Stop it, or choose another port with `listen` in hfcache.toml (--listen for init and join).",
            at.port()
        ),
        ErrorKind::AddrNotAvailable => anyhow!(
            "{} is not an address of this machine. If the data directory is a copy from another machine that is still \
             in use, join with a new one instead.\nCorrect `listen` in hfcache.toml (--listen for init and join):\n{}",
            at.ip(),
            choices(listen.port())
        ),
        _ => Error::from(e).context(format!("listen on {what} {at}")),
    };
    TcpListener::bind(listen).map_err(|e| help("TCP", listen, e))?;
    UdpSocket::bind(listen).map_err(|e| help("UDP", listen, e))?;
    UdpSocket::bind(gossip).map_err(|e| help("UDP", gossip, e))?;
    Ok(())
}

/// The source address for packets to another machine. Connecting a UDP socket selects the route without
/// sending any.
fn towards(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    socket.local_addr().ok().map(|from| from.ip()).filter(|ip| !ip.is_unspecified())
}

/// The networks of this machine, one for each interface, without loopback.
fn networks() -> Vec<LocalNetwork> {
    let read =
        |name: &str| std::fs::read_to_string(Path::new("/proc/self/net").join(name)).unwrap_or_default();
    let mut found: Vec<LocalNetwork> = Vec::new();
    let v4 = connected(&read("route")).into_iter().filter_map(|(interface, neighbour)| {
        let ip = towards(SocketAddr::new(neighbour.into(), 9))?;
        Some(LocalNetwork { interface, ip })
    });
    for network in v4.chain(global(&read("if_inet6"))) {
        if !network.ip.is_loopback() && found.iter().all(|n| n.interface != network.interface) {
            found.push(network);
        }
    }
    found
}

/// The speed of the interface with this address; `None` if it does not say, as in many virtual machines.
pub(crate) fn link_mbit(ip: IpAddr) -> Option<u64> {
    let network = networks().into_iter().find(|network| network.ip == ip)?;
    let speed = Path::new("/sys/class/net").join(network.interface).join("speed");
    std::fs::read_to_string(speed).ok()?.trim().parse().ok()
}

/// Interfaces with a directly connected network and an address in that network, from `/proc/net/route`.
pub(crate) fn connected(routes: &str) -> Vec<(String, Ipv4Addr)> {
    let parse = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |i: usize| u32::from_str_radix(fields.get(i)?, 16).ok();
        let to = number(1)?;
        let gateway = number(2)?;
        let flags = number(3)?;
        let mask = number(7)?;
        // In network byte order, but printed as a native integer.
        let to = u32::from_be_bytes(to.to_ne_bytes());
        let mask = u32::from_be_bytes(mask.to_ne_bytes());
        let neighbour = Ipv4Addr::from(if mask == u32::MAX { to } else { to.saturating_add(1) });
        let other = neighbour.is_link_local() || neighbour.is_multicast() || neighbour.is_loopback();
        let direct = flags & UP != 0 && gateway == 0 && mask != 0 && !other;
        direct.then(|| (fields[0].to_owned(), neighbour))
    };
    routes.lines().filter_map(parse).collect()
}

/// Global IPv6 addresses, from `/proc/net/if_inet6`.
pub(crate) fn global(addresses: &str) -> Vec<LocalNetwork> {
    let parse = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [ip, _, _, scope, flags, interface] = fields[..] else { return None };
        let ip = Ipv6Addr::from(u128::from_str_radix(ip, 16).ok()?);
        let flags = u32::from_str_radix(flags, 16).ok()?;
        let usable = scope == "00" && flags & UNUSABLE == 0;
        usable.then(|| LocalNetwork { interface: interface.to_owned(), ip: ip.into() })
    };
    addresses.lines().filter_map(parse).collect()
}

/// Keeps the networks that most likely lead to other machines.
fn likely(mut networks: Vec<LocalNetwork>, evaluate: impl Fn(&str) -> Likelihood) -> Vec<LocalNetwork> {
    let best = networks.iter().map(|n| evaluate(&n.interface)).max().unwrap_or(Likelihood::Hardly);
    networks.retain(|n| best > Likelihood::Hardly && evaluate(&n.interface) == best);
    networks
}

/// Classifies an interface by its entry in `/sys/class/net`.
fn evaluate(net: &Path, interface: &str, depth: u32) -> Likelihood {
    let about = net.join(interface);
    if std::fs::read_to_string(about.join("operstate")).is_ok_and(|state| state.trim() == "down") {
        return Likelihood::Hardly;
    }
    if about.join("device").exists() {
        return Likelihood::Very;
    }
    let below = std::fs::read_dir(&about).into_iter().flatten().flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        name.strip_prefix("lower_").map(str::to_owned)
    });
    let carried =
        depth < LAYERS_MAX && below.into_iter().any(|b| evaluate(net, &b, depth + 1) == Likelihood::Very);
    match (carried, about.join("bridge").exists()) {
        (true, _) => Likelihood::Very,
        (false, true) => Likelihood::Hardly,
        (false, false) => Likelihood::Perhaps,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    fn network(interface: &str, ip: &str) -> LocalNetwork {
        LocalNetwork { interface: interface.into(), ip: ip.parse().unwrap() }
    }

    /// Formats an address like `/proc/net/route`.
    fn number(ip: [u8; 4]) -> String {
        format!("{:08X}", u32::from_ne_bytes(ip))
    }

    #[test]
    fn networks_without_a_gateway_are_found() {
        let route = |interface: &str, to, gateway, flags: &str, mask| {
            let to = number(to);
            let gateway = number(gateway);
            let mask = number(mask);
            format!("{interface}\t{to}\t{gateway}\t{flags}\t0\t0\t0\t{mask}\t0\t0\t0\n")
        };
        let none = [0; 4];
        let wide = [255, 255, 255, 0];
        let narrow = [255; 4];
        let text = [
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
                .to_owned(),
            route("mgmt0", none, [172, 16, 5, 1], "0003", none),
            route("mgmt0", [172, 16, 5, 0], none, "0001", wide),
            route("ib0", [10, 88, 0, 0], none, "0001", wide),
            route("ib1", [10, 99, 0, 0], none, "0000", wide),
            route("tun0", [10, 7, 0, 9], none, "0005", narrow),
            route("mgmt0", [169, 254, 0, 0], none, "0001", [255, 255, 0, 0]),
            "ib0 nonsense\n".to_owned(),
        ]
        .concat();
        let found = connected(&text);
        let found: Vec<(&str, String)> = found.iter().map(|(i, ip)| (i.as_str(), ip.to_string())).collect();
        let wanted = [("mgmt0", "172.16.5.1"), ("ib0", "10.88.0.1"), ("tun0", "10.7.0.9")];
        assert_eq!(found, wanted.map(|(i, ip)| (i, ip.to_owned())));
    }

    #[test]
    fn only_lasting_global_ipv6_addresses_count() {
        let text = "fd000000000000000000000000000002 02 40 00 80     eth0\n\
                    fd00000000000000000000000000dead 02 40 00 01     eth0\n\
                    fe8000000000000000fc00fffe000001 02 40 20 80     eth0\n\
                    00000000000000000000000000000001 01 80 10 80       lo\n";
        assert_eq!(global(text), [network("eth0", "fd00::2")]);
    }

    #[test]
    fn bridges_of_containers_and_dead_links_do_not_count_next_to_a_card() {
        let sys = TempDir::new().unwrap();
        for made in ["eth0/device", "docker0/bridge", "docker0/lower_veth1", "veth1", "tun0"] {
            std::fs::create_dir_all(sys.path().join(made)).unwrap();
        }
        for made in ["eth1/device", "br0/bridge", "br0/lower_bond0", "bond0/lower_eth0"] {
            std::fs::create_dir_all(sys.path().join(made)).unwrap();
        }
        std::fs::write(sys.path().join("eth1/operstate"), "down\n").unwrap();
        let evaluate = |name: &str| evaluate(sys.path(), name, 0);
        let judged = ["eth0", "br0", "tun0", "docker0", "eth1"].map(evaluate);
        let wanted =
            [Likelihood::Very, Likelihood::Very, Likelihood::Perhaps, Likelihood::Hardly, Likelihood::Hardly];
        assert_eq!(judged, wanted);
        let cable = network("br0", "10.0.0.1");
        let docker = network("docker0", "172.17.0.1");
        let tunnel = network("tun0", "10.7.0.1");
        assert_eq!(likely(vec![docker.clone(), tunnel.clone(), cable.clone()], evaluate), [cable]);
        assert_eq!(likely(vec![docker.clone(), tunnel.clone()], evaluate), [tunnel]);
        assert_eq!(likely(vec![docker], evaluate), []);
    }

    #[test]
    fn a_joining_node_listens_where_it_reaches_the_seed() {
        let seeds = ["127.0.0.9:1", "192.0.2.1:1"].map(|s| s.parse().unwrap());
        assert_eq!(for_joining(&seeds).unwrap(), "127.0.0.1:7946".parse().unwrap());
        assert!(for_joining(&[]).is_err());
    }

    #[test]
    fn listen_takes_addresses_names_and_subnets() {
        let listen = |text| parse_listen(text).map(|addr| addr.to_string());
        assert_eq!(listen("10.0.0.1:80").as_deref(), Ok("10.0.0.1:80"));
        assert_eq!(listen("10.0.0.1").as_deref(), Ok("10.0.0.1:7946"));
        assert_eq!(listen("fd00::1").as_deref(), Ok("[fd00::1]:7946"));
        assert_eq!(listen("[fd00::1]:80").as_deref(), Ok("[fd00::1]:80"));
        assert!(parse_listen("localhost:80").is_ok_and(|addr| addr.ip().is_loopback() && addr.port() == 80));
        for network in networks() {
            assert_eq!(parse_listen(&network.interface), Ok(SocketAddr::new(network.ip, DEFAULT_PORT)));
        }
        let within = |ip: &str, subnet| is_in_subnet(ip.parse().unwrap(), subnet);
        assert!(within("10.88.3.4", "10.88.0.0/16") && within("fd00::7", "fd00::/64"));
        assert!(!within("10.89.3.4", "10.88.0.0/16") && !within("10.88.3.4", "10.88.3.4/33"));
    }

    #[test]
    fn a_port_in_use_is_named() {
        let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
        let error = check_ports(taken.local_addr().unwrap()).unwrap_err().to_string();
        assert!(error.contains("UDP") && error.contains(&taken.local_addr().unwrap().to_string()), "{error}");
        let foreign = check_ports("203.0.113.9:7946".parse().unwrap()).unwrap_err().to_string();
        assert!(foreign.contains("not an address of this machine"), "{foreign}");
    }
}
