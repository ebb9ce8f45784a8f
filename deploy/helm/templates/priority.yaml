{{- if not .Values.priorityClassName }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: hfcache
description: The pods of hfcache get the next free place on their machine, but preempt no job.
# The highest value outside the classes of the system
value: 1000000000
preemptionPolicy: Never
{{- end }}
{{- $class := include "hfcache.storagePriority" . }}
{{- if and (hasPrefix "system-" $class) (contains "-gke." .Capabilities.KubeVersion.Version) }}
---
# GKE only admits pods of such a priority class in a namespace that has a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: hfcache
spec:
  hard: { pods: "1000000" }
  scopeSelector:
    matchExpressions:
      - { scopeName: PriorityClass, operator: In, values: [{{ quote $class }}] }
{{- end }}
