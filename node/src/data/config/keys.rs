//! What `config show` says about each key.

/// Name, default (empty if the key is required) and meaning. A test compares them with the configuration.
#[rustfmt::skip]
pub const KEYS: &[(&str, &str, &str)] = &[
    ("name", "", "display name of this node; cannot be changed"),
    ("domain", "\"\"", "failure domain, such as a rack or room, whose nodes may fail together"),
    ("listen", "", "IP:PORT where other nodes reach this one: QUIC on UDP, bulk data on TCP, gossip on UDP PORT+1"),
    ("storage", "true", "whether this node stores data; false: mount only"),
    ("disks", "[] (DATA/shards)", "directories for stored data, one per disk; absolute or relative to DATA"),
    ("down_out", "10m",
        "when a storage node has been unreachable for this long, its data is rebuilt on other nodes (30s, 10m, 2h or \
         never); the leader's value applies, so use the same on all nodes"),
    ("scrub", "30d", "how often this node checks all its stored data for damage (12h, 30d or off); damaged data is rebuilt"),
    ("backup", "1h", "how often this node saves a backup of the metadata, if it stores data (10m, 1h, 1d or off)"),
    ("mount.point", "", "mount point on this node"),
    ("mount.allow_other", "true",
        "whether other users can access the mount; unless hfcache runs as root, this needs user_allow_other in \
         /etc/fuse.conf"),
    ("mount.read_only", "false", "whether to mount read-only on this node"),
    ("mount.atime", "relatime",
        "relatime: reading updates a file's atime once after each change and once a day; noatime: never"),
    ("mount.write_back", "5s",
        "changes to open files are saved and visible on other nodes within this time; off: only when the file is closed \
         or synced"),
    ("mount.small_files", "fast",
        "fast: in a directory that only this node uses, names and files up to 256 KiB are on other nodes shortly after \
         the call has returned (at most a second), unless a program calls fsync; safe: before it returns"),
    ("mount.subdir", "\"\" (the whole tree)", "directory of the tree to mount instead of its root; it must exist"),
    ("mount.squash", "none", "users to map to anon_uid and anon_gid: none, root or all"),
    ("mount.anon_uid", "65534", "user ID in the cluster for squashed users, and for IDs without a counterpart"),
    ("mount.anon_gid", "65534", "the same for groups"),
    ("mount.users", "[]", "users with different IDs here and in the cluster, as \"LOCAL:CLUSTER\" or \"LOCAL:CLUSTER:COUNT\""),
    ("mount.groups", "[]", "the same for groups"),
    ("hub.listen", "127.0.0.1:8610",
        "IP:PORT of the Hub endpoint, or off; an address that other machines can reach needs hub.token"),
    ("hub.socket", "hub.sock (in the data directory)",
        "Unix socket of the Hub endpoint, where users have their own permissions; only root can access the data \
         directory, so for other users choose a path such as /run/hfcache/hub.sock"),
    ("hub.token", "\"\" (none)", "token that clients must send to hub.listen (HF_TOKEN)"),
    ("hub.certificate", "\"\" (no encryption)",
        "PEM file with the certificate of hub.listen and those that confirm it; read again when it changes"),
    ("hub.key", "\"\" (none)", "PEM file with the private key of hub.certificate"),
    ("hub.url", "\"\" (the address of hub.listen)",
        "URL of the endpoint that `hfcache env --endpoint` prints, such as https://NAME:8610 if the certificate has a \
         name instead of an address, or if a proxy passes on a name"),
    ("hub.upstream", "\"\" (none)",
        "another Hub, such as https://huggingface.co, from which this node downloads for the whole cluster what is \
         missing"),
    ("hub.upstream_token", "\"\" (none)",
        "token for hub.upstream; everybody in the cluster can then read what it gives access to"),
    ("hub.proxy", "\"\" (HTTPS_PROXY and similar variables)",
        "proxy for hub.upstream, such as http://proxy:3128 or socks5://proxy:1080"),
    ("hub.ca", "\"\" (those of the system)", "PEM file with certificates to trust for hub.upstream"),
    ("hub.recheck", "10m", "how long a branch is valid before it is checked in hub.upstream again"),
    ("hub.allow", "[] (all)",
        "repositories that this node may download from hub.upstream, such as \"org/*\" or \"datasets/org/*\""),
    ("hub.deny", "[]", "repositories that it may not download"),
    ("hub.licenses", "[] (all)",
        "licenses of repositories that it may download, as in their model cards, such as \"apache-2.0\""),
    ("hub.deny_files", "[]", "files that it may not download, such as \"*.pkl\", which can contain programs"),
    ("hub.contact", "\"\" (the administrators of this cluster)", "whom users should ask about a download that is not allowed"),
    ("hub.bundle_keys", "[]",
        "public keys from `hfcache bundle keygen`; `hfcache bundle import` accepts bundles that are signed by one of \
         them"),
    ("log.level", "info", "error, warn, info, debug, trace, or a filter such as info,hfcache_raft=debug"),
    ("log.format", "text", "text or json, on stderr"),
];
