requires_ansible: ">=2.12.0"
