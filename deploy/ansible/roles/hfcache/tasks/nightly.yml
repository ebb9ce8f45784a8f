# Turns the job hfcache_job, which is backup or import, on or off.
- name: Turn off the nightly {{ hfcache_job }}
  ansible.builtin.file:
    path: /etc/hfcache/nightly-{{ hfcache_job }}
    state: absent
  when: not hfcache_job_runs_here | bool

- name: Turn on the nightly {{ hfcache_job }}
  when: hfcache_job_runs_here | bool
  block:
    - name: Create the directory of the setting
      ansible.builtin.file:
        path: /etc/hfcache
        state: directory
        mode: "755"

    - name: Write the setting
      ansible.builtin.copy:
        content: "{{ [hfcache_job_setting] | flatten | join('\n') }}\n"
        dest: /etc/hfcache/nightly-{{ hfcache_job }}
        mode: "644"

    - name: Install the timer and its service
      ansible.builtin.copy:
        src: hfcache-{{ hfcache_job }}.{{ item }}
        dest: /etc/systemd/system/
        mode: "644"
      loop: [service, timer]
      when: hfcache_binary | length > 0
      register: hfcache_job_units

    - name: Start the timer
      ansible.builtin.systemd:
        name: hfcache-{{ hfcache_job }}.timer
        state: started
        daemon_reload: "{{ hfcache_job_units is changed }}"
      # With --check, the units were not installed.
      when: not (ansible_check_mode and hfcache_job_units is changed)
