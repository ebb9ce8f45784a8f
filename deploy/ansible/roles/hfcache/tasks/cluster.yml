# Settings of the whole cluster, made on one node.
- name: Check whether the cache is managed
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", managed, status, --json]
  register: hfcache_management
  when: hfcache_converts | bool
  changed_when: false
  check_mode: false

- name: Let the cluster manage the cache
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", managed, "on"]
    removes: "{{ hfcache_data }}/format"
  when: hfcache_converts | bool and not (hfcache_management.stdout | from_json).managed
  changed_when: true

- name: List shared directories
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", share, ls, --json]
  register: hfcache_shared
  changed_when: false
  check_mode: false

- name: Create the directories to share
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: directory
  loop: "{{ hfcache_shares }}"

- name: Share directories
  ansible.builtin.command:
    argv: "{{ [hfcache_program, 'share', 'set', item.path] + (['--group', item.group] if item.group is defined else []) }}"
    # Always exists. Without this, Ansible would skip the task with --check.
    removes: "{{ hfcache_data }}/format"
  loop: "{{ hfcache_shares }}"
  when: item.path not in hfcache_shared.stdout | from_json | map(attribute='path')
  changed_when: true

- name: Set quotas
  ansible.builtin.command:
    argv: >-
      {{ [hfcache_program, 'quota', 'set', '--json', '--bytes', item.bytes]
         + (['--dry-run'] if ansible_check_mode else []) + hfcache_target }}
  vars:
    hfcache_target: >-
      {{ [item.path] if item.path is defined else ['--uid', item.user] if item.user is defined else ['--gid', item.group] }}
  loop: "{{ hfcache_quotas }}"
  register: hfcache_quota
  check_mode: false
  # With --check, directories that would be created do not exist.
  failed_when: hfcache_quota.rc != 0 and not (ansible_check_mode and 'does not exist' in hfcache_quota.stderr)
  changed_when: hfcache_quota.rc != 0 or (hfcache_quota.stdout | from_json).changed
