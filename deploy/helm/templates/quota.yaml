{{- if and (hasPrefix "system-" .Values.priorityClassName) (contains "-gke." .Capabilities.KubeVersion.Version) }}
# GKE only admits pods of such a priority class in a namespace that has a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: hfcache
spec:
  hard: { pods: "1000000" }
  scopeSelector:
    matchExpressions:
      - { scopeName: PriorityClass, operator: In, values: [{{ .Values.priorityClassName | quote }}] }
{{- end }}
