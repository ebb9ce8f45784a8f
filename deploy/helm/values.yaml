# docs/kubernetes.md and docs/kubernetes-operations.md explain how to use these.

image:
  # With a private registry: registry.example.org/hfcache
  repository: localhost/hfcache
  # Empty: the version of the chart
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets for the registry
  pullSecrets: []

# Which namespaces may use what. Without a rule, nobody may use anything.
rules: []
#  - namespaces: ["team-*"]
#    repos: ["org/*"]                 # as volumes and by name, if all users of the cluster may read them
#    private: []                      # also those that are private or gated
#    read: [/data]                    # directories of the tree; / and /hub have all private repositories, too
#    write: ["/teams/{namespace}"]

# The storage nodes download what is missing from this Hub.
gateway:
  url: ""
  # The storage nodes that can reach it. Empty: all
  nodes: []
  proxy: ""
  # A Secret whose key HF_TOKEN is the cluster's token for that Hub
  tokenSecret: ""
  # A ConfigMap whose key ca.crt has more certificate authorities
  caConfigMap: ""

bundles:
  # The public keys whose bundles may be imported
  keys: []
  # Each becomes a Job. The claims must be in the namespace of the release.
  imports: []
  #  - { claim: usb, path: models, unsigned: false, updateRefs: false, public: false }

# Local copies on each machine, as in docs/copies.md
copies:
  # Directories that exist on every machine, as PATH or PATH:SIZE. Empty: in `directory`
  dirs: []
  size: ""
  # Empty: 10%, or 20% without `dirs`, because the kubelet evicts pods when less than 15% of its disk is free
  keepFree: ""

# Any other keys of `hfcache config show`, such as hub.recheck: 1h
settings: {}

# On the machines with the label hfcache/storage=true
storage:
  # Directories for stored data, one for each disk. They must be empty at first. Empty: in `directory`
  # Before you take one out, see "Disks" in docs/kubernetes-operations.md.
  disks: []
  # The label of a machine that names its rack or room. It is read when the machine joins.
  domainLabel: topology.kubernetes.io/zone
  # Restarts nodes even if the cluster cannot spare them. Only for a change without which it cannot recover.
  forceRollout: false
  # The keys of the taints of these machines. Helm finds them by itself, but `helm template` cannot.
  taints: []
  # A limit for memory is not advisable: programs wait whenever the node is killed.
  resources:
    requests: { cpu: 100m, memory: 1Gi }

# On all other machines
light:
  nodeSelector: {}
  # How many are upgraded at a time
  maxSurge: 10%
  # The most that a light member takes, on a machine of any size
  resources:
    requests: { cpu: 10m, memory: 1Gi }

keeper:
  # How long programs wait for a node that does not run. Then they get errors, and their containers must restart.
  patience: 10m

metrics:
  # Serves them to everybody who can reach the machine.
  enabled: false
  # For the Prometheus operator
  podMonitor: false

# All are ports of the machines. Gossip uses the one after `node`.
ports:
  # 0: the one that the cluster has, or 8613 for a new one
  node: 0
  endpoint: 8611
  metrics: 8612

# Where each machine keeps its data. Uninstalling leaves it there.
directory: /var/lib/hfcache-kubernetes
kubelet: /var/lib/kubelet
# The kubelet's podLogsDir. Its names tell the namespaces of the Service's clients.
podLogs: /var/log/pods

# If hfcache already runs on the machines, under systemd: installs only the plugin for volumes.
hostService:
  enabled: false
  data: /var/lib/hfcache
  # The machines that have it
  nodeSelector: {}

# Empty: a class of the chart that preempts no job. See "Priority" in docs/kubernetes-operations.md.
priorityClassName: ""
tolerations:
  - operator: Exists
