# Restarts a node that uses an old program or old settings. For plays with `serial: 1`.
- name: Restart the node
  when: hfcache_outdated | bool
  block:
    - name: Wait until the cluster is healthy
      ansible.builtin.command: &healthy
        argv: ["{{ hfcache_program }}", status, --wait, 10m, --data, "{{ hfcache_data }}"]
      changed_when: false

    - name: Restart the node
      ansible.builtin.systemd:
        name: hfcache
        state: restarted

    - name: Wait until the cluster is healthy again
      ansible.builtin.command: *healthy
      changed_when: false

    - name: Set up the names of the Hub
      ansible.builtin.import_tasks: intercept.yml
      vars:
        hfcache_answers: true
      when: hfcache_intercepts | bool
