{{- if not .Values.hostService.enabled }}
# Drains and autoscalers ignore DaemonSets. These pods are ready while the cluster can spare a storage machine.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: hfcache-sentinel
  labels: {{- include "hfcache.labels" "sentinel" | nindent 4 }}
spec:
  # The cluster sets `replicas` to the number of its machines.
  selector:
    matchLabels: {{- include "hfcache.labels" "sentinel" | nindent 6 }}
  strategy:
    rollingUpdate: { maxSurge: 0, maxUnavailable: 1 }
  # A rebuild may take that long.
  progressDeadlineSeconds: 604800
  template:
    metadata:
      labels: {{- include "hfcache.labels" "sentinel" | nindent 8 }}
    spec:
      {{- include "hfcache.evictablePod" . | nindent 6 }}
      automountServiceAccountToken: false
      nodeSelector: { hfcache/storage: "true" }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "hfcache.labels" "sentinel" | nindent 18 }}
      containers:
        - name: sentinel
          {{- include "hfcache.container" . | nindent 10 }}
          args: [kubernetes, sentinel, --data=/data]
          readinessProbe:
            exec: { command: [hfcache, kubernetes, probe] }
            periodSeconds: 3
            timeoutSeconds: 10
            failureThreshold: 1
            successThreshold: 2
          resources:
            requests: { cpu: 1m, memory: 16Mi }
          volumeMounts:
            - { name: data, mountPath: /data }
      volumes:
        {{- include "hfcache.volumes" . | nindent 8 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: hfcache-sentinel
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "hfcache.labels" "sentinel" | nindent 6 }}
{{- end }}
