# Installs a new version on one node after the other. If a node fails, the others keep the old version.
# Only the previous release can be upgraded like this. docs/ansible.md says what to do for an older one.
- name: Upgrade one node at a time
  hosts: "{{ hfcache_group | default('hfcache') }}"
  serial: 1
  gather_facts: false
  roles:
    - role: hfcache
  tasks:
    - name: Restart the node if needed
      ansible.builtin.import_role:
        name: hfcache
        tasks_from: restart
