hfcache_program: "{{ '/usr/local/bin/hfcache' if hfcache_binary else 'hfcache' }}"
hfcache_data: /var/lib/hfcache

# The hosts that are no light members.
hfcache_replicas: >-
  {{ groups[hfcache_group]
     | zip(groups[hfcache_group] | map('extract', hostvars, 'hfcache_light') | map('default', false) | map('bool'))
     | rejectattr(1) | map('first') | list }}

# The hosts that are known to be nodes already, and the host that creates the cluster or lets others join.
hfcache_nodes: >-
  {{ hfcache_nodes_here + hfcache_outside.results | default([]) | selectattr('stat', 'defined')
     | selectattr('stat.exists') | map(attribute='item') | list }}
hfcache_nodes_here: >-
  {{ ansible_play_batch | map('extract', hostvars) | selectattr('hfcache_found.stat.exists')
     | map(attribute='inventory_hostname') | list }}
hfcache_entries: >-
  {{ (hfcache_nodes + hfcache_replicas | reject('in', ansible_play_batch) | list if hfcache_nodes else ansible_play_batch)
     | select('in', hfcache_replicas) | list }}
hfcache_first: "{{ hfcache_entries | first }}"

hfcache_options: >-
  {{ ['--no-run', '--data', hfcache_data, '--mount', hfcache_mount, '--name', inventory_hostname,
      '--domain', hfcache_domain]
     + (['--listen', hfcache_listen] if hfcache_listen else []) }}
hfcache_converts: "{{ hfcache_managed is not none and hfcache_managed | bool }}"
hfcache_mode: "{{ [] if hfcache_managed is none or hfcache_managed | bool else ['--unmanaged'] }}"
hfcache_kind: "{{ ['--light'] if hfcache_light | bool else [] if hfcache_storage | bool else ['--no-storage'] }}"

hfcache_toml:
  disks: "{{ hfcache_disks }}"
  mount.point: "{{ hfcache_mount }}"
  hub.listen: "{{ hfcache_hub_listen }}"
  hub.token: "{{ hfcache_hub_token }}"
  hub.upstream: "{{ hfcache_hub_upstream }}"
  hub.upstream_token: "{{ hfcache_hub_upstream_token }}"
# Whether the old or the new file has a token, or a password in an address. --diff would show both files.
hfcache_secret_line: '(token *= *[^ ][^"]|(upstream|proxy) *=.*@)'
hfcache_has_secrets: >-
  {{ hfcache_old_secrets.rc | default(1) == 0 or hfcache_composed.stdout | default('') is search(hfcache_secret_line) }}

hfcache_intercepts: "{{ hfcache_settings.get('hub.intercept', hfcache_hub_intercept) | bool }}"
# Directories for authorities on RHEL, SUSE and Debian, with the commands that read them.
hfcache_trust_stores:
  /etc/pki/ca-trust/source/anchors: update-ca-trust
  /etc/pki/trust/anchors: update-ca-certificates
  /usr/local/share/ca-certificates: update-ca-certificates --fresh

# Whether a running node uses an old program or old settings.
hfcache_outdated: >-
  {{ (hfcache_check.stdout | default('{}', true) | from_json).restart | default([]) | length > 0
     or (ansible_check_mode and hfcache_found.stat.exists
         and (hfcache_installed is changed or hfcache_configured is changed)) }}

# The host that removes a lost one.
hfcache_survivor: "{{ hfcache_replicas | reject('in', ansible_play_hosts_all) | first }}"

# Of the hosts that have the same setting for a nightly job, only the first one runs it. Light members come last.
hfcache_job_variable: hfcache_nightly_{{ hfcache_job }}
hfcache_job_setting: "{{ lookup('vars', hfcache_job_variable) }}"
hfcache_job_hosts: >-
  {{ (hfcache_replicas + groups[hfcache_group]) | map('extract', hostvars) | selectattr(hfcache_job_variable, 'defined')
     | selectattr(hfcache_job_variable, 'equalto', hostvars[inventory_hostname][hfcache_job_variable] | default(none))
     | map(attribute='inventory_hostname') | list }}
hfcache_job_runs_here: >-
  {{ hfcache_job_setting | length > 0
     and inventory_hostname == (hfcache_job_hosts + hfcache_replicas) | first }}
