#!/usr/bin/env bash
# Makes the pictures of the manual: it draws the diagrams in docs/pictures, and takes screenshots of a small cluster
# that has downloaded three models. Needs root and access to the Hub. HFCACHE_BIN names the program, by default the release build.
set -euo pipefail
# With mounts of its own, the script can give the first node a short path, which the page of a model shows.
[ -n "${HAS_OWN_MOUNTS-}" ] || HAS_OWN_MOUNTS=1 exec unshare --mount "$0"
. "$(dirname "$0")/setup.sh"

PICTURES=docs/pictures
PAGES=127.0.0.1:18610
MODELS=(HuggingFaceTB/SmolLM2-135M-Instruct sentence-transformers/all-MiniLM-L6-v2 timm/resnet18.a1_in1k)
# The status page shows this one while it is being downloaded.
LARGE_MODEL=facebook/bart-large-cnn

need_packages graphviz chromium
for diagram in "$PICTURES"/*.dot; do
  dot -Tsvg -Gfontname=Helvetica -Gfontsize=12 -Gcolor='#9aa4b2' -Gstyle=rounded -Gpad=0.15 \
    -Nfontname=Helvetica -Nfontsize=12 -Nshape=box -Nstyle=rounded,filled -Nfillcolor='#e8f0fd' -Ncolor='#5d6673' \
    -Efontname=Helvetica -Efontsize=11 -Ecolor='#5d6673' -o "${diagram%.dot}.svg" "$diagram"
done

hfcache=${HFCACHE_BIN-$(program release)}
work=$(mktemp -d)
chmod 755 "$work"
nodes=()

# Stops the newest node first, so that the light member goes while the cluster still has a majority.
clean_up() {
  local node
  for node in "${nodes[@]}"; do
    kill "$node" || true
    wait "$node" || true
  done
  chattr -i "$work"/*/hf || true
  rm -rf --one-file-system "$work"
}
trap clean_up EXIT

# start NAME PORT ARGUMENT...: runs `hfcache node` with these arguments, and waits for the node.
start() {
  local name=$1 port=$2 mount=$work/$1/hf
  shift 2
  mkdir "$work/$name"
  if [ "$name" = node1 ]; then
    mount --bind "$work/$name" /mnt
    mount=/mnt/hf
  fi
  "$hfcache" node "$@" --name "$name" --data "$work/$name/data" --mount "$mount" --listen "127.0.0.1:$port" \
    >"$work/$name/log" 2>&1 &
  nodes=($! "${nodes[@]}")
  for _ in {1..60}; do
    mountpoint -q "$mount" && return
    sleep 1
  done
  fail "$name has not started:" "$(cat "$work/$name/log")"
}

data=$work/node1/data
start node1 17946 init --http $PAGES --upstream https://huggingface.co
"$hfcache" token create --data "$data" --uses 3 >"$work/token"
start node2 17948 join --token-file "$work/token" --http 127.0.0.1:18611
start node3 17950 join --token-file "$work/token" --http 127.0.0.1:18612
start gpu1 17952 join --token-file "$work/token" --http 127.0.0.1:18613 --light
"$hfcache" status --data "$data" --wait 2m >/dev/null
"$hfcache" pull --data "$data" --include '*.json' --include model.safetensors --include README.md "${MODELS[@]}"
# Gives the status page some traffic to show, and a saving, which takes several users.
user=61000
for name in node2 node3 gpu1; do
  user=$((user + 1))
  for model in "${MODELS[@]}"; do
    setpriv --reuid $user --regid $user --clear-groups cat "$work/$name/hf/hub/.by-name/$model/model.safetensors" >/dev/null
  done
done
"$hfcache" status --data "$data" --wait 2m >/dev/null

# screenshot NAME PATH HEIGHT
screenshot() {
  chromium --headless --no-sandbox --disable-background-networking --hide-scrollbars --user-data-dir="$work/browser" --window-size="1000,$3" \
    --virtual-time-budget=5000 --screenshot="$PICTURES/$1.png" "http://$PAGES$2" 2>/dev/null
}
screenshot catalogue /catalogue 525
screenshot model "/${MODELS[0]}" 715
"$hfcache" pull --data "$data" --include model.safetensors "$LARGE_MODEL" >/dev/null 2>&1 &
nodes=($! "${nodes[@]}")
sleep 5
screenshot status / 1370
