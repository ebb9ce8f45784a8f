apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: warmups.hfcache.internal
spec:
  group: hfcache.internal
  names: { kind: Warmup, plural: warmups, singular: warmup }
  scope: Namespaced
  versions:
    - name: v1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Repo, type: string, jsonPath: .spec.repo }
        - { name: Path, type: string, jsonPath: .spec.path }
        - { name: Phase, type: string, jsonPath: .status.phase }
        - { name: Nodes, type: string, jsonPath: .status.nodes }
        - { name: Cached, type: string, jsonPath: .status.cached }
        - { name: Message, type: string, jsonPath: .status.message }
      schema:
        openAPIV3Schema:
          description: Keeps a repository or a directory on the disks of some machines.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              x-kubernetes-validations:
                - { rule: has(self.repo) != has(self.path), message: name either a repo or a path }
              properties:
                repo: { type: string, description: "org/name or datasets/org/name" }
                revision: { type: string, description: "The branch, tag or commit to download, by default main" }
                include: { type: string, description: "Only files that match one of these patterns" }
                exclude: { type: string, description: "No files that match one of these patterns" }
                allFormats: { type: boolean, description: "All formats of the weights, or only one" }
                path: { type: string, description: A directory of the tree }
                nodeSelector:
                  description: The labels of the machines, by default all
                  type: object
                  additionalProperties: { type: string }
            status:
              type: object
              properties:
                phase: { type: string, description: "Pending, Downloading, Copying, Ready or Failed" }
                nodes: { type: string, description: "How many of the machines have all of it" }
                cached: { type: string, description: The share that they have on average }
                message: { type: string }
