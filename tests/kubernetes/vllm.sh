#!/bin/sh
# Stands in for `vllm serve MODEL`: reads the weights, and answers the probes.
set -eu
sha256sum "$2/model.safetensors"
touch /tmp/health
exec httpd -f -p 8000 -h /tmp
