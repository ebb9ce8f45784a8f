# Values for the chart of the vLLM production stack. docs/kubernetes.md has the claim.
servingEngineSpec:
  modelSpec:
    - name: model
      repository: vllm/vllm-openai
      tag: latest
      replicaCount: 1
      resources: { limits: { nvidia.com/gpu: 1 } }
      modelURL: /model
      vllmConfig: { extraArgs: [--served-model-name, org/model] }
      extraVolumes:
        - { name: model, persistentVolumeClaim: { claimName: model } }
      extraVolumeMounts:
        - { name: model, mountPath: /model }
