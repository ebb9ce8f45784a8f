# With hfcache_answers, the host trusts its node, and finds it under the names of the Hub. Without, this is undone.
- name: Find the trust store
  ansible.builtin.command:
    argv: "{{ ['ls', '-dU'] + hfcache_trust_stores | list }}"
  register: hfcache_anchors
  changed_when: false
  failed_when: false
  check_mode: false

- name: Check that there is a trust store
  ansible.builtin.assert:
    that: hfcache_anchors.stdout_lines | length > 0
    quiet: true
    fail_msg: hfcache_hub_intercept needs the package ca-certificates.
  when: hfcache_answers | bool

# It has none if the certificate comes from the site.
- name: Look for the authority of the node
  ansible.builtin.stat:
    path: "{{ hfcache_data }}/intercept-authority.crt"
  register: hfcache_authority
  when: hfcache_answers | bool

- name: Add the authority
  ansible.builtin.copy:
    src: "{{ hfcache_authority.stat.path }}"
    remote_src: true
    dest: "{{ hfcache_anchors.stdout_lines[0] }}/hfcache.crt"
    mode: "644"
  register: hfcache_trusted
  when: hfcache_answers | bool and hfcache_authority.stat.exists

- name: Remove the authority
  ansible.builtin.file:
    path: "{{ hfcache_anchors.stdout_lines[0] }}/hfcache.crt"
    state: absent
  register: hfcache_distrusted
  when: hfcache_trusted is skipped and hfcache_anchors.stdout_lines | length > 0

- name: Update the trust store
  ansible.builtin.command:
    cmd: "{{ hfcache_trust_stores[hfcache_anchors.stdout_lines[0]] }}"
    # Always exists. Without this, Ansible would skip the task with --check.
    removes: "{{ hfcache_anchors.stdout_lines[0] }}"
  when: hfcache_trusted is changed or hfcache_distrusted is changed
  changed_when: true

- name: Add or remove the names in the hosts file
  ansible.builtin.lineinfile:
    path: /etc/hosts
    regexp: '^\s*127\.0\.4\.43\s'
    line: 127.0.4.43 huggingface.co hf.co
    state: "{{ 'present' if hfcache_answers | bool else 'absent' }}"
    # In a container, the file is a mount, and cannot be replaced.
    unsafe_writes: true
