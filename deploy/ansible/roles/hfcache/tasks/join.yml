# With --limit, the run may only have new hosts.
- name: Look for a node outside of this run
  ansible.builtin.stat:
    path: "{{ hostvars[item].hfcache_data | default(hfcache_data) }}/format"
  loop: "{{ hfcache_replicas | difference(ansible_play_batch) | sort }}"
  delegate_to: "{{ item }}"
  when: hfcache_nodes_here | length == 0
  ignore_unreachable: true
  run_once: true
  register: hfcache_outside
  tags: always

- name: Check that no cluster is overlooked
  ansible.builtin.assert:
    that: groups[hfcache_group] | difference(ansible_play_batch) | length == 0
    quiet: true
    fail_msg: >-
      No host that this run can reach is a node yet. To create a cluster, all hosts of the group {{ hfcache_group }} must be
      included and reachable, because one of them may belong to an existing cluster.
  when: hfcache_nodes | length == 0
  run_once: true
  tags: hfcache_run

- name: Check that there is a node to join
  ansible.builtin.assert:
    that: hfcache_entries | length > 0
    quiet: true
    fail_msg: A cluster cannot consist of light members. Set hfcache_light only for compute nodes, and include a storage node.
  run_once: true
  tags: hfcache_run

- name: Create the cluster
  ansible.builtin.command:
    argv: "{{ [hfcache_program, 'node', 'init'] + hfcache_mode + hfcache_options }}"
    creates: "{{ hfcache_data }}/format"
  when: inventory_hostname == hfcache_first and hfcache_nodes | length == 0
  # The output contains a join token.
  no_log: true
  register: hfcache_created
  failed_when: false
  tags: hfcache_run

- name: Show why the cluster was not created
  ansible.builtin.fail:
    msg: "{{ hfcache_created.stderr | default(hfcache_created.msg, true) }}"
  when: hfcache_created.rc | default(0) != 0
  tags: hfcache_run

- name: Start the nodes that others can join
  ansible.builtin.include_tasks: start.yml
  when: hfcache_found.stat.exists or inventory_hostname == hfcache_first
  tags: [hfcache_configure, hfcache_run]

- name: Create a join token
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", token, create, --ttl, 1h, --uses, "{{ hfcache_new | length }}"]
  vars:
    hfcache_new: "{{ ansible_play_batch | difference(hfcache_nodes + [hfcache_first]) }}"
  when: hfcache_new | length > 0
  delegate_to: "{{ hfcache_first }}"
  run_once: true
  register: hfcache_token
  changed_when: false
  failed_when: false
  no_log: true
  tags: hfcache_run

- name: Show why there is no token
  ansible.builtin.fail:
    msg: "{{ hfcache_first }}: {{ hfcache_token.stderr | default(hfcache_token.msg, true) }}"
  when: hfcache_token.rc | default(0) != 0
  tags: hfcache_run

- name: Join the cluster
  ansible.builtin.command:
    argv: "{{ [hfcache_program, 'node', 'join', '-'] + hfcache_options + hfcache_kind }}"
    stdin: "{{ hfcache_token.stdout | default('') }}"
    creates: "{{ hfcache_data }}/format"
  when: inventory_hostname != hfcache_first
  tags: hfcache_run

- name: Start the new nodes
  ansible.builtin.include_tasks: start.yml
  when: not hfcache_found.stat.exists and inventory_hostname != hfcache_first
  tags: [hfcache_configure, hfcache_run]

- name: Ask the node whether it uses the installed program and settings
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", config, check, --json, --data, "{{ hfcache_data }}"]
  register: hfcache_check
  changed_when: false
  failed_when: "'restart' not in hfcache_check.stdout"
  check_mode: false
  when: hfcache_found.stat.exists
  tags: hfcache_run
