apiVersion: v2
name: hfcache
description: A shared Hugging Face cache for isolated clusters
type: application
version: 0.7.0
appVersion: 0.7.0
# Older kubelets send requests that the plugin cannot read.
kubeVersion: ">=1.29.0-0"
