- name: Move the data to other nodes and leave the cluster
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", node, leave, --data, "{{ hfcache_data }}"]
    removes: "{{ hfcache_data }}/format"
    creates: "{{ hfcache_data }}/left"
  when: not hfcache_discard | bool

- name: Give back the names of the Hub
  ansible.builtin.import_tasks: intercept.yml
  vars:
    hfcache_answers: false

- name: Stop the nightly jobs
  ansible.builtin.shell:
    cmd: systemctl stop 'hfcache-backup.*' 'hfcache-import.*' && systemctl reset-failed 'hfcache-*'
    removes: /etc/systemd/system/hfcache-*.timer

- name: Stop the node
  ansible.builtin.systemd:
    name: hfcache
    state: stopped
    enabled: false
  register: hfcache_stopped
  failed_when: hfcache_stopped is failed and 'Could not find' not in hfcache_stopped.msg

# Disks with relative paths are in the data directory.
- name: Resolve the directories to delete
  ansible.builtin.command:
    argv: >-
      {{ ['realpath', '--canonicalize-missing', '--', hfcache_data, hfcache_mount]
         + hfcache_disks | select('match', '/') | map('regex_replace', '$', '/shards') | list }}
  register: hfcache_resolved
  changed_when: false
  check_mode: false

- name: List the mounts
  ansible.builtin.command:
    argv: [findmnt, --list, --json, --output, TARGET]
  register: hfcache_mounts
  changed_when: false
  check_mode: false

# A node that was started without the service still has its mount. Deleting through it would empty the cache on all nodes.
# The data directory itself may be the mount point of a disk.
- name: Check that nothing is mounted in these directories
  ansible.builtin.assert:
    that: hfcache_in_the_way | length == 0
    quiet: true
    fail_msg: >-
      Nothing was deleted, because this is still mounted: {{ hfcache_in_the_way | join(', ') }}.
      Stop the node that uses it, or unmount it, and run the playbook again.
  vars:
    hfcache_pattern: "({{ hfcache_resolved.stdout_lines | map('regex_escape') | join('|') }})(/|$)"
    hfcache_in_the_way: >-
      {{ (hfcache_mounts.stdout | from_json).filesystems | map(attribute='target') | select('match', hfcache_pattern)
         | reject('equalto', hfcache_resolved.stdout_lines[0]) | list }}
  # With --check, the node was not stopped.
  when: not ansible_check_mode

- name: Delete what the node has created in its data directory
  ansible.builtin.command:
    argv: [env, -C, "{{ hfcache_data }}", find, ., -xdev, -regextype, posix-extended, -regex, "{{ hfcache_pattern }}", -print, -delete]
    removes: "{{ hfcache_data }}/*"
  register: hfcache_deleted
  changed_when: hfcache_deleted.stdout is match('[.]/')
  vars:
    hfcache_pattern: "[.]/({{ hfcache_names.split() | map('replace', '.', '[.]') | map('regex_replace', '-$', '-[0-9]+') | join('|') }})([.]tmp)?(/.*)?"
    hfcache_names: >-
      admin.sock backups disk-mounts.json disks.json drained-disks.json first-directories first-managed
      first-token.json first-trash format hfcache.toml hold hot hub.sock identity last-majority left lock
      members.json mount.lock mount.sock notes notes.next raft raft-count ran read.sock root-secret
      scrub.json superseded.json intercept-authority.crt intercept-secret.pem copy-mounts.json last-failure last-known.json last-members.json raft.damaged
      usage.json endpoint.sock journal raft.before-generation- recovery.json used-tokens.json
      hfcache-disk.json shards tmp {{ hfcache_disks | reject('match', '/') | join(' ') }}

- name: Delete the data on the disks
  ansible.builtin.command:
    argv: [find, "{{ item }}", -xdev, -delete]
    removes: "{{ item }}"
  loop: "{{ hfcache_resolved.stdout_lines[2:] }}"

# A directory with the name tmp may have files of others.
- name: Delete what marks the disks as this node's
  ansible.builtin.command:
    argv: [env, -C, "{{ item }}", find, ., -xdev, -maxdepth, "2", (, -path, ./hfcache-disk.json, -o, -path, ./tmp/probe,
           -o, -path, ./tmp, -type, d, -empty, ), -delete]
    removes: "{{ item }}/hfcache-disk.json"
  loop: "{{ hfcache_disks | select('match', '/') | list }}"

# A node that leaves does this itself.
- name: Make the mount point deletable
  ansible.builtin.command:
    argv: [chattr, -i, "{{ hfcache_mount }}"]
    removes: "{{ hfcache_mount }}"
  changed_when: false
  failed_when: false

- name: Delete the empty mount point
  ansible.builtin.command:
    argv: [rmdir, "{{ hfcache_resolved.stdout_lines[1] }}"]
    removes: "{{ hfcache_mount }}"

- name: Delete the manual pages
  ansible.builtin.command:
    argv: [find, /usr/local/share/man/man1, -name, "hfcache*.1", -delete]
    removes: /usr/local/share/man/man1/hfcache*.1

- name: Delete the program, the units and their settings
  ansible.builtin.command:
    argv: "{{ ['rm', '--force', '--verbose'] + hfcache_files + (hfcache_in_packages if hfcache_binary else []) }}"
  register: hfcache_removed
  changed_when: hfcache_removed.stdout | length > 0
  vars:
    hfcache_files:
      - /usr/local/bin/hfcache
      - /usr/local/share/bash-completion/completions/hfcache
      - /etc/hfcache/nightly-backup
      - /etc/hfcache/nightly-import
      - /etc/systemd/system/hfcache.service
      - /etc/systemd/system/hfcache-backup.service
      - /etc/systemd/system/hfcache-backup.timer
      - /etc/systemd/system/hfcache-import.service
      - /etc/systemd/system/hfcache-import.timer
      - /etc/systemd/system/slurmd.service.d/hfcache.conf
    hfcache_in_packages: [/etc/needrestart/conf.d/hfcache.conf, /usr/lib/systemd/system-sleep/hfcache-sleep]

- name: Delete the directory of the settings, unless it has a token or other files
  ansible.builtin.command:
    argv: [find, /etc/hfcache, -maxdepth, "0", -empty, -print, -delete]
    removes: /etc/hfcache
  register: hfcache_emptied
  changed_when: hfcache_emptied.stdout == '/etc/hfcache'
