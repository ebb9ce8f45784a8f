//! A test network: one namespace per node, connected by an isolated bridge, so that nodes can be
//! disconnected. Needs root and iproute2.

use crate::sys;
use serde_json::Value;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};

/// Prefix of all our namespaces, followed by the test's process ID.
const PREFIX: &str = "hft-";
/// Nodes are `SUBNET.11`, `SUBNET.12`, … The bridge is not connected to the host, so this can't clash.
const SUBNET: &str = "10.77.0";
/// Last octet of the first node's address.
const FIRST: u8 = 11;

/// Why network namespaces are unavailable; `None` if they are available.
pub fn missing() -> Option<String> {
    if !sys::is_root() {
        return Some("network namespaces need root".into());
    }
    let ip = Command::new("ip")
        .arg("-V")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    match ip {
        Ok(status) if status.success() => None,
        _ => Some("network namespaces need `ip` (apt-get install iproute2)".into()),
    }
}

fn ip(args: &str) {
    run("ip", args);
}

fn run(program: &str, args: &str) -> String {
    let output = Command::new(program).args(args.split(' ')).stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|e| panic!("run {program}: {e}"));
    assert!(output.status.success(), "{program} {args}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A program that runs in a namespace, with the host's mounts.
pub fn command_in(namespace: &str, program: &Path) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{namespace}")).arg("--").arg(program);
    command
}

/// Like [`command_in`], or without a namespace in that of the test.
pub fn command_in_any(namespace: Option<&str>, program: &str) -> Command {
    match namespace {
        Some(namespace) => command_in(namespace, Path::new(program)),
        None => Command::new(program),
    }
}

/// Dropping it removes the namespaces.
#[derive(Debug)]
pub struct Network {
    prefix: String,
    nodes: usize,
}

impl Network {
    /// A bridge without nodes. Check [`missing`] first.
    pub fn new(tag: &str) -> Self {
        if let Some(reason) = missing() {
            panic!("{reason}");
        }
        let network = Self { prefix: format!("{PREFIX}{}-{tag}", std::process::id()), nodes: 0 };
        let switch = network.switch();
        ip(&format!("netns add {switch}"));
        ip(&format!("-n {switch} link add br0 type bridge"));
        ip(&format!("-n {switch} link set br0 up"));
        network
    }

    fn switch(&self) -> String {
        format!("{}-sw", self.prefix)
    }

    pub fn namespace(&self, node: usize) -> String {
        format!("{}-n{node}", self.prefix)
    }

    /// Adds and connects a namespace for a node. Returns its address.
    pub fn add(&mut self) -> IpAddr {
        let node = self.nodes;
        let switch = self.switch();
        self.nodes += 1;
        let name = self.namespace(node);
        let address = format!("{SUBNET}.{}", usize::from(FIRST) + node);
        ip(&format!("netns add {name}"));
        // Large frames, because each one costs CPU time.
        ip(&format!("-n {name} link add eth0 mtu 9000 type veth peer name n{node} mtu 9000 netns {switch}"));
        ip(&format!("-n {switch} link set n{node} master br0")); // tidy-allow: a keyword of ip
        ip(&format!("-n {switch} link set n{node} up"));
        ip(&format!("-n {name} addr add {address}/24 dev eth0"));
        ip(&format!("-n {name} link set eth0 up"));
        ip(&format!("-n {name} link set lo up"));
        address.parse().expect("an address")
    }

    pub fn len(&self) -> usize {
        self.nodes
    }

    pub fn is_empty(&self) -> bool {
        self.nodes == 0
    }

    /// Limits what each node can send and receive.
    pub fn limit(&self, mbit: u32) {
        (0..self.nodes).for_each(|node| self.limit_one(node, mbit));
    }

    pub fn limit_one(&self, node: usize, mbit: u32) {
        for (namespace, device) in
            [(self.namespace(node), "eth0".into()), (self.switch(), format!("n{node}"))]
        {
            let queue = format!(
                "-n {namespace} qdisc replace dev {device} root tbf rate {mbit}mbit burst 128kb latency 100ms"
            );
            run("tc", &queue);
        }
    }

    /// Makes a node send single packets, as on a wire. Batches of them pass a bridge whatever its MTU is.
    pub fn send_single_packets(&self, address: IpAddr) {
        ip(&format!("-n {} link set eth0 gso_max_segs 1", self.namespace(Self::index(address))));
    }

    /// Sets the MTU of the bridge's port for a node. The node keeps its own, and larger packets are dropped
    /// without a word.
    pub fn set_mtu(&self, address: IpAddr, mtu: u32) {
        ip(&format!("-n {} link set n{} mtu {mtu}", self.switch(), Self::index(address)));
    }

    /// Drops the packets to a node that are larger than this. Those from it still pass.
    pub fn set_mtu_towards(&self, address: IpAddr, mtu: u32) {
        // A token bucket drops what is larger than its burst. The frame has 14 bytes more than the packet.
        let switch = self.switch();
        let port = Self::index(address);
        let burst = mtu + 14;
        run(
            "tc",
            &format!("-n {switch} qdisc replace dev n{port} root tbf rate 1gbit burst {burst} limit 32mb"),
        );
    }

    /// The bytes that a node has sent and received.
    pub fn traffic(&self, address: IpAddr) -> [u64; 2] {
        let link = format!("-n {} -s -j link show dev n{}", self.switch(), Self::index(address));
        let shown: Value = serde_json::from_str(&run("ip", &link)).expect("JSON");
        // From the side of the switch.
        ["rx", "tx"].map(|way| shown[0]["stats64"][way]["bytes"].as_u64().expect("a number of bytes"))
    }

    /// Disconnects the node with this address.
    pub fn cut(&self, address: IpAddr) {
        ip(&format!("-n {} link set n{} down", self.switch(), Self::index(address)));
    }

    /// Gives a node a route that loses all packets to another one, or takes that away.
    pub fn misroute(&self, from: IpAddr, to: IpAddr, is_wrong: bool) {
        let verb = if is_wrong { "add" } else { "del" };
        ip(&format!("-n {} route {verb} blackhole {to}/32", self.namespace(Self::index(from))));
    }

    /// Reconnects the node with this address.
    pub fn heal(&self, address: IpAddr) {
        ip(&format!("-n {} link set n{} up", self.switch(), Self::index(address)));
    }

    fn index(address: IpAddr) -> usize {
        let IpAddr::V4(address) = address else { panic!("{address} is not in this network") };
        usize::from(address.octets()[3] - FIRST)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for node in 0..self.nodes {
            delete(&self.namespace(node));
        }
        delete(&self.switch());
    }
}

fn delete(namespace: &str) {
    let _ = Command::new("ip")
        .args(["netns", "del", namespace])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .status();
}

/// Removes namespaces of test processes that no longer exist.
pub fn sweep() {
    for entry in std::fs::read_dir("/run/netns").into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some(owner) = name.strip_prefix(PREFIX).and_then(|n| n.split('-').next()) else { continue };
        if owner.parse::<u32>().is_ok() && !Path::new("/proc").join(owner).exists() {
            delete(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reaches(network: &Network, from: usize, to: &str) -> bool {
        let mut command = command_in(&network.namespace(from), Path::new("python3"));
        let connect = "import socket,sys\ns=socket.socket()\ns.settimeout(0.5)\n\
                       try: s.connect((sys.argv[1],9))\nexcept ConnectionRefusedError: sys.exit(0)\n\
                       except OSError: sys.exit(1)";
        command.args(["-c", connect, to]).status().unwrap().success()
    }

    #[test]
    fn a_cable_can_be_pulled_and_put_back() {
        crate::require!(Namespaces);
        let mut network = Network::new("self");
        network.add();
        let cable = network.add();
        let other = cable.to_string();
        crate::eventually("the bridge forwards", || reaches(&network, 0, &other));
        network.cut(cable);
        assert!(!reaches(&network, 0, &other));
        network.heal(cable);
        crate::eventually("the bridge forwards again", || reaches(&network, 0, &other));
    }
}
