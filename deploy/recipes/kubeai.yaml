# docs/kubernetes.md has the claim.
apiVersion: kubeai.org/v1
kind: Model
metadata: { name: model }
spec:
  url: pvc://model
  engine: VLLM
  features: [TextGeneration]
  resourceProfile: nvidia-gpu-l4:1
