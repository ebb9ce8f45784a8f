- name: Look whether the settings have secrets
  ansible.builtin.command:
    argv: [grep, -Eqs, "{{ hfcache_secret_line }}", "{{ hfcache_data }}/hfcache.toml"]
  register: hfcache_old_secrets
  changed_when: false
  failed_when: false
  check_mode: false
  tags: hfcache_configure

- name: Compose the settings
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", config, set, --stdin, --dry-run, --data, "{{ hfcache_data }}"]
    stdin: |
      {% for key, value in (hfcache_toml | combine({'light': true} if hfcache_light | bool else {}, hfcache_settings)).items() %}
      {{ key }}={{ value | to_json }}
      {% endfor %}
      hub.intercept={{ hfcache_intercepts | bool | to_json }}
  register: hfcache_composed
  changed_when: false
  check_mode: false
  failed_when: false
  when: hfcache_found.stat.exists or not ansible_check_mode
  # The file can have tokens and passwords, also some that the inventory does not know.
  no_log: true
  tags: hfcache_configure

- name: Show what is wrong with the settings
  ansible.builtin.fail:
    msg: "{{ hfcache_composed.stderr | default(hfcache_composed.msg, true) }}"
  when: hfcache_composed.rc | default(0) != 0
  tags: hfcache_configure

- name: Change the settings
  ansible.builtin.copy:
    content: "{{ hfcache_composed.stdout }}\n"
    dest: "{{ hfcache_data }}/hfcache.toml"
    mode: "644"
  when: hfcache_composed is not skipped
  register: hfcache_configured
  no_log: "{{ hfcache_has_secrets | bool }}"
  tags: hfcache_configure

- name: Start the node
  ansible.builtin.systemd:
    name: hfcache
    state: started
    enabled: true
  when: hfcache_found.stat.exists or not ansible_check_mode
  register: hfcache_started
  tags: hfcache_run

# The service also starts without its cluster, so that a boot can end.
- name: Wait until the mount works
  ansible.builtin.command:
    argv: ["{{ hfcache_program }}", status, --nhc, --data, "{{ hfcache_data }}"]
  register: hfcache_mounted
  until: hfcache_mounted is succeeded
  retries: 120
  delay: 5
  when: hfcache_started is changed and not ansible_check_mode
  changed_when: false
  tags: hfcache_run
