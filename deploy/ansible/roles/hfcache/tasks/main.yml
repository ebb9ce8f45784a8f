- name: Look for a node on this host
  ansible.builtin.stat:
    path: "{{ hfcache_data }}/format"
  register: hfcache_found
  tags: always

- name: Install the program
  ansible.builtin.import_tasks: install.yml
  when: hfcache_state == 'present'
  tags: hfcache_install

- name: Hold the cluster version
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", node, hold, --data, "{{ hfcache_data }}"]
    creates: "{{ hfcache_data }}/hold"
  when: hfcache_cluster_version == 'hold' and hfcache_state == 'present' and hfcache_found.stat.exists
  tags: hfcache_install

- name: Release the cluster version
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", node, hold, --release, --data, "{{ hfcache_data }}"]
    removes: "{{ hfcache_data }}/hold"
  when: hfcache_cluster_version == 'release' and hfcache_state == 'present'
  tags: hfcache_install

- name: Create or join the cluster
  ansible.builtin.import_tasks: join.yml
  when: hfcache_state == 'present'

# A node with new settings only answers after its restart.
- name: Set up the names of the Hub
  ansible.builtin.import_tasks: intercept.yml
  vars:
    hfcache_answers: "{{ hfcache_intercepts }}"
  when: hfcache_state == 'present' and not (hfcache_intercepts | bool and hfcache_outdated | bool)
  tags: hfcache_run

- name: Share directories and set quotas
  ansible.builtin.include_tasks:
    file: cluster.yml
    apply:
      run_once: true
      delegate_to: "{{ hfcache_first }}"
      tags: hfcache_configure
  when:
    - hfcache_state == 'present'
    - hfcache_converts | bool or (hfcache_shares + hfcache_quotas) | length > 0
    - hfcache_found.stat.exists or not ansible_check_mode
  tags: hfcache_configure

- name: Set up the nightly jobs
  ansible.builtin.include_tasks:
    file: nightly.yml
    apply:
      tags: hfcache_configure
  loop: [backup, import]
  loop_control:
    loop_var: hfcache_job
  when: hfcache_state == 'present'
  tags: hfcache_configure

- name: Remove the node
  ansible.builtin.include_tasks: absent.yml
  when: hfcache_state == 'absent'
