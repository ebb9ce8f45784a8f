#!/bin/bash
# A real Kubernetes for tests, on one machine, without a Docker engine. Needs root and cgroup v1.
#
#   kubernetes.sh install DIR              install the programs (Debian's and conda-forge's packages)
#   kubernetes.sh up      DIR NODES        start a new, empty cluster with at most 9 nodes
#   kubernetes.sh run     DIR COMMAND...   run kubectl, helm or anything else beside the control plane
#   kubernetes.sh node    DIR N COMMAND... run a command on machine N
#   kubernetes.sh image   DIR NAME FOLDER  make the image localhost/NAME:1 of a folder, and give it to all machines
#   kubernetes.sh load    DIR ARCHIVE      give an image to all machines
#   kubernetes.sh add     DIR N            start a new machine, with all these images
#   kubernetes.sh lose    DIR N            switch a machine off, and delete its disk
#   kubernetes.sh down    DIR              stop everything and delete the state; logs and programs stay
#
# Commands start in /, so give them absolute paths. Always end with `down`, also after a failure: it removes the cgroups.
#
# What keeps it away from the machine:
# - Network: namespaces without a default route and without a link to the outside.
# - Files: everything is read-only but DIR and /dev. Each node has its own /var/lib, /var/log, /mnt, /run and /tmp.
# - Settings: /sys and /proc/sys are read-only (but for net/, which belongs to the namespace). The kubelet
#   insists on six values there, even with the gate KubeletInUserNamespace, so it is shown plain files that have them.
# - Cgroups: a subtree below the caller's own, which the nodes see as the root. The caller's limits still apply.
# - Processes: one PID namespace. `down` kills its first process, by id, and the kernel ends the others.
# This guards against accidents only: a privileged pod is root of the machine.
# shellcheck disable=SC2016
set -euo pipefail

die() { echo "kubernetes.sh: $*" >&2; exit 1; }
[ $# -ge 2 ] || die "usage: kubernetes.sh VERB DIR ..."
verb=$1
dir=$(realpath -m "$2")
shift 2
self=$(realpath "$0")
state=$dir/state
logs=$dir/logs
case $dir/ in // | /var/lib/* | /var/log/* | /mnt/* | /run/* | /tmp/*) die "the nodes hide $dir; choose another folder" ;; esac
clean=(env -i "PATH=$dir/env/bin:/usr/sbin:/usr/bin:/sbin:/bin" "HOME=$state/home" "KUBECONFIG=$state/kubeconfig")

await() { # SECONDS WHAT COMMAND...
    local end=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || die "gave up waiting for $what; see $logs, then run down"
        sleep 1
    done
}
start() { local name=$1; shift; "$@" >"$logs/$name.log" 2>&1 </dev/null & }
stay() { while :; do sleep 3600 & wait $! || :; done; } # as process 1, this also collects orphans
born() { sed 's/.*) //' "/proc/$1/stat" 2>/dev/null | cut -d' ' -f20; }
first_process() { # the start time tells our process from a later one with the same id
    local pid time
    [ -f "$state/pid" ] && read -r pid time <"$state/pid" && [ "$(born "$pid")" = "$time" ] && echo "$pid"
}
inside() {
    local pid
    pid=$(first_process) || die "no cluster runs in $dir"
    nsenter -t "$pid" -m -n -p -u -i "${clean[@]}" "$@"
}
on_node() {
    local n=$1
    shift
    inside sh -c 'n=$1; shift; exec nsenter -t "$(pgrep -P "$n")" -m -n -p -u -i "$@"' - "$(cat "$state/node$n/pid")" "$@"
}
hierarchies() { awk -F: '$2 != "" { print $2, $3 }' /proc/self/cgroup; }
enter_cgroup() { # FOLDER
    mkdir -p "$1"
    for f in cpuset.cpus cpuset.mems; do [ ! -f "$1/$f" ] || cat "$1/../$f" >"$1/$f"; done
    echo $BASHPID >"$1/cgroup.procs"
}
mount_cgroups() { # shows only the subtree of the current cgroup namespace
    mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
    hierarchies | while read -r name _; do
        mkdir "/sys/fs/cgroup/${name#name=}"
        mount -t cgroup -o "${name/#name=/none,name=}" cgroup "/sys/fs/cgroup/${name#name=}"
    done
}
mount_kernel() {
    mount -t proc proc /proc
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    mount -t sysfs -o ro sysfs /sys
    mount_cgroups
    for d in /run /tmp /dev/shm; do mount -t tmpfs tmpfs $d; done
    if [ -w /proc/sys/vm/overcommit_memory ] || [ -w /proc/sys/kernel/panic ]; then die "the settings of the machine are writable"; fi
    ip link set lo up
    echo 1 >/proc/sys/net/ipv4/ip_forward
}
make_image() { # NAME FOLDER
    local layout=$state/images/$1
    rm -rf "$layout"
    umoci init --layout "$layout"
    umoci new --image "$layout:1"
    umoci insert --image "$layout:1" "$2" /
    umoci config --image "$layout:1" --config.env PATH=/bin:/usr/bin:/usr/local/bin \
        --config.cmd sh --config.cmd -c --config.cmd 'trap exit TERM; sleep 2147483647 & wait'
    umoci gc --layout "$layout"
    tar -C "$layout" -cf "$layout.tar" .
    rm -rf "$layout"
}
# The name only counts for archives that have none.
import() { echo "ctr -n k8s.io images import --base-name localhost/$(basename "$1" .tar) $1"; }
load() { for node in "$state"/node?; do on_node "${node: -1}" sh -c "$(import "$1")"; done; }
add_node() {
    local n=$1 cgroup
    mkdir "node$n"
    (
        for cgroup in /sys/fs/cgroup/*; do enter_cgroup "$cgroup/node$n-$SECONDS"; done
        exec unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child bash "$self" _node "$dir" "$n"
    ) >"$logs/node$n.log" 2>&1 &
    echo $! >"node$n/pid"
    await 20 "node$n" test -e "node$n/started"
    ip link add "node$n" type veth peer name eth0 netns $!
    ip link set "node$n" master lan up
    ip route replace "10.244.$n.0/24" via "10.99.0.1$n"
}

# The two inner verbs change mounts: only as the first process of namespaces that `up` has made.
[[ $verb != _* || $$ = 1 ]] || die "$verb is internal"

case $verb in
install)
    apt-get install -y --no-upgrade --no-install-recommends containerd runc containernetworking-plugins etcd-server \
        busybox-static umoci e2fsprogs iptables iproute2 openssl procps util-linux
    [ -x "$dir/env/bin/kubelet" ] || micromamba create -y -q -p "$dir/env" -c conda-forge \
        'kubernetes-server=1.34' 'kubernetes-node=1.34' 'kubernetes-client=1.34' 'kubernetes-helm=4'
    [ -x "$dir/helm3/bin/helm" ] || micromamba create -y -q -p "$dir/helm3" -c conda-forge 'kubernetes-helm=3'
    ln -sf ../../helm3/bin/helm "$dir/env/bin/helm3"
    ;;

up)
    nodes=${1:-}
    [[ $nodes = [1-9] ]] || die "NODES must be 1 to 9"
    [ -x "$dir/env/bin/kubelet" ] || die "run install first"
    [ -d /sys/fs/cgroup/memory ] || die "this script only knows cgroup v1"
    [ ! -e "$state" ] || die "$state exists; run down first"
    mkdir -p "$state"/{home,root,images,busybox/bin,busybox/tmp} "$logs"
    hierarchies | while read -r name path; do echo "/sys/fs/cgroup/${name#name=}${path%/}/kube-test-$$"; done >"$state/cgroups"

    cp /bin/busybox "$state/busybox/bin/"
    for applet in $(/bin/busybox --list); do [ "$applet" = busybox ] || ln -s busybox "$state/busybox/bin/$applet"; done
    make_image busybox "$state/busybox" # also serves as the pause image

    (
        while read -r cgroup; do enter_cgroup "$cgroup"; done <"$state/cgroups"
        exec setsid "${clean[@]}" unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child \
            bash "$self" _control "$dir" "$nodes"
    ) >"$logs/control.log" 2>&1 </dev/null &
    parent=$!
    await 20 "the namespaces" test -e "$state/started"
    pid=$(pgrep -P $parent)
    echo "$pid $(born "$pid")" >"$state/pid"
    await 180 "the API server" test -e "$state/api-is-ready"
    echo "API server ready after $SECONDS s"
    for n in $(seq "$nodes"); do
        await 90 "node$n" inside kubectl wait --for=condition=Ready "node/node$n" --timeout=10s
    done
    await 60 "the default service account" inside kubectl get serviceaccount default
    echo "$nodes node(s) ready after $SECONDS s"
    ;;

_control)
    touch "$state/started"
    # A new root without the machine's other mounts: copies of them would keep foreign FUSE mounts alive.
    mount --bind / "$state/root"
    mount --bind "$dir" "$state/root$dir"
    mount --bind /dev "$state/root/dev"
    mount --bind /dev/pts "$state/root/dev/pts"
    mount --bind -o ro "$self" "$state/root$self"
    mount -t proc proc "$state/root/proc"
    cd "$state/root"
    pivot_root . mnt
    cd /
    umount -l /mnt
    mount -o remount,bind,ro /
    mount_kernel
    hostname control

    ip link add lan type bridge
    ip addr add 10.99.0.1/24 dev lan
    ip addr add 10.96.0.1/32 dev lo # the address of the service "kubernetes": pods reach it without kube-proxy
    ip link set lan up

    cd "$state"
    (
        umask 077
        token=$(openssl rand -hex 16)
        echo "$token,admin,admin,system:masters" >tokens.csv
        openssl genrsa -out accounts.key 2048
        cat >kubeconfig <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://10.99.0.1", certificate-authority: "$state/certs/apiserver.crt"}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
END
    )
    start etcd etcd --data-dir etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 \
        --listen-peer-urls http://127.0.0.1:2380
    # As on GKE, critical pods need a quota.
    cat >admission.yaml <<END
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: ResourceQuota
    configuration:
      apiVersion: apiserver.config.k8s.io/v1
      kind: ResourceQuotaConfiguration
      limitedResources:
        - {resource: pods, matchScopes: [{scopeName: PriorityClass, operator: In, values: [system-node-critical]}]}
END
    start apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs --secure-port 443 \
        --advertise-address 10.99.0.1 --service-cluster-ip-range 10.96.0.0/24 --token-auth-file tokens.csv \
        --authorization-mode RBAC --allow-privileged --kubelet-preferred-address-types InternalIP \
        --service-account-issuer https://10.96.0.1 --service-account-key-file accounts.key \
        --service-account-signing-key-file accounts.key --admission-control-config-file admission.yaml
    await 180 "the API server" kubectl get --raw /readyz
    touch api-is-ready
    start controller-manager kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
        --service-account-private-key-file accounts.key --root-ca-file certs/apiserver.crt --flex-volume-plugin-dir /run/flex
    start scheduler kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0

    for n in $(seq "$1"); do add_node "$n"; done
    mkfifo wanted
    while read -r n <>wanted; do add_node "$n"; done
    ;;

_node)
    n=$1
    cd "$state/node$n"
    touch started
    hostname "node$n"
    umount -l /sys # the new one shows this node's network and cgroups
    mount_kernel
    for cgroup in /sys/fs/cgroup/*; do enter_cgroup "$cgroup/system"; done
    for d in var/lib var/log mnt; do mkdir -p $d; mount --bind $d /$d; done
    for wish in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${wish#*=}" >"/run/${wish##*/}"
        mount --bind "/run/${wish##*/}" "/proc/sys/${wish%=*}"
    done
    : >resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    mount --bind /dev/null /dev/kmsg # the log of the machine is none of the kubelet's business
    mount --make-rshared /           # for mountPropagation; shared within this node only
    await 20 "the link" ip link set eth0 up
    ip addr add "10.99.0.1$n/24" dev eth0
    for net in 10.96.0.0/24 10.244.0.0/16; do ip route add $net via 10.99.0.1; done

    mkdir cni
    cat >cni/10-pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isGateway": true, "ipam": {
  "type": "host-local", "subnet": "10.244.$n.0/24",
  "routes": [{"dst": "10.244.0.0/16"}, {"dst": "10.99.0.0/24"}, {"dst": "10.96.0.0/24"}]}}]}
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:1"
restrict_oom_score_adj = true # lowering it takes CAP_SYS_RESOURCE
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "$PWD/cni"
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: $(cat /proc/self/oom_score_adj)
makeIPTablesUtilChains: false
resolvConf: ""
volumePluginDir: /var/lib/kubelet/flex
# The disk is shared with others: never evict a pod or delete an image because it is full.
evictionHard: {memory.available: "0%", nodefs.available: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
END
    start "containerd$n" containerd --config containerd.toml
    await 60 containerd test -S /run/containerd/containerd.sock
    for image in "$state"/images/*.tar; do sh -c "$(import "$image")"; done
    # With these zeros, it leaves the settings of connection tracking alone.
    start "proxy$n" kube-proxy --kubeconfig "$state/kubeconfig" --cluster-cidr 10.244.0.0/16 --conntrack-max-per-core 0 \
        --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    start "kubelet$n" kubelet --config kubelet.yaml --kubeconfig "$state/kubeconfig" --node-ip "10.99.0.1$n"
    stay
    ;;

run) inside "$@" ;;
node) on_node "$@" ;;

image)
    [[ ${1:-} =~ ^[a-z0-9-]+$ && -d ${2:-} ]] || die "usage: kubernetes.sh image DIR NAME FOLDER"
    first_process >/dev/null || die "no cluster runs in $dir"
    make_image "$1" "$2"
    load "$state/images/$1.tar"
    ;;

load)
    cp "$1" "$state/images/"
    load "$state/images/${1##*/}"
    ;;

add)
    echo "$1" >"$state/wanted"
    await 120 "node$1" inside kubectl wait --for=condition=Ready "node/node$1" --timeout=10s
    ;;

lose)
    inside ip link delete "node$1"
    inside sh -c 'kill -KILL "$(pgrep -P "$1")"; while [ -e "/proc/$1" ]; do sleep 0.1; done' - "$(cat "$state/node$1/pid")"
    rm -rf --one-file-system "${state:?}/node$1"
    ;;

down)
    [ -f "$state/cgroups" ] || exit 0
    if pid=$(first_process); then
        kill -KILL "$pid"
        await 60 "the end of process $pid" test ! -e "/proc/$pid"
    fi
    while read -r cgroup; do
        [ ! -d "$cgroup" ] || await 30 "the removal of $cgroup" find "$cgroup" -depth -type d -delete
    done <"$state/cgroups"
    find "$state" -xdev -type d -empty -exec chattr -f -i {} + # hfcache protects its mount points
    rm -rf --one-file-system "$state"
    ;;

*) die "unknown verb $verb" ;;
esac
