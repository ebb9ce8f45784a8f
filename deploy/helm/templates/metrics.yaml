{{- if and .Values.metrics.enabled .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: hfcache
spec:
  selector:
    matchLabels: {{- include "hfcache.labels" "csi" | nindent 6 }}
  attachMetadata: { node: true }
  podMetricsEndpoints:
    - relabelings:
        - { sourceLabels: [__meta_kubernetes_pod_ip], targetLabel: __address__, replacement: "$1:{{ .Values.ports.metrics }}" }
        - { sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance }
        # The alerts expect only the job "hfcache" to be up.
        - { targetLabel: job, replacement: hfcache-light }
        - { sourceLabels: [__meta_kubernetes_node_label_hfcache_storage], regex: "true", targetLabel: job, replacement: hfcache }
{{- end }}
