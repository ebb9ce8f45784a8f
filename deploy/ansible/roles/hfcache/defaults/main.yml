# meta/argument_specs.yml describes these variables.
hfcache_state: present
hfcache_discard: false
hfcache_binary: ""
hfcache_group: hfcache
hfcache_cluster_version: unchanged

hfcache_mount: /hf
hfcache_listen: ""
hfcache_domain: ""
hfcache_light: false
hfcache_storage: true
hfcache_disks: []

hfcache_hub_listen: 127.0.0.1:8610
hfcache_hub_token: ""
hfcache_hub_upstream: ""
hfcache_hub_upstream_token: ""
hfcache_hub_intercept: false
hfcache_settings: {}

hfcache_managed: null
hfcache_shares: []
hfcache_quotas: []

hfcache_slurmd: false

hfcache_nightly_backup: ""
hfcache_nightly_import: []
