//! nginx in front of the small Hub, which gives it TLS and HTTP/2 like the real one, and a second host for
//! content.

use super::Hub;
use crate::eventually;
use crate::site::certificates::{Authority, Certificate};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

#[derive(Debug)]
pub struct TlsFront {
    /// For `hub.upstream`.
    pub url: String,
    /// For `hub.ca`.
    pub ca: PathBuf,
    log: PathBuf,
    nginx: Child,
}

impl TlsFront {
    pub fn start(hub: &Hub, dir: &Path) -> Self {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.3:0").expect("find a free port"));
        let [api, cdn]: [SocketAddr; 2] = listeners.map(|one| one.local_addr().expect("it has an address"));
        let authority = Authority::new(dir);
        let Certificate { certificate, key } = authority.issue("hub", api.ip());
        let temporary =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|of| format!("{of}_temp_path tmp;"));
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; events {{}} # tidy-allow: a directive of nginx
            http {{
              log_format short '$connection $server_protocol $uri'; access_log access.log short; {}
              server {{
                listen {api} ssl http2; listen {cdn} ssl http2;
                ssl_certificate {certificate:?}; ssl_certificate_key {key:?};
                location / {{ proxy_pass {}; proxy_buffering off; }}
              }}
            }}",
            temporary.concat(),
            hub.endpoint()
        );
        std::fs::write(dir.join("nginx.conf"), config).expect("write the configuration");
        let nginx = Command::new("nginx").args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir).spawn();
        let front = Self {
            url: format!("https://{api}"),
            ca: authority.file(),
            log: dir.join("access.log"),
            nginx: nginx.expect("start nginx"),
        };
        eventually("nginx listens", || TcpStream::connect(cdn).is_ok());
        hub.get(&format!("/_cdn?url=https://{cdn}"));
        front
    }

    /// The connection and the protocol of each request whose path begins like this.
    pub fn requests(&self, prefix: &str) -> Vec<(String, String)> {
        let log = std::fs::read_to_string(&self.log).expect("read the log of nginx");
        let lines = log.lines().map(|line| Vec::from_iter(line.split(' ')));
        lines
            .filter(|line| line[2].starts_with(prefix))
            .map(|line| (line[0].into(), line[1].into()))
            .collect()
    }
}

impl Drop for TlsFront {
    fn drop(&mut self) {
        let _ = self.nginx.kill();
        let _ = self.nginx.wait();
    }
}
