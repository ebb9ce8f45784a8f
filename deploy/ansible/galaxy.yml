namespace: hfcache
name: cluster
version: 0.7.0
readme: README.md
authors: [The hfcache authors]
description: A shared Hugging Face cache for isolated clusters
license: [Apache-2.0]
tags: [storage]
