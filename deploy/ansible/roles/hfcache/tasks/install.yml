- name: Install the program
  ansible.builtin.copy:
    src: "{{ hfcache_binary }}"
    dest: "{{ hfcache_program }}"
    mode: "755"
  when: hfcache_binary | length > 0
  register: hfcache_installed

# They come from the program, so they only change with it.
- name: Install the manual pages and the completions for bash
  ansible.builtin.shell: |
    set -e
    umask 022
    {{ hfcache_program }} man /usr/local/share/man/man1
    mkdir -p /usr/local/share/bash-completion/completions
    {{ hfcache_program }} completions bash >/usr/local/share/bash-completion/completions/hfcache
  when: hfcache_binary | length > 0
  changed_when: false

- name: Install the service
  ansible.builtin.copy:
    src: hfcache.service
    dest: /etc/systemd/system/hfcache.service
    mode: "644"
  when: hfcache_binary | length > 0
  register: hfcache_unit

- name: Keep needrestart from restarting the node
  ansible.builtin.copy:
    src: hfcache.conf
    dest: /etc/needrestart/conf.d/
    mode: "644"
  when: hfcache_binary | length > 0

- name: Let the machine suspend while programs wait in the mount
  ansible.builtin.copy:
    src: hfcache-sleep
    dest: /usr/lib/systemd/system-sleep/
    mode: "755"
  when: hfcache_binary | length > 0

- name: Create a directory for the settings of slurmd
  ansible.builtin.file:
    path: /etc/systemd/system/slurmd.service.d
    state: directory
    mode: "755"
  when: hfcache_slurmd | bool

- name: Start slurmd after the cache is mounted
  ansible.builtin.copy:
    src: slurmd.conf
    dest: /etc/systemd/system/slurmd.service.d/hfcache.conf
    mode: "644"
  when: hfcache_slurmd | bool
  register: hfcache_slurmd_unit

- name: Load the changed units
  ansible.builtin.systemd:
    daemon_reload: true
  when: hfcache_unit is changed or hfcache_slurmd_unit is changed
