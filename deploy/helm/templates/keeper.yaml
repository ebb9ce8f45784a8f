{{- if not .Values.hostService.enabled }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: hfcache-keeper
  labels: {{- include "hfcache.labels" "keeper" | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "hfcache.labels" "keeper" | nindent 6 }}
  # A new pod is only ready, and the old one stopped, while the node of its machine cannot be replaced.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxSurge: {{ .Values.light.maxSurge }}, maxUnavailable: 0 }
  template:
    metadata:
      labels: {{- include "hfcache.labels" "keeper" | nindent 8 }}
    spec:
      {{- include "hfcache.pod" . | nindent 6 }}
      priorityClassName: {{ include "hfcache.storagePriority" . | quote }}
      {{- include "hfcache.everywhere" . | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: keeper
          {{- include "hfcache.container" . | nindent 10 }}
          args: [kubernetes, keeper, --data=/data, --mount=/mnt/hf, --patience={{ .Values.keeper.patience }}]
          {{- include "hfcache.startupProbe" . | nindent 10 }}
          {{- /* A critical pod is not evicted even without requests, and would preempt a job for them. */}}
          {{- if not (hasPrefix "system-" (include "hfcache.storagePriority" .)) }}
          resources:
            requests: { cpu: 1m, memory: 16Mi }
          {{- end }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: mnt, mountPath: /mnt, mountPropagation: Bidirectional }
      volumes:
        {{- include "hfcache.volumes" . | nindent 8 }}
{{- end }}
