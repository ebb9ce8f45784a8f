//! A real Prometheus that collects the metrics of a cluster.

use crate::cluster::Cluster;
use crate::{binary, wait};
use serde_json::Value;
use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

#[derive(Debug)]
pub struct Prometheus {
    process: Child,
    address: SocketAddr,
}

impl Prometheus {
    /// Collects the metrics of all nodes once a second, and evaluates the alerts in `deploy/monitoring`.
    /// Returns `None` if it is not installed.
    pub fn start(cluster: &Cluster) -> Option<Self> {
        let dir = cluster.lab().dir("prometheus");
        let targets: Vec<String> =
            (0..cluster.len()).map(|node| cluster.node(node).hub().to_string()).collect();
        let alerts = binary::workspace().join("deploy/monitoring/alerts.yml");
        let config = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: [{alerts:?}]\n\
             scrape_configs: [{{ job_name: hfcache, static_configs: [{{ targets: {targets:?} }}] }}]\n"
        );
        let file = dir.join("prometheus.yml");
        fs::write(&file, config).expect("configure Prometheus");
        // Only this cluster uses this IP address.
        let address = SocketAddr::new(cluster.node(0).hub().ip(), 9090);
        let log = fs::File::create(dir.join("log")).expect("create a log");
        let mut command = Command::new("prometheus");
        command.arg(format!("--config.file={}", file.display()));
        command.arg(format!("--storage.tsdb.path={}/data", dir.display()));
        command.arg(format!("--web.listen-address={address}")).stdout(Stdio::null()).stderr(log);
        let process = match command.spawn() {
            Err(e) if e.kind() == ErrorKind::NotFound => return None,
            started => started.expect("start Prometheus"),
        };
        wait::eventually("Prometheus starts", || TcpStream::connect(address).is_ok());
        Some(Self { process, address })
    }

    /// The `data` of the reply to a request, such as `query` with the parameter `query`.
    pub fn ask(&self, what: &str, parameter: &str, value: &str) -> Value {
        let url = format!("http://{}/api/v1/{what}", self.address);
        let parameter = format!("{parameter}={value}");
        let mut curl = Command::new("curl");
        let curl = curl.args(["--silent", "--show-error", "--get", "--data-urlencode", &parameter, &url]);
        let reply = curl.stderr(Stdio::inherit()).output().expect("run curl");
        let reply: Value = serde_json::from_slice(&reply.stdout).expect("JSON");
        assert_eq!(reply["status"], "success", "{value}: {reply}");
        reply["data"].clone()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
