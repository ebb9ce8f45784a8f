galaxy_info:
  author: The hfcache authors
  description: A node of an hfcache cluster
  license: Apache-2.0
  min_ansible_version: "2.12"
  platforms:
    - name: Debian
      versions: [all]
    - name: EL
      versions: [all]
dependencies: []
