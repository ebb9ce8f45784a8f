# Add this directory to `components` of your overlay. The model servers then load by name from the cache, without
# a copy for each pod. Their namespace needs `read: [/hub]`, which opens private repositories to it, too.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: Deployment, labelSelector: llm-d.ai/role }
    patch: |-
      apiVersion: apps/v1
      kind: Deployment
      metadata: { name: any }
      spec:
        template:
          spec:
            containers:
              - name: modelserver
                env:
                  - { name: HF_ENDPOINT, value: "http://hfcache.hfcache.svc/-/mounted" }
                  - { name: HF_HUB_CACHE, value: /hf/hub }
                  - { name: HF_HUB_ETAG_TIMEOUT, value: "604800" }
                  - { name: HF_HUB_DISABLE_XET, value: "1" }
                volumeMounts:
                  - { name: hfcache, mountPath: /hf/hub }
            volumes:
              - { name: hfcache, csi: { driver: hfcache, readOnly: true, volumeAttributes: { path: /hub } } }
