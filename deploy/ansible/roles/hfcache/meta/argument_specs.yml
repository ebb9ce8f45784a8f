argument_specs:
  main:
    short_description: A node of an hfcache cluster
    options:
      hfcache_state:
        description: present, or absent to move the node's data away and remove everything.
        choices: [present, absent]
        default: present
      hfcache_discard:
        description: Whether to delete nodes without moving their data away. Only to remove a whole cluster with all files.
        type: bool
        default: false
      hfcache_binary:
        description: The program hfcache, as a file on the control machine. Leave it empty if a package or image contains it.
        type: path
        default: ""
      hfcache_group:
        description: Inventory group with all nodes of the cluster.
        default: hfcache
      hfcache_mount:
        description: Mount point of the cache.
        type: path
        default: /hf
      hfcache_listen:
        description: >-
          Where other nodes reach this one: an address, host name, interface or subnet, with or without :PORT.
          Needed if the host is on several networks.
        default: ""
      hfcache_domain:
        description: Failure domain, such as a rack or room. Only used when the node joins.
        default: ""
      hfcache_light:
        description: >-
          Whether the node is a light member, which has neither data nor a replica of the metadata. Recommended for compute nodes.
          Set it in the inventory. It also converts a node that stores no data, but never converts one back.
        type: bool
        default: false
      hfcache_storage:
        description: Whether the node stores data. If false, it only has a replica of the metadata. Only used when the node joins.
        type: bool
        default: true
      hfcache_disks:
        description: Directories for stored data, one per disk. If empty, data is in /var/lib/hfcache.
        type: list
        elements: path
        default: []
      hfcache_hub_listen:
        description: IP:PORT of the Hub endpoint, or off.
        default: 127.0.0.1:8610
      hfcache_hub_token:
        description: Token that clients must send to the Hub endpoint. Needed if other machines can reach it.
        no_log: true
        default: ""
      hfcache_hub_upstream:
        description: Another Hub, such as https://huggingface.co, from which this node downloads for the whole cluster.
        default: ""
      hfcache_hub_upstream_token:
        description: Token for hfcache_hub_upstream.
        no_log: true
        default: ""
      hfcache_hub_intercept:
        description: Answer for huggingface.co and hf.co. Changes /etc/hosts and the trust store; false undoes that.
        type: bool
        default: false
      hfcache_settings:
        description: Other keys of hfcache.toml with their values, as shown by `hfcache config show`.
        type: dict
        default: {}
      hfcache_cluster_version:
        description: With hold, an upgrade can be taken back until a run with release. See `hfcache node hold`.
        choices: [hold, release, unchanged]
        default: unchanged
      hfcache_managed:
        description: >-
          Without a value, a new cluster is managed, and an existing one stays as it is. true also converts an existing
          cluster. false creates a plain shared directory, but converts nothing back.
        type: bool
        default: null
      hfcache_shares:
        description: Directories of the cache that all users, or the members of a group, can read and change.
        type: list
        elements: dict
        default: []
        options:
          path:
            description: Directory in the mount; created if missing.
            type: path
            required: true
          group:
            description: Share it only with this group.
      hfcache_quotas:
        description: Limits for directories, users or groups. Each has one of path, user and group.
        type: list
        elements: dict
        default: []
        options:
          path:
            description: Directory in the mount.
            type: path
          user:
            description: User name or ID.
          group:
            description: Group name or ID.
          bytes:
            description: Maximum size, such as 10TiB; or none.
            required: true
      hfcache_slurmd:
        description: Whether slurmd starts after the cache is mounted.
        type: bool
        default: false
      hfcache_nightly_backup:
        description: >-
          Directory outside of the cluster for a backup every night. Options of `hfcache bundle create` may follow.
          Of the hosts that have the same value, the first storage node makes the backup.
        default: ""
      hfcache_nightly_import:
        description: >-
          Trees to import every night, each with its options for `hfcache import`, such as "/lustre/models --in-place".
          Of the hosts that have the same value, the first storage node imports them.
        type: list
        elements: str
        default: []
