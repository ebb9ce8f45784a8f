//! `hfcache config`: shows, changes and checks the configuration, and changes the log level of a running
//! node.

use crate::commands::prelude::*;
use crate::parse::text_of;
use hfcache_fuse::kernel::{mount_point, mountinfo};
use hfcache_node::admin::client::RequestError;
use hfcache_node::data::DataDir;
use hfcache_node::data::config::Config;
use hfcache_node::data::config::file::{difference, table};
use hfcache_node::data::config::keys::KEYS;
use hfcache_node::handlers::config::{CheckStart, GetOutdated, SetLogLevel};
use hfcache_node::intercept::system;
use hfcache_node::setup::settings::set;
use hfcache_node::startup::{self, Occupied};
use hfcache_node::units::list;
use toml::Value;

/// Maximum size of what `config set` reads from standard input.
const INPUT_MAX: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show all configuration keys with value, default and description
    #[command(
        after_help = "To change a value, use `hfcache config set`, or edit DATA/hfcache.toml and restart the \
        node.\n\n\
        EXAMPLES:\n  hfcache config show\n  hfcache config show --data /var/lib/hfcache --json"
    )]
    Show(Client),
    /// Change keys in DATA/hfcache.toml
    #[command(
        after_help = "Values with which the node could not start are refused. The node uses the new ones after a restart. \
        Comments in the file are kept.\n\n\
        EXAMPLES:\n  hfcache config set mount.write_back=10s hub.listen=off\n  \
        hfcache config set 'disks=[\"/disk1\", \"/disk2\"]' --dry-run\n  \
        echo hub.token=SECRET | hfcache config set --stdin"
    )]
    Set(SetKeys),
    /// Check DATA/hfcache.toml, and whether the running node has to be restarted
    #[command(
        after_help = "Exit status: 0 if the node uses the installed program and the current hfcache.toml, 1 if \
        not, or if it could not start with that file.\n\n\
        EXAMPLE:\n  hfcache config check || { hfcache config check --file-only && systemctl restart hfcache; }"
    )]
    Check {
        /// Only check whether the node can start with the file; it need not be running
        #[arg(long, conflicts_with = "json")]
        file_only: bool,
        #[command(flatten)]
        client: Client,
    },
    /// Change the log level of the running node until it restarts
    #[command(after_help = "To change it permanently, set log.level in DATA/hfcache.toml.\n\n\
        EXAMPLES:\n  hfcache config log-level info,hfcache_storage=debug\n  hfcache config log-level info")]
    LogLevel {
        /// error, warn, info, debug, trace, or a filter such as info,hfcache_raft=debug
        #[arg(value_name = "LEVEL")]
        level: String,
        #[command(flatten)]
        client: Client,
    },
}

impl ConfigCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        match self {
            Self::Show(client) => show(&client).map(|()| 0),
            Self::Set(set) => set.run().map(|()| 0),
            Self::Check { file_only, client } => check(&client, file_only),
            Self::LogLevel { level, client } => {
                client.show(SetLogLevel { level }, |set| format!("The log level is now {}.", set.level))
            }
        }
    }
}

fn show(client: &Client) -> anyhow::Result<()> {
    let data = client.data_dir()?;
    let mut config = Config::load(&data)?;
    config.hub.hide_secrets();
    if client.json {
        return print_json(&config);
    }
    print(format!("# {}", data.config().display()))?;
    let table = table(&config)?;
    for &(key, default, about) in KEYS {
        let (section, name) = key.split_once('.').unwrap_or(("", key));
        let section = table.get(section).and_then(Value::as_table).unwrap_or(&table);
        let value = section.get(name).map_or_else(String::new, ToString::to_string);
        let default = match default {
            "" => "required".to_owned(),
            default => format!("default {default}"),
        };
        print(format!("\n{key} = {value}    ({default})\n    {about}"))?;
    }
    Ok(())
}

#[derive(Debug, Args)]
pub struct SetKeys {
    /// Keys as shown by `hfcache config show`, with their new values
    #[arg(value_name = "KEY=VALUE", required_unless_present = "stdin")]
    keys: Vec<String>,
    /// Also read lines of the form KEY=VALUE from standard input, where other users cannot see them
    #[arg(long)]
    stdin: bool,
    /// Print the new file instead of writing it; without --stdin, upstream secrets are hidden
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: Client,
}

impl SetKeys {
    fn run(self) -> anyhow::Result<()> {
        let data = self.client.data_dir()?;
        let before = Config::load_unchecked(&data)?;
        let old = table(&before)?;
        let mut new = old.clone();
        let input =
            if self.stdin { text_of(std::io::stdin(), "standard input", INPUT_MAX)? } else { String::new() };
        let lines = input.lines().map(str::trim).filter(|line| !line.is_empty());
        for assignment in self.keys.iter().map(String::as_str).chain(lines) {
            set(&mut new, assignment)?;
        }
        let mut config = Config::parse(&toml::to_string(&new)?)?;
        check_start(&self.client, &data, &before, &config)?;
        if self.dry_run && !self.client.json {
            // A script that passes secrets on standard input may install the file itself.
            if !self.stdin {
                config.hub.hide_secrets();
            }
            return print(config.text_for(&data)?.trim_end());
        }
        let changed = difference(&old, &new);
        if !self.dry_run && !changed.is_empty() {
            config.save(&data)?;
        }
        let is_rule = |key: &String| {
            ["hub.allow", "hub.deny", "hub.licenses", "hub.deny_files"].contains(&key.as_str())
        };
        if config.hub.upstream.is_empty() && changed.iter().any(is_rule) {
            note(
                "rules only have an effect on a gateway, and this node is none; set them where hub.upstream is set",
            );
        }
        if self.client.json {
            return print_json(&serde_json::json!({ "changed": changed }));
        }
        if changed.is_empty() {
            return print("Nothing has changed.");
        }
        print(format!("Changed {}. Restart the node to use it.", list(&changed)))?;
        if changed.iter().any(|key| key.starts_with("hub.intercept")) {
            print("Then run as root:")?;
            for step in system::steps(&data, &config.hub) {
                print(format!("  {step}"))?;
            }
            print("  hfcache doctor")?;
        }
        Ok(())
    }
}

/// Fails if the node could not start with `config`. `saved` is what its file says.
fn check_start(client: &Client, data: &DataDir, saved: &Config, config: &Config) -> anyhow::Result<()> {
    // The node knows best: it has its cluster, and may see other files than this command.
    match client.ask_json(CheckStart { config: toml::to_string(config)? }, |_| ()) {
        Ok(_) => return Ok(()),
        Err(RequestError::Refused(e)) => bail!(e.message),
        Err(RequestError::Unreachable(_)) => {}
    }
    startup::keeps_name(&saved.name, config)?;
    let running = (data.in_use() == Some(true)).then_some(saved);
    let is_ours = |mount: mountinfo::MountEntry| mount.kind == mount_point::TYPE;
    let is_mounted = running.is_some() || mountinfo::top(&saved.mount.point)?.is_some_and(is_ours);
    startup::check_machine(
        data,
        config,
        Occupied { running, mount: is_mounted.then_some(&saved.mount.point), ports: &[] },
    )
}

fn check(client: &Client, file_only: bool) -> anyhow::Result<u8> {
    let data = client.data_dir()?;
    let config = Config::load(&data)?;
    check_start(client, &data, &config, &config)
        .with_context(|| format!("correct {} before you restart the node", data.config().display()))?;
    if file_only {
        return print("The node can start with the current hfcache.toml.").map(|()| 0);
    }
    let outdated = client.ask(GetOutdated {})?;
    if client.json {
        print_json(&outdated)?;
    } else if outdated.restart.is_empty() {
        print("The node uses the installed program and the current hfcache.toml.")?;
    } else {
        print(format!("Changed since the node was started: {}. Restart it.", list(&outdated.restart)))?;
    }
    Ok(u8::from(!outdated.restart.is_empty()))
}
