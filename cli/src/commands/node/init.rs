//! `hfcache node init`: creates a cluster with one node. The first start of that node completes it.

use super::token;
use crate::commands::diagnose::doctor::require_fit;
use crate::commands::prelude::*;
use crate::commands::space::trash;
use hfcache_fuse::kernel::fusermount::user_allow_other;
use hfcache_layout::LoginUrl;
use hfcache_node::data::config::hub::{self, HubConfig};
use hfcache_node::data::config::{self, Config};
use hfcache_node::data::service::{has_unit, start_line};
use hfcache_node::data::{DEFAULT_DIR, DataDir};
use hfcache_node::handlers::cache::convert;
use hfcache_node::log::LogOptions;
use hfcache_node::setup::init::create;
use hfcache_node::units::quote;
use hfcache_node::{address, process};
use std::net::SocketAddr;

const LESS_COMMON: &str = "Less common options";
const UNMANAGED: &str = "with --unmanaged, every user can change or delete any model. `hfcache managed on` converts \
    the cache once the node runs";

#[derive(Debug, Args)]
#[command(
    after_help = "Prints the command with which other nodes join, and then runs the node in the foreground.\n\n\
    The new cache is managed: the cluster downloads for its users, and nobody can change another user's model.\n\n\
    EXAMPLES:\n  \
    hfcache node init --data /var/lib/hfcache --mount /hf --upstream https://huggingface.co\n  \
    hfcache node init --data /var/lib/hfcache --mount /hf --listen 10.0.0.1 --no-run"
)]
pub struct Init {
    /// Create a plain shared directory, in which every user can change or delete any model
    #[arg(long, help_heading = LESS_COMMON)]
    unmanaged: bool,
    /// Create a managed cache, which is the default
    #[arg(long, conflicts_with = "unmanaged", help_heading = LESS_COMMON)]
    managed: bool,
    /// How long to keep deleted files: 12h, 7d; or off [default: 7d; with --unmanaged, off]
    #[arg(long, value_name = "DURATION", value_parser = trash::parse_retention, help_heading = LESS_COMMON)]
    trash: Option<u64>,
    /// How many nodes can join with the printed token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = token::uses(), help_heading = LESS_COMMON)]
    uses: u32,
    #[command(flatten)]
    node: NewNodeArgs,
}

/// Options of new nodes.
#[derive(Clone, Debug, Args)]
pub struct NewNodeArgs {
    /// Data directory, on a local disk; created if missing
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Mount point; created if missing, must be empty
    #[arg(long, value_name = "DIR")]
    mount: PathBuf,
    /// Make this node a gateway, which downloads from this Hub for the whole cluster
    #[arg(long, value_name = "URL")]
    upstream: Option<LoginUrl>,
    /// Where other nodes reach this one: an IP address, host name, interface or subnet, with or without :PORT;
    /// the next port is used, too [default: detected IP, port 7946]
    #[arg(long, value_name = "ADDRESS", value_parser = address::parse_listen)]
    listen: Option<SocketAddr>,
    /// Directory for stored data, one per disk; can be repeated [default: DATA/shards]
    #[arg(long, value_name = "DIR")]
    disk: Vec<PathBuf>,
    /// Create the node without starting it, so that systemd can do that
    #[arg(long)]
    no_run: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Address of the Hub endpoint, or "off"
    #[arg(long, value_name = "IP:PORT", default_value = hub::DEFAULT_LISTEN, help_heading = LESS_COMMON)]
    http: String,
    /// Display name [default: host name]
    #[arg(long, value_name = "NAME", help_heading = LESS_COMMON)]
    name: Option<String>,
    /// Failure domain, such as a rack or room
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true, help_heading = LESS_COMMON)]
    domain: String,
    /// Mount read-only
    #[arg(long, help_heading = LESS_COMMON)]
    read_only: bool,
    /// Mount only this directory of the file system; it must exist
    #[arg(long, value_name = "PATH", help_heading = LESS_COMMON)]
    subdir: Option<PathBuf>,
    /// Users to map to anonymous (mount.anon_uid)
    #[arg(long, value_name = "USERS", value_enum, default_value_t, help_heading = LESS_COMMON)]
    squash: config::SquashMode,
    #[command(flatten, next_help_heading = LESS_COMMON)]
    log: LogOptions,
}

impl NewNodeArgs {
    /// Builds the configuration; `listen` supplies the address if none was given.
    pub fn config(&self, storage: bool, listen: impl FnOnce() -> Result<SocketAddr>) -> Result<Config> {
        let disks = self.disk.iter().map(|d| config::absolute(d)).collect::<Result<_>>()?;
        let others = rustix::process::geteuid().is_root() || user_allow_other();
        let mut mount = config::MountConfig::plain(config::absolute(&self.mount)?, others);
        mount.read_only = self.read_only;
        mount.subdir = self.subdir.clone().unwrap_or_default();
        mount.squash = self.squash;
        let config = Config {
            name: self.name.clone().unwrap_or_else(config::host_name),
            domain: self.domain.clone(),
            listen: self.listen.map_or_else(listen, Ok)?,
            peers: Vec::new(),
            storage,
            light: false,
            disks,
            compression: true,
            down_out: config::default_down_out(),
            scrub: config::default_scrub(),
            backup: config::default_backup(),
            mount,
            hub: HubConfig {
                listen: self.http.clone(),
                upstream: self.upstream.clone().unwrap_or_default(),
                ..HubConfig::default()
            },
            copies: Default::default(),
            tuning: Default::default(),
            log: config::LogConfig::default(),
        };
        // Runs the checks of `node run` before anything is created.
        let config = Config::parse(&toml::to_string(&config)?)?;
        require_fit(&self.data_dir()?, &config, !self.no_run)?;
        Ok(config)
    }

    pub fn data_dir(&self) -> Result<DataDir> {
        Ok(DataDir::new(config::absolute(&self.data)?))
    }

    /// Replaces this process with `hfcache node run`, unless the node should only be created.
    pub fn run(&self, data: &DataDir) -> Result<u8> {
        if self.no_run {
            return Ok(0);
        }
        let mut arguments = vec!["node".into(), "run".into(), "--data".into(), data.path().into()];
        arguments.extend(self.log.arguments());
        Err(process::replace(arguments))
    }

    /// The command that starts the node, unless this process does.
    pub fn start_command(&self, data: &DataDir) -> Option<String> {
        if !self.no_run {
            return None;
        }
        let mut text = format!("Start it:\n\n  {}", start_line(data));
        if !has_unit(data) {
            text += &format!(
                "\n\nThat runs it in the foreground. To let systemd run it instead, install the unit hfcache.service, which \
                 expects the data in {DEFAULT_DIR}, and run `systemctl enable --now hfcache`."
            );
        }
        Some(text)
    }
}

impl Init {
    pub fn run(self) -> Result<u8> {
        let data = self.node.data_dir()?;
        let config = self.node.config(true, address::for_first)?;
        let trash = self.trash.unwrap_or(if self.unmanaged { 0 } else { convert::TRASH });
        let (cluster, node, token) = create(&data, &config, trash, self.uses, !self.unmanaged)?;
        // `echo` is a shell builtin, so the token does not show up in the process list.
        let dir = quote(&self.node.data);
        let mount = quote(&self.node.mount);
        let join = format!("echo {token} | hfcache node join - --data {dir} --mount {mount}");
        // The other machines most likely have the same package.
        let start =
            if has_unit(&data) { format!(" --no-run && {}", start_line(&data)) } else { String::new() };
        if self.node.json {
            print_json(
                &serde_json::json!({ "cluster": cluster, "node": node, "token": token, "join": join }),
            )?;
            return self.node.run(&data);
        }
        let nodes = if self.uses == 1 { "one more node".into() } else { format!("{} more nodes", self.uses) };
        print(format!(
            "Created cluster {cluster} with this node ({}, {}).\n\
             To add {nodes}, run this there within 24 hours (the token is secret):\n\n  {join}{start}\n\n\
             On a compute node, which stores nothing and may be switched off:\n\n  {join} --light{start}\n",
            config.name, config.listen
        ))?;
        if self.uses == 1 {
            print(format!(
                "For a token that admits several nodes, run this here once the node is up:\n\n  \
                 hfcache token create --uses 3 --data {dir}\n"
            ))?;
        }
        if config.listen.ip().is_loopback() {
            print(
                "Other machines cannot reach 127.0.0.1. For a cluster of several machines, use --listen IP:PORT.\n",
            )?;
        }
        if self.unmanaged {
            note(UNMANAGED);
        }
        if let Some(start) = self.node.start_command(&data) {
            print(start)?;
        }
        self.node.run(&data)
    }
}
