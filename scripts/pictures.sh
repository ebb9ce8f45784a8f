#!/usr/bin/env bash
# Makes the pictures of the manual: it draws the diagrams in docs/pictures, and takes screenshots of a node that has
# downloaded three small models. Needs root and access to the Hub. HFCACHE_BIN names the program, by default the release build.
set -euo pipefail
. "$(dirname "$0")/setup.sh"

PICTURES=docs/pictures
PAGES=127.0.0.1:18610
MODELS=(HuggingFaceTB/SmolLM2-135M-Instruct sentence-transformers/all-MiniLM-L6-v2 timm/resnet18.a1_in1k)

need_packages graphviz chromium
for diagram in "$PICTURES"/*.dot; do
  dot -Tsvg -Gfontname=Helvetica -Gfontsize=12 -Gcolor='#9aa4b2' -Gstyle=rounded -Gpad=0.15 \
    -Nfontname=Helvetica -Nfontsize=12 -Nshape=box -Nstyle=rounded,filled -Nfillcolor='#e8f0fd' -Ncolor='#5d6673' \
    -Efontname=Helvetica -Efontsize=11 -Ecolor='#5d6673' -o "${diagram%.dot}.svg" "$diagram"
done

hfcache=${HFCACHE_BIN-$(program release)}
work=$(mktemp -d)
"$hfcache" node init --managed --name node1 --data "$work/data" --mount "$work/hf" --listen 127.0.0.1:17946 --http $PAGES \
  --upstream https://huggingface.co >"$work/log" 2>&1 &
node=$!
trap 'kill $node; wait $node; chattr -i "$work/hf"; rm -rf --one-file-system "$work"' EXIT
sleep 2
"$hfcache" status --data "$work/data" --wait 1m >/dev/null || fail "The node has not started:" "$(cat "$work/log")"
"$hfcache" pull --data "$work/data" --include '*.json' --include model.safetensors --include README.md "${MODELS[@]}"

# screenshot NAME PATH HEIGHT
screenshot() {
  chromium --headless --no-sandbox --hide-scrollbars --user-data-dir="$work/browser" --window-size="1000,$3" \
    --virtual-time-budget=5000 --screenshot="$PICTURES/$1.png" "http://$PAGES$2" 2>/dev/null
}
screenshot catalogue /catalogue 510
screenshot model "/${MODELS[0]}" 797
