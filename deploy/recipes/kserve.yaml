# KServe mounts the claim, so no pod copies the model. docs/kubernetes.md has the claim.
apiVersion: serving.kserve.io/v1beta1
kind: InferenceService
metadata: { name: model }
spec:
  predictor:
    model:
      modelFormat: { name: huggingface }
      storageUri: pvc://model
      resources: { limits: { nvidia.com/gpu: 1 } }
