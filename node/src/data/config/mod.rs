//! `DATA/hfcache.toml`: written by `node init` and `node join`, read at every start. Unknown keys are errors.
//! [`keys`] describes all keys.

pub mod copies;
pub mod file;
pub mod hub;
pub mod keys;
mod tuning;

use super::DataDir;
use crate::{address, units};
use anyhow::{Context, Result, anyhow, bail};
use copies::CopiesConfig;
use hfcache_base::limits::DOWN_OUT;
use hfcache_fuse::export::{self, Credentials, IdMap, Ids};
use hfcache_layout::secrets::hide_logins;
use hub::HubConfig;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;
use tuning::TuningConfig;

/// Maximum of `mount.write_back`.
const WRITE_BACK_MAX: Duration = Duration::from_secs(3_600);
/// Maximum number of mapped users, and of mapped groups.
const IDS_MAX: usize = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    pub name: String,
    #[serde(default)]
    pub domain: String,
    pub listen: SocketAddr,
    #[serde(default)]
    pub peers: Vec<String>,
    #[serde(default = "yes")]
    pub storage: bool,
    #[serde(default)]
    pub light: bool,
    #[serde(default)]
    pub disks: Vec<PathBuf>,
    #[serde(default = "yes")]
    pub compression: bool,
    #[serde(default = "default_down_out")]
    pub down_out: String,
    #[serde(default = "default_scrub")]
    pub scrub: String,
    #[serde(default = "default_backup")]
    pub backup: String,
    pub mount: MountConfig,
    #[serde(default)]
    pub hub: HubConfig,
    #[serde(default)]
    pub copies: CopiesConfig,
    #[serde(default)]
    pub tuning: TuningConfig,
    #[serde(default)]
    pub log: LogConfig,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MountConfig {
    pub point: PathBuf,
    #[serde(default = "yes")]
    pub allow_other: bool,
    #[serde(default)]
    pub read_only: bool,
    #[serde(default)]
    pub atime: Atime,
    #[serde(default)]
    pub small_files: SmallFiles,
    #[serde(default = "default_write_back")]
    pub write_back: String,
    #[serde(default)]
    pub subdir: PathBuf,
    #[serde(default)]
    pub squash: SquashMode,
    #[serde(default = "nobody")]
    pub anon_uid: u32,
    #[serde(default = "nobody")]
    pub anon_gid: u32,
    #[serde(default)]
    pub users: IdRanges,
    #[serde(default)]
    pub groups: IdRanges,
}

impl MountConfig {
    /// A mount with default options.
    pub fn plain(point: PathBuf, allow_other: bool) -> Self {
        Self {
            point,
            allow_other,
            read_only: false,
            atime: Atime::Relatime,
            small_files: SmallFiles::Fast,
            write_back: default_write_back(),
            subdir: PathBuf::new(),
            squash: SquashMode::None,
            anon_uid: nobody(),
            anon_gid: nobody(),
            users: IdRanges::default(),
            groups: IdRanges::default(),
        }
    }

    fn check(&self) -> Result<()> {
        if !self.point.is_absolute() {
            bail!("mount.point must be an absolute path, not {}", self.point.display());
        }
        if self.subdir.components().any(|part| part == Component::ParentDir) {
            bail!("mount.subdir must be a path in the tree without .., not {}", self.subdir.display());
        }
        if self.anon_uid == u32::MAX || self.anon_gid == u32::MAX {
            bail!("mount.anon_uid and mount.anon_gid must be below {}", u32::MAX);
        }
        self.write_back()?;
        self.ids().map(|_| ())
    }

    /// How soon changes to open files are saved. `None` waits until they are closed or synced.
    pub fn write_back(&self) -> Result<Option<Duration>> {
        if self.write_back == "off" {
            return Ok(None);
        }
        match units::parse_span(&self.write_back) {
            Ok(span) if span <= WRITE_BACK_MAX => Ok(Some(span)),
            Ok(_) => bail!("mount.write_back must be at most 1h or \"off\", not {}", self.write_back),
            Err(error) => bail!("mount.write_back: {error}, or \"off\""),
        }
    }

    /// How users and groups are mapped in this mount.
    pub fn ids(&self) -> Result<Ids> {
        let squash = match self.squash {
            SquashMode::None => export::Squash::None,
            SquashMode::Root => export::Squash::Root,
            SquashMode::All => export::Squash::All,
        };
        let anon = Credentials { uid: self.anon_uid, gid: self.anon_gid };
        let users = self.users.map().context("mount.users")?;
        let groups = self.groups.map().context("mount.groups")?;
        Ok(Ids { squash, anon, users, groups, within: None })
    }
}

/// When changes of names and small files are durable on other nodes, in directories that only this node uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SmallFiles {
    /// A moment after the call has returned.
    #[default]
    Fast,
    /// Before it returns.
    Safe,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Atime {
    /// Updated by the first read after a change, and once a day.
    #[default]
    Relatime,
    /// Never updated.
    Noatime,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum SquashMode {
    #[default]
    None,
    Root,
    All,
}

/// Entries of the form `LOCAL:CLUSTER` or `LOCAL:CLUSTER:COUNT`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct IdRanges(pub Vec<String>);

impl IdRanges {
    fn map(&self) -> Result<IdMap> {
        let mut pairs = Vec::new();
        for range in &self.0 {
            let (local, cluster, count) = id_range(range).with_context(|| {
                format!("{range:?} must be LOCAL:CLUSTER or LOCAL:CLUSTER:COUNT with IDs below {}", u32::MAX)
            })?;
            if pairs.len() + count as usize > IDS_MAX {
                bail!("more than {IDS_MAX} IDs");
            }
            pairs.extend((0..count).map(|n| (local + n, cluster + n)));
        }
        IdMap::new(pairs).map_err(|twice| anyhow!("{twice} is mapped twice"))
    }
}

fn id_range(text: &str) -> Option<(u32, u32, u32)> {
    let parts: Vec<u32> = text.split(':').map(|n| n.parse().ok()).collect::<Option<_>>()?;
    let (local, cluster, count) = match parts.as_slice() {
        [local, cluster] => (*local, *cluster, 1),
        [local, cluster, count] if *count > 0 => (*local, *cluster, *count),
        _ => return None,
    };
    // The largest ID is reserved by the kernel.
    let ends = |first: u32| first.checked_add(count).is_some();
    (ends(local) && ends(cluster)).then_some((local, cluster, count))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogConfig {
    #[serde(default = "default_level")]
    pub level: String,
    #[serde(default)]
    pub format: LogFormat,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { level: default_level(), format: LogFormat::default() }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

fn yes() -> bool {
    true
}

fn nobody() -> u32 {
    65_534
}

pub fn default_down_out() -> String {
    units::span(DOWN_OUT.as_secs())
}

pub fn default_scrub() -> String {
    "30d".into()
}

pub fn default_backup() -> String {
    "1h".into()
}

fn default_write_back() -> String {
    "5s".into()
}

fn default_level() -> String {
    "info".into()
}

impl Config {
    pub fn load(data: &DataDir) -> Result<Self> {
        Self::load_with(data, Self::parse)
    }

    /// Loads the configuration without checking its values, so that wrong ones can be corrected.
    pub fn load_unchecked(data: &DataDir) -> Result<Self> {
        Self::load_with(data, Self::parse_unchecked)
    }

    fn load_with(data: &DataDir, parse: fn(&str) -> Result<Self>) -> Result<Self> {
        let path = data.config();
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => bail!(
                "{} is missing: this is not the data directory of a node, or it was damaged.\n\
                 Create a node with `hfcache node init` or `hfcache node join`, or restore the file from a backup.",
                path.display()
            ),
            Err(e) if e.kind() == std::io::ErrorKind::PermissionDenied => bail!(
                "you may not read {}, because it can contain tokens. Use sudo, or ask an administrator of this machine",
                path.display()
            ),
            Err(e) => return Err(e).with_context(|| format!("read {}", path.display())),
        };
        parse(&text).with_context(|| format!("invalid configuration {}", path.display()))
    }

    /// The parser's own error would quote the whole line, which may have a secret.
    fn parse_unchecked(text: &str) -> Result<Self> {
        toml::from_str(text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let line = text.bytes().take(start).filter(|byte| *byte == b'\n').count();
            let key = text.lines().nth(line).and_then(|line| Some(line.split_once('=')?.0.trim()));
            let key = key.filter(|key| key.chars().all(|c| c.is_ascii_lowercase() || c == '_'));
            let key = key.map(|key| format!(" ({key})")).unwrap_or_default();
            anyhow!("line {}{key}: {}", line + 1, hide_logins(error.message()))
        })
    }

    pub fn parse(text: &str) -> Result<Self> {
        let config = Self::parse_unchecked(text)?;
        if config.name.is_empty() || config.name.len() > 63 || config.name.chars().any(char::is_control) {
            bail!("name must have 1 to 63 printable bytes");
        }
        if config.domain.len() > 63 || config.domain.chars().any(char::is_control) {
            bail!("domain must have at most 63 printable bytes");
        }
        if config.light && config.storage {
            bail!(
                "a light member stores no data. Let this node leave the cluster, and join again with --light"
            );
        }
        if config.light && !config.hub.upstream.is_empty() {
            bail!("a light member cannot be a gateway; set hub.upstream on another node");
        }
        address::check(config.listen)?;
        for peer in &config.peers {
            let (host, _) = address::split_port(peer);
            let is_name =
                !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
            if !is_name && host.parse::<std::net::IpAddr>().is_err() {
                bail!("peers must have host names or IP addresses, with or without :PORT, not {peer:?}");
            }
        }
        config.mount.check()?;
        config.hub.check()?;
        config.copies.places(Path::new("/"))?;
        config.tuning.check()?;
        config.outage()?;
        config.down_out()?;
        config.scrub()?;
        config.backup()?;
        Ok(config)
    }

    /// How often to check all stored data.
    pub fn scrub(&self) -> Result<Option<Duration>> {
        span_or("scrub", &self.scrub, "off")
    }

    /// How long a managed cache is served without a majority.
    pub fn outage(&self) -> Result<Option<Duration>> {
        span_or("hub.outage", &self.hub.outage, "off")
    }

    /// How often to back up the metadata.
    pub fn backup(&self) -> Result<Option<Duration>> {
        span_or("backup", &self.backup, "off")
    }

    /// How long a storage node may be unreachable before others rebuild its shards.
    pub fn down_out(&self) -> Result<Option<Duration>> {
        span_or("down_out", &self.down_out, "never")
    }

    /// The directories that have a subdirectory with shards.
    pub fn disk_roots(&self, data: &DataDir) -> Vec<PathBuf> {
        if self.storage && self.disks.is_empty() { vec![data.path().into()] } else { self.shard_dirs(data) }
    }

    pub fn shard_dirs(&self, data: &DataDir) -> Vec<PathBuf> {
        match (self.storage, self.disks.is_empty()) {
            (false, _) => Vec::new(),
            (true, true) => vec![data.path().join("shards")],
            (true, false) => self.disks.iter().map(|d| data.path().join(d)).collect(),
        }
    }
}

/// Parses the value of a key; `None` if it is `never`.
fn span_or(key: &str, value: &str, never: &str) -> Result<Option<Duration>> {
    if value == never {
        return Ok(None);
    }
    units::parse_span(value).map(Some).map_err(|e| anyhow!("{key}: {e}, or {never}"))
}

/// Makes a path absolute, whether or not it exists.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("resolve {}", path.display()))
}

/// The default name of a node.
pub fn host_name() -> String {
    let uname = rustix::system::uname();
    let name = uname.nodename().to_string_lossy();
    let short: String = name.chars().filter(|c| !c.is_control()).take(63).collect();
    if short.is_empty() { "node".into() } else { short }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "name = \"a\"\nlisten = \"10.0.0.1:7946\"\n[mount]\npoint = \"/mnt/hf\"\n";

    #[test]
    fn what_is_left_out_has_its_default() {
        let config = Config::parse(GOOD).unwrap();
        assert_eq!(config.hub, HubConfig::default());
        assert!(config.storage && config.mount.allow_other);
        assert_eq!(config.log, LogConfig::default());
    }

    #[test]
    fn an_unknown_key_is_refused_with_its_line() {
        let text = GOOD.replace("[mount]", "lisetn = 3\n[mount]");
        let error = format!("{:#}", Config::parse(&text).unwrap_err());
        assert!(error.contains("lisetn") && error.contains("line 3"), "{error}");
        let error = format!("{:#}", Config::parse(&format!("{GOOD}fast = true\n")).unwrap_err());
        assert!(error.contains("fast") && error.contains("line 5"), "{error}");
    }

    #[test]
    fn what_cannot_be_is_refused() {
        for (from, to) in [
            ("10.0.0.1:7946", "0.0.0.0:7946"),
            ("10.0.0.1:7946", "[::]:7946"),
            ("10.0.0.1:7946", "[fe80::1]:7946"),
            ("10.0.0.1:7946", "10.0.0.1:0"),
            ("10.0.0.1:7946", "10.0.0.1:65535"),
            ("/mnt/hf", "mnt"),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nsubdir = \"a/../b\""),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nsquash = \"some\""),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nanon_uid = 4294967295"),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nusers = [\"1001\"]"),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nusers = [\"1:2:0\"]"),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nusers = [\"1:4294967290:6\"]"),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nusers = [\"1:5\", \"2:5\"]"),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\ngroups = [\"0:0:2000000\"]"),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nwrite_back = \"5\""),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nwrite_back = \"0s\""),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\nwrite_back = \"2h\""),
            ("\"/mnt/hf\"", "\"/mnt/hf\"\n[hub]\nlisten = \"10.0.0.1:8610\""),
            ("name = \"a\"", "name = \"\""),
            ("name = \"a\"", "name = \"a\"\ndown_out = \"soon\""),
        ] {
            assert!(Config::parse(&GOOD.replace(from, to)).is_err(), "{to}");
        }
    }

    #[test]
    fn files_that_stay_open_are_saved_unless_that_is_turned_off() {
        let with = |more: &str| Config::parse(&format!("{GOOD}{more}")).unwrap().mount.write_back().unwrap();
        assert_eq!(with(""), Some(Duration::from_secs(5)));
        assert_eq!(with("write_back = \"1m\""), Some(Duration::from_secs(60)));
        assert_eq!(with("write_back = \"off\""), None);
    }

    #[test]
    fn users_are_mapped_one_by_one_and_in_ranges() {
        let mount = "users = [\"1001:5001\", \"2000:7000:10\"]\nanon_uid = 99\nsquash = \"root\"\n";
        let config = Config::parse(&format!("{GOOD}{mount}")).unwrap();
        let ids = config.mount.ids().unwrap();
        assert_eq!((ids.users.stored(1001, 99), ids.users.stored(2009, 99)), (5001, 7009));
        assert_eq!((ids.users.shown(7009, 99), ids.users.stored(7009, 99)), (2009, 99));
        assert_eq!((ids.squash, ids.anon), (export::Squash::Root, Credentials { uid: 99, gid: 65_534 }));
        assert!(Config::parse(GOOD).unwrap().mount.ids().unwrap().is_plain());
    }

    #[test]
    fn every_key_is_explained() {
        fn names(prefix: &str, table: &toml::Table, out: &mut Vec<String>) {
            for (key, value) in table {
                match value {
                    toml::Value::Table(t) => names(&format!("{prefix}{key}."), t, out),
                    _ => out.push(format!("{prefix}{key}")),
                }
            }
        }
        let table: toml::Table =
            toml::from_str(&toml::to_string(&Config::parse(GOOD).unwrap()).unwrap()).unwrap();
        let mut there = Vec::new();
        names("", &table, &mut there);
        there.sort();
        let mut text: Vec<_> = keys::KEYS.iter().map(|(name, ..)| name.to_string()).collect();
        text.sort();
        assert_eq!(there, text);
    }
}
